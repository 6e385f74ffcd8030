// Acts on the elements of the last observation.

const fire = (e, Type, type, rest) =>
  e.dispatchEvent(new Type(type, { bubbles: true, cancelable: true, composed: true, view: window, ...rest }));
const click = ({ e, x, y }) => {
  const hit = hitTest(x, y) ?? e;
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
  const entry = listed[element], e = targets[step] = entry?.e, scroller = scrollers[kind];
  if (entry?.offscreen) {
    const surface = surfacesOf(e).find((other) => areaOf(boxOf(other)) > 1);
    surface.scrollIntoView({ block: 'center', inline: 'nearest', behavior: 'instant' });
    clearCaches();
    [entry.x, entry.y] = pointIn(boxOf(surface), 0.5, 0.5);
  }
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
