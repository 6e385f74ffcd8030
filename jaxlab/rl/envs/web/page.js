// Defines window.jaxlabPage, which lists a page's visible controls and acts on them.
// It runs inside the page, so that an action and its observation take one round trip.
// The fields of an element are those of `Element` in ../elements.py.
void (window.jaxlabPage ??= (() => {
  const MAX_NAME = 100, MAX_TEXT = 1000;
  const CONTROLS = 'a[href], button, input, select, textarea, summary, ' +
    '[contenteditable]:not([contenteditable=false]), ' +
    ('button link checkbox radio switch tab option menuitem menuitemcheckbox menuitemradio ' +
      'treeitem combobox textbox').split(' ').map((role) => `[role=${role}]`).join();
  const TAG_ROLES = { A: 'link', SELECT: 'combobox', TEXTAREA: 'textbox' };
  const INPUT_ROLES = {
    checkbox: 'checkbox', radio: 'radio', range: 'slider', submit: 'button', button: 'button',
    reset: 'button', image: 'button', file: 'button', color: 'button',
  };
  // size: the screen, if smaller than the window; ignore: a selector of parts to omit;
  // enter: whether to list the Enter key of a field that has no submit button;
  // maxTimerMs: the longest timer that an action waits for.
  const settings = { size: null, ignore: null, enter: true, maxTimerMs: 500 };
  let listed = [], scrollers = {}, targets = [];

  const listening = new WeakSet(), listen = EventTarget.prototype.addEventListener;
  EventTarget.prototype.addEventListener = function (type, ...rest) {
    if (type === 'click' && this) listening.add(this);
    return listen.call(this ?? window, type, ...rest);
  };

  // ------------------------------------------------------------------ describing
  const clean = (text, limit = MAX_NAME) =>
    String(text ?? '').replace(/\s+/g, ' ').trim().slice(0, limit).toWellFormed();
  let texts = new Map(); // valid for one observation
  const textOf = (e) => {
    if (!texts.has(e)) {
      let text = '';
      for (let node = e.firstChild; node && text.length < MAX_NAME; node = node.nextSibling) {
        if (node.nodeType === Node.TEXT_NODE) text += node.data.replace(/\s+/g, ' ');
        else if (node.checkVisibility?.() && !node.matches('select, textarea') && !isIgnored(node))
          text += ` ${node.alt || textOf(node)} `;
      }
      texts.set(e, clean(text));
    }
    return texts.get(e);
  };
  const isIgnored = (e) => settings.ignore && e.matches(settings.ignore);
  const isField = (e) => e.tagName === 'TEXTAREA' || e.isContentEditable ||
    (e.tagName === 'INPUT' && !INPUT_ROLES[e.type]);
  const roleOf = (e) => e.getAttribute('role') ||
    (isField(e) ? 'textbox' : TAG_ROLES[e.tagName] || INPUT_ROLES[e.type] || 'button');
  const nameOf = (e) => {
    const ids = e.getAttribute('aria-labelledby')?.split(' ') ?? [];
    const join = (nodes) => [...nodes].filter(Boolean).map(textOf).join(' ');
    const own = isField(e) || e.tagName === 'SELECT' ? e.placeholder
      : e.tagName === 'INPUT' ? INPUT_ROLES[e.type] === 'button' && e.value : textOf(e);
    return clean(join(ids.map((id) => e.getRootNode().getElementById(id))) ||
      e.getAttribute('aria-label') || join(e.labels ?? []) || own || e.alt || e.title);
  };
  const stateOf = (e) => {
    const aria = (name) => e.getAttribute(`aria-${name}`) === 'true';
    const state = {
      checked: e.checked || aria('checked') || aria('pressed'),
      selected: aria('selected'),
      expanded: aria('expanded') || (e.tagName === 'SUMMARY' && e.parentElement.open),
      focused: e === e.getRootNode().activeElement,
      editable: isField(e) && !e.readOnly,
      invalid: aria('invalid'),
    };
    return Object.keys(state).filter((word) => state[word]);
  };
  const optionsOf = (e) => e.tagName === 'SELECT'
    ? [...e.options].filter((o) => !o.matches(':disabled') && !o.hidden) : [];
  const valueOf = (e) => e.tagName === 'SELECT' ? [...e.selectedOptions].map((o) => o.label).join(', ')
    : isField(e) ? e.value ?? e.innerText : '';
  // The text of its row, or else of the nearest ancestor that adds words to its name.
  const contextOf = (e, name) => {
    for (let p = e.parentElement?.closest('tr, li, [role=row]') ?? e.parentElement; p; p = p.parentElement)
      if (/\p{L}|\d\d/u.test(textOf(p)) && textOf(p) !== name) return textOf(p);
    return '';
  };
  const hintOf = (e) =>
    [...new Set(`${e.id} ${e.getAttribute('class') ?? ''}`.match(/\p{L}+/gu))].join(' ');

  // --------------------------------------------------------------------- finding
  const intersect = (r, [left, top, right, bottom]) => {
    const box = [Math.max(r.left, left), Math.max(r.top, top), Math.min(r.right, right), Math.min(r.bottom, bottom)];
    return box[2] - box[0] > 1 && box[3] - box[1] > 1 ? box : null;
  };
  // A point at which a click reaches the element; null if it is covered.
  const findPoint = (e, clip) => {
    for (const rect of e.getClientRects()) {
      const box = intersect(rect, clip);
      for (const f of box ? [0.5, 0.15, 0.85] : []) {
        const x = box[0] + f * (box[2] - box[0]), y = box[1] + f * (box[3] - box[1]);
        const hit = e.getRootNode().elementFromPoint(x, y);
        if (e.contains(hit)) return { box, x, y, hit };
        if (hit && hit === e.getRootNode().host) return { box, x, y, hit: e }; // slotted text
      }
    }
    return null;
  };
  // Styled checkboxes are often hidden behind their labels.
  const locate = (e, clip) => findPoint(e, clip) ??
    (/^(checkbox|radio)$/.test(e.type) && e.labels?.[0] ? findPoint(e.labels[0], clip) : null);
  const hasHandler = (e) => e.onclick || e.__onclick || // d3
    window.jQuery?._data?.(e, 'events')?.click?.some((handler) => !handler.selector);
  // The largest box that can move in a direction is the one that scrolls.
  const addScroller = (e, [left, top, right, bottom]) => {
    const area = (right - left) * (bottom - top);
    const room = { scroll_up: e.scrollTop, scroll_down: e.scrollHeight - e.clientHeight - e.scrollTop };
    for (const kind in room)
      if (room[kind] > 1 && area > (scrollers[kind]?.area ?? 0)) scrollers[kind] = { e, area };
  };

  const observe = () => {
    const [width, height] = settings.size ?? [innerWidth, innerHeight];
    const screen = [0, 0, width, height], words = [];
    listed = [], scrollers = {}, texts = new Map();
    const visit = (e, clip, parentCursor, inControl) => {
      const style = getComputedStyle(e);
      if ((style.display === 'none' && !e.labels?.length) || isIgnored(e)) return;
      if (/fixed|absolute/.test(style.position)) clip = screen;
      const box = intersect(e.getBoundingClientRect(), clip), { cursor, overflowY } = style;
      const isBody = e === document.body, first = listed.length, standard = e.matches(CONTROLS);
      const custom = !isBody && !inControl && !e.control;
      const active = standard || (custom && (hasHandler(e) || (cursor === 'pointer' && parentCursor !== cursor)));
      if (box && /auto|scroll/.test(overflowY) && e.tagName !== 'SELECT') addScroller(e, box);
      const inner = isBody || overflowY === 'visible' ? clip : box ?? [0, 0, 0, 0];
      const isText = box && !active && !inControl && style.visibility === 'visible';
      for (const root of e.tagName === 'SELECT' ? [] : [e.shadowRoot, e])
        for (let node = root?.firstChild; node; node = node.nextSibling) {
          if (node.nodeType === Node.ELEMENT_NODE) visit(node, inner, cursor, inControl || standard);
          else if (isText && node.nodeType === Node.TEXT_NODE) words.push(node.data);
        }
      // Omit a wrapper of one control, and a container that only receives its children's events.
      const child = listed[first]?.e;
      if (child ? !active || textOf(child) === textOf(e) : !active && !(custom && listening.has(e))) return;
      const point = !e.matches(':disabled, [aria-disabled=true]') && locate(e, clip);
      if (!point) return;
      listed.splice(first, 0, { e, ...point });
      if (settings.enter && e.tagName === 'INPUT' && isField(e) && e.value && e.matches(':focus') &&
        ![...e.form?.elements ?? []].some((other) => other.type === 'submit'))
        listed.push({ e, ...point, key: true });
    };
    if (!settings.size && document.scrollingElement) addScroller(document.scrollingElement, screen);
    if (document.body) visit(document.body, screen, '', false);
    const elements = listed.map(({ e, box, key }, id) => {
      const name = nameOf(e), at = box.map((v, i) => Math.round(1e3 * v / (i % 2 ? height : width)) / 1e3);
      if (key) return [id, 'key', 'Enter', [], '', [], name, '', at];
      const options = optionsOf(e).map((o) => clean(o.label));
      return [id, roleOf(e), name, stateOf(e), clean(valueOf(e)), options, contextOf(e, name), clean(hintOf(e)), at];
    });
    return {
      elements,
      text: clean(words.join(' '), MAX_TEXT),
      scrolls: ['scroll_up', 'scroll_down'].filter((kind) => scrollers[kind]),
      targets: Array.from(targets, (e) => listed.findIndex((entry) => entry.e === e)),
      size: [height, width],
    };
  };

  // ---------------------------------------------------------------------- acting
  const fire = (e, Type, type, rest) =>
    e.dispatchEvent(new Type(type, { bubbles: true, cancelable: true, composed: true, view: window, ...rest }));
  const click = ({ e, hit, x, y }) => {
    const at = { clientX: x, clientY: y, detail: 1, pointerType: 'mouse', isPrimary: true };
    for (const opener of [e.closest('a'), e.form]) // there is only one tab
      if (opener?.target === '_blank') opener.target = '_self';
    fire(hit, MouseEvent, 'mouseover', at);
    fire(hit, PointerEvent, 'pointerdown', at);
    if (fire(hit, MouseEvent, 'mousedown', at) && !e.matches(':focus')) {
      document.activeElement?.blur();
      e.focus({ preventScroll: true });
    }
    fire(hit, PointerEvent, 'pointerup', at);
    fire(hit, MouseEvent, 'mouseup', at);
    fire(hit, MouseEvent, 'click', at);
    fire(hit, MouseEvent, 'mouseout', at);
  };
  const press = (e, key, effect) => {
    if (fire(e, KeyboardEvent, 'keydown', key) && fire(e, KeyboardEvent, 'keypress', key)) effect();
    fire(e, KeyboardEvent, 'keyup', key);
  };
  const notify = (e) => ['input', 'change'].forEach((type) => fire(e, Event, type));
  const type = (e, text) => {
    e.focus({ preventScroll: true });
    press(e, { key: text.at(-1) }, () => {
      if (/date|time|month|week/.test(e.type)) { // these have no caret
        Object.getOwnPropertyDescriptor(HTMLInputElement.prototype, 'value').set.call(e, text);
        return notify(e);
      }
      if (e.select) e.select(); else getSelection().selectAllChildren(e);
      document.execCommand('insertText', false, text); // fires the browser's own input events
    });
  };
  const perform = ({ kind, element, choice, text, step }) => {
    const entry = listed[element], e = targets[step] = entry?.e, scroller = scrollers[kind]?.e;
    if (scroller)
      scroller.scrollBy({ top: scroller.clientHeight / (kind === 'scroll_up' ? -2 : 2), behavior: 'instant' });
    else if (!e?.isConnected) return;
    else if (entry.key) press(e, { key: 'Enter', code: 'Enter', keyCode: 13 }, () => {
      fire(e, Event, 'change');
      e.form?.requestSubmit();
    });
    else if (kind === 'click') click(entry);
    else if (kind === 'type') type(e, text);
    else {
      const option = optionsOf(e)[choice];
      e.focus({ preventScroll: true });
      option.selected = !(e.multiple && option.selected);
      notify(e);
    }
  };
  // Acts, waits for the short timers that this started, and skips animations.
  const act = async (action) => {
    const { setTimeout: set, clearTimeout: clear } = window, timers = new Map();
    if (window.jQuery?.fx) jQuery.fx.off = true;
    window.setTimeout = (callback, delay = 0, ...rest) => {
      const id = set(callback, delay, ...rest);
      if (delay <= settings.maxTimerMs) timers.set(id, delay);
      return id;
    };
    window.clearTimeout = (id) => { timers.delete(id); clear(id); };
    try { perform(action); } finally { Object.assign(window, { setTimeout: set, clearTimeout: clear }); }
    if (timers.size) await new Promise((resolve) => set(resolve, Math.max(...timers.values())));
    for (const animation of document.getAnimations())
      if (animation.playbackRate && isFinite(animation.effect.getComputedTiming().endTime)) animation.finish();
  };

  // The id of the control that a click on `e` reaches, or -1; for scripted experts.
  const find = (e) => [(x) => x === (e.control ?? e), (x) => e.contains(x)]
    .map((test) => listed.findIndex((entry) => test(entry.e))).find((id) => id >= 0) ?? -1;
  return { settings, observe, act, find };
})());
