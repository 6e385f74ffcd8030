// Prepares an action on an element of the last observation.
//
// The result is the input for ../inputs.py to send: { point, clicks }, { text, selectAll }
// or { key }. It is null if nothing is left to send. What only a native popup could
// choose, an option or a date, is set here.

const SET_BY_VALUE = /^(date|time|datetime-local|month|week|range)$/;

const notify = (e) => {
  for (const type of ['input', 'change']) e.dispatchEvent(new Event(type, { bubbles: true, composed: type === 'input' }));
};
const afterScroll = async () => {
  if (!settings.patient) return;
  needsFrame = true; // scroll events come with a frame
  await settleDocument();
};
// A row of a tree or a list may react only where its text is.
const findTextPoint = (e, inside) => {
  for (const node of childrenOf(e)) {
    if (isText(node) && /\S/.test(node.data)) {
      const point = pointIn(textBoxOf(node), 0.5, 0.5);
      return intersect(textBoxOf(node), screenBox()) && contains(e, hitTest(...point)) ? point : null;
    }
    if (isElement(node) && !inside.includes(node) && textOf(node) && !isTextless(node)) return findTextPoint(node, inside);
  }
  return null;
};
const findFreshPoint = ({ e, inside }) => {
  clearCaches();
  const onText = !isNativeControl(e) && findTextPoint(e, inside);
  if (onText && !findAncestor(hitTest(...onText), (p) => inside.includes(p))) return onText;
  for (const surface of surfacesOf(e)) {
    const place = findPoint(surface, screenBox(), inside);
    if (place) return place.point;
  }
  return null;
};
const reveal = async ({ e }) => {
  clearCaches();
  const surface = surfacesOf(e).find((other) => areaOf(boxOf(other)) > 1) ?? e;
  surface.scrollIntoView({ block: 'center', inline: 'nearest', behavior: 'instant' });
  await afterScroll();
};
// A page that renders again on a timer may have replaced the element by an equal one.
const findReplacement = ({ e, point }) => {
  const isEqual = (other) => other.localName === e.localName && other.textContent === e.textContent;
  return point && findAncestor(hitTest(...point), isEqual);
};

const prepareMouse = async (entry, clicks) => {
  let point = findFreshPoint(entry);
  if (!point) {
    await reveal(entry);
    point = findFreshPoint(entry);
  }
  return point && { point, clicks };
};
const prepareTyping = (e, text) => {
  e.focus({ preventScroll: true });
  if (SET_BY_VALUE.test(e.type)) {
    // React ignores a value that is set through the element's own property.
    const { set } = Object.getOwnPropertyDescriptor(HTMLInputElement.prototype, 'value');
    set.call(e, toNativeValue(e.type, text));
    notify(e);
    return null;
  }
  // An editor keeps a selection of its own, which only the shortcut changes.
  const selectAll = e.isContentEditable || (e.localName === 'textarea' && Boolean(widgetOf(e)));
  if (!selectAll) e.select();
  return { text: toFieldText(e, text), selectAll };
};
const selectOption = (e, choice) => {
  const option = optionsOf(e)[choice];
  if (!option) return null;
  e.focus({ preventScroll: true });
  option.selected = !(e.multiple && option.selected);
  notify(e);
  return null;
};
const scroll = async (e, action) => {
  if (isFrame(e)) return callFrame(e, 'prepare', action);
  e.scrollBy({ top: e.clientHeight / (action.kind === 'scroll_up' ? -2 : 2), behavior: 'instant' });
  await afterScroll();
  return null;
};
const prepareInFrame = async ({ e, index }, action) => {
  const input = await callFrame(e, 'prepare', { ...action, element: index });
  return input?.point ? { ...input, point: shift(input.point, originOf(e)) } : input;
};

const begin = async () => {
  beginAction();
  await Promise.all(listFrames().map((frame) => callFrame(frame, 'begin')));
};
// `action` has the fields of an ElementAction, its text, and its number in the episode.
const prepare = async (action) => {
  const { kind, element, choice, text, step } = action;
  if (window === window.top) await begin();
  let entry = listed[element];
  if (entry && !entry.e.isConnected) entry = { ...entry, e: findReplacement(entry), inside: [] };
  if (step >= 0) targets[step] = entry?.e;
  if (scrollers[kind]) return scroll(scrollers[kind], action);
  if (!entry?.e) return null;
  if (isFrame(entry.e)) return prepareInFrame(entry, action);
  if (entry.offscreen) await reveal(entry);
  if (entry.key) return { key: entry.key };
  if (kind === 'type') return prepareTyping(entry.e, text);
  if (kind === 'select') return selectOption(entry.e, choice);
  return prepareMouse(entry, { hover: 0, click: 1, double_click: 2 }[kind]);
};
