// Lists a page's controls. The fields of an element are those of `Element` in elements.py.

const MAX_TEXT = 1000;
const MAX_OFFSCREEN = 300;
const MAX_CARD_CONTROLS = 6;
const CLICKS = ['click'];

let listed = []; // the entries of the last observation: { e, view, inside, box, x, y, ... }
let scrollers = {}; // the element that each kind of scroll moves
let targets = []; // the element of each action so far
let scrollerAges = new Map();

// Returns whether an element that is no standard control takes clicks of its own.
const takesClicks = (e, { pointer, delegated }, inside) => {
  const isMeant = pointer || handles(e, CLICKS) ||
    delegated.some(([type, selector]) => type === 'click' && matchesSafely(e, selector));
  if (!inside.length) return isMeant || listensTo(e, CLICKS);
  // A container is omitted if it wraps one control, or only receives its children's events.
  if (!isMeant || inside.some((child) => widgetOf(child) && contains(e, widgetOf(child)) && inside.length === 1))
    return false;
  if (inside.some((child) => widgetOf(child) && contains(widgetOf(child), e))) return false;
  if (!collectTexts(childrenOf(e), (child) => inside.includes(child) || child.control).length) return false;
  const isCard = inside.length <= MAX_CARD_CONTROLS && !inside.some(isField) &&
    areaOf(boxOf(e)) < areaOf(screenBox()) / 4 && !e.matches(DIALOGS) && !e.querySelector(DIALOGS);
  return pointer || isCard;
};
const matchesSafely = (e, selector) => {
  try {
    return e.matches(selector);
  } catch {
    return false; // jQuery has selectors of its own
  }
};

// Returns the page's candidates for elements, its texts and its scrollers, in document order.
const scanPage = (root) => {
  const candidates = [];
  const texts = [];
  const scrollViews = root.scroller ? [root] : [];
  // `outer` is inherited: the views for children in the flow and for absolute ones, the
  // cursor, jQuery's delegated handlers and the enclosing control.
  const visit = (e, outer) => {
    const style = styleOf(e);
    if ((style.display === 'none' && !e.labels?.length) || isIgnored(e)) return;
    if (e.inert) return;
    const { position, cursor } = style;
    let view = outer.view;
    if (position === 'absolute') view = { ...outer.positioned, floating: true };
    if (position === 'fixed') view = { ...root, reach: screenBox(), floating: true, scroller: null };
    const box = intersect(boxOf(e), view.clip);
    if (box && view !== outer.view && isLayer(e) && style.pointerEvents !== 'none') view = { ...view, zone: { e, box } };
    const content = enterElement(e, view);
    if (content.scroller === e) scrollViews.push(content);

    const standard = isControl(e);
    const pointer = cursor === 'pointer' && outer.cursor !== cursor;
    const { delegated } = readHandlers(e);
    const inner = {
      view: content,
      positioned: position !== 'static' || style.transform !== 'none' ? content : outer.positioned,
      cursor,
      delegated: delegated.length ? [...outer.delegated, ...delegated] : outer.delegated,
      control: standard || e.control ? e : outer.control,
    };
    const firstCandidate = candidates.length;
    const firstText = texts.length;
    const isLabel = inner.control?.localName === 'label';
    const showsText = (!inner.control || isLabel) && style.visibility === 'visible';
    for (const node of e.localName === 'select' ? [] : childrenOf(e)) {
      if (isElement(node)) visit(node, inner);
      else if (showsText && isText(node) && /\S/.test(node.data)) {
        const holder = style.display === 'contents' ? findAncestor(e, (p) => areaOf(boxOf(p))) ?? e : e;
        texts.push({ text: node.data, box: boxOf(holder), view: content });
      }
    }

    const inside = candidates.slice(firstCandidate).map((candidate) => candidate.e);
    const candidate = { e, view, inside };
    if (!standard) {
      if (e === document.body || e.control) return;
      // Within a tab or a tree's item, an icon may have an action of its own.
      const isIcon = () => !isNativeControl(outer.control) && !outer.control.control &&
        !isField(outer.control) && handles(e, CLICKS) && !textOf(e);
      if (outer.control && !isIcon()) return;
      if (!takesClicks(e, { pointer, delegated: outer.delegated }, inside)) return;
      if (!inside.length) texts.length = firstText;
    }
    candidates.splice(firstCandidate, 0, candidate);
  };
  const delegated = readHandlers(document).delegated;
  visit(document.body, { view: root, positioned: root, cursor: '', delegated, control: null });
  return { candidates, texts, scrollViews };
};

