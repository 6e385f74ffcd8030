// Finds the events that an element handles, also through a framework's delegation.

const listenedTypes = new WeakMap();
const addListener = EventTarget.prototype.addEventListener;
EventTarget.prototype.addEventListener = function (type, ...rest) {
  const target = this ?? window;
  if (!listenedTypes.has(target)) listenedTypes.set(target, new Set());
  listenedTypes.get(target).add(type);
  return addListener.call(target, type, ...rest);
};
const shadowRoots = new Set();
const attachShadow = Element.prototype.attachShadow;
Element.prototype.attachShadow = function (options) {
  // The controls in a closed root could not be listed.
  const root = attachShadow.call(this, { ...options, mode: 'open' });
  shadowRoots.add(root);
  return root;
};

const MAX_OWN_TYPES = 20;
// The root of React or Ember listens to every event, on behalf of its descendants.
const isDispatcher = (e) => listenedTypes.get(e)?.size > MAX_OWN_TYPES || '_reactRootContainer' in e;
const listensTo = (e, types) => {
  const listened = listenedTypes.get(e);
  return Boolean(listened) && types.some((type) => listened.has(type)) && !isDispatcher(e);
};

const toEventType = (prop) => prop.slice(2).toLowerCase().replace('doubleclick', 'dblclick');
const NO_HANDLERS = { own: [], delegated: [] };
// Returns the handlers that libraries store on a node: `own` has event types, and
// `delegated` has jQuery's pairs of a type and a selector.
const readHandlers = memoize((node) => {
  const keys = node === window ? [] : Reflect.ownKeys(node);
  if (!keys.length) return NO_HANDLERS;
  const own = [];
  const delegated = [];
  const addProps = (props) => {
    for (const prop in props) if (prop.startsWith('on') && props[prop]) own.push(toEventType(prop));
  };
  for (const key of keys) {
    const name = key.description ?? key;
    if (typeof name !== 'string') continue;
    if (/^(__reactProps|__reactEventHandlers|_vei$)/.test(name)) addProps(node[key]); // React, Vue
    else if (/^jQuery[\d.]+$/.test(name)) {
      const events = node[key]?.events ?? window.jQuery?._data?.(node, 'events') ?? {};
      for (const { origType, selector } of Object.values(events).flat()) {
        if (!selector) own.push(origType);
        // Ember delegates every event to every view; only its attributes mark a handler.
        else if (selector !== '.ember-view') delegated.push([origType, selector]);
      }
    } else if (/^(__on|__|\$\$)[a-z]+$/.test(name) && node[key]) { // d3, Svelte, Solid
      own.push(name.replace(/^(__on|__|\$\$)/, ''));
    }
  }
  return { own, delegated };
});
// Whether a handler is meant for the element itself, which a bare listener may not be.
const handles = (e, types) =>
  types.some((type) => e[`on${type}`] || readHandlers(e).own.includes(type)) && !isDispatcher(e);
// Whether one of the ancestors' `delegated` handlers is for the element.
const isDelegate = (e, types, delegated) => delegated.some(([type, selector]) => {
  try {
    return types.includes(type) && e.matches(selector);
  } catch {
    return false; // jQuery has selectors of its own
  }
});