const distanceToScreen = ({ box }) => {
  const [, , width, height] = screenBox();
  return Math.max(-box[2], box[0] - width, 0) + Math.max(-box[3], box[1] - height, 0);
};
const listEntries = (candidates, offscreen) => {
  const entries = candidates.flatMap((candidate) => {
    const { e, view, inside } = candidate;
    const place = !e.matches(':disabled, [aria-disabled=true]') && locate(e, view, inside, offscreen);
    return place ? [{ ...candidate, ...place }] : [];
  });
  const distant = entries.filter((entry) => entry.offscreen);
  distant.sort((a, b) => distanceToScreen(a) - distanceToScreen(b));
  const dropped = new Set(distant.slice(MAX_OFFSCREEN));
  return entries.filter((entry) => !dropped.has(entry))
    .flatMap((entry) => (takesEnter(entry.e) ? [entry, { ...entry, key: 'Enter' }] : [entry]));
};
const takesEnter = (e) => settings.enter && e.localName === 'input' && isField(e) && e.value &&
  e === findFocused() && ![...e.form?.elements ?? []].some((other) => other.type === 'submit');

// A list that an action has opened scrolls first, and otherwise the largest box that can.
const chooseScrollers = (views) => {
  const exposed = views.filter((view) => view.clip && isExposed(view.zone));
  scrollerAges = new Map(exposed.map(({ scroller, floating }) =>
    [scroller, floating ? scrollerAges.get(scroller) ?? targets.length : 0]));
  exposed.sort((a, b) =>
    scrollerAges.get(b.scroller) - scrollerAges.get(a.scroller) || areaOf(b.clip) - areaOf(a.clip));
  const findMovable = (hasRoom) => exposed.map((view) => view.scroller)
    .find((e) => hasRoom(extendByContent([0, 0, 0, 0], e, false, true)));
  return { scroll_up: findMovable((room) => room[1] < -1), scroll_down: findMovable((room) => room[3] > 1) };
};

const joinPageText = (texts, offscreen) => {
  const isVisible = ({ box, view }) => intersect(box, view.clip);
  const reachable = texts.filter((text) => isVisible(text) || (offscreen && intersect(text.box, text.view.reach)));
  const join = (some) => clean(some.map(({ text }) => text).join(' '), MAX_TEXT);
  const exposed = reachable.filter(({ view }) => isExposed(view.zone));
  const inOrder = join(exposed);
  if (inOrder.length < MAX_TEXT) return inOrder;
  return join([...exposed.filter(isVisible), ...exposed.filter((text) => !isVisible(text))]);
};

const describe = (entry, id, findContext) => {
  const { e, box, key, offscreen } = entry;
  const screen = screenBox();
  const at = box.map((side, i) => Math.round(1e3 * side / screen[2 + (i % 2)]) / 1e3);
  const name = nameOf(e);
  const place = offscreen ? ['offscreen'] : [];
  if (key) return [id, 'key', key, place, '', [], name, '', at];
  const role = roleOf(e);
  // A library's select shows its choice beside an input that stays empty.
  const value = valueOf(e) || (role === 'combobox' && !isField(e) ? textOf(e) : '') ||
    (role === 'combobox' && widgetOf(e) ? textOf(widgetOf(e)) : '');
  const options = optionsOf(e).map((option) => clean(option.label));
  return [id, role, name, [...stateOf(e), ...place], clean(value), options, findContext(e, name), hintOf(e, name), at];
};

// With `offscreen`, the result includes what scrolling would bring into view.
const observe = ({ offscreen = false } = {}) => {
  clearCaches();
  const screen = screenBox();
  const empty = { candidates: [], texts: [], scrollViews: [] };
  const { candidates, texts, scrollViews } = document.body ? scanPage(makeRootView(screen)) : empty;
  listed = listEntries(candidates, offscreen);
  scrollers = chooseScrollers(scrollViews);
  const findContext = makeContextFinder(candidates.map(({ e }) => e));
  return {
    elements: listed.map((entry, id) => describe(entry, id, findContext)),
    text: joinPageText(texts, offscreen),
    scrolls: Object.keys(scrollers).filter((kind) => scrollers[kind]),
    targets: Array.from(targets, (e) => listed.findIndex((entry) => entry.e === e)),
    size: [screen[3], screen[2]],
  };
};

// Forgets the last episode, on a page that is not loaded again.
const reset = () => {
  targets = [];
  scrollerAges = new Map();
};
// Returns the id of the control that a click on `e` reaches, or -1; for scripted experts.
const find = (e) => [(other) => other === (e.control ?? e), (other) => e.contains(other)]
  .map((test) => listed.findIndex((entry) => test(entry.e))).find((id) => id >= 0) ?? -1;
