// Prepares an action on an element of the last observation.
//
// An action is a series of inputs for ../inputs.py to send: { point, clicks }, { keys },
// { text } or { selectAll }. `prepare` returns the first and `proceed` each further one,
// until one is null or has `isLast`. What only a native popup could choose, an option or a
// date, is set by script.

let nextInput = () => null;
const proceed = async () => nextInput();
const startInputs = (generator) => {
  nextInput = async () => (await generator.next()).value ?? null;
  return proceed();
};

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

// Returns an entry's element as it is now, or null; scrolling may reuse or replace it.
const revealChosen = async (entry) => {
  await reveal(entry);
  return findChosen(entry);
};

const prepareMouse = async (chosen, action) => {
  const entry = findFreshPoint(chosen) ? chosen : await revealChosen(chosen);
  const point = entry && findFreshPoint(entry);
  if (!point) return miss(action);
  targets[action.step] = entry.e;
  const clicks = { hover: 0, click: 1, double_click: 2 }[action.kind];
  if (clicks) guardMouse(entry, action, point);
  return { point, clicks, isLast: true };
};
// Returns whether the focus has moved to the element, or on to a field of its choice.
const takeFocus = (entry) => {
  const before = findFocused();
  const isIntact = watchRecord(entry);
  const leavesRecord = !isEditing(entry);
  entry.e.focus({ preventScroll: true });
  // A page may sort its rows when another one loses the focus.
  if (leavesRecord && before !== entry.e && !isIntact(entry.e)) return false;
  return findFocused() === entry.e || findFocused() !== before;
};
const selectOption = (entry, action) => {
  const { e } = entry;
  if (!takeFocus(entry)) return miss(action);
  // The options may have moved since they were numbered.
  const options = optionsOf(e);
  const option = [options[action.choice], ...options].find((other) => other && clean(other.label) === action.text);
  if (!option) return miss(action);
  option.selected = !(e.multiple && option.selected);
  notify(e);
  return null;
};
const scroll = async (e, action) => {
  if (isFrame(e)) return callFrame(e, 'prepare', action);
  e.scrollBy({ top: SCROLL_FRACTION * e.clientHeight * (action.kind === 'scroll_up' ? -1 : 1), behavior: 'instant' });
  await afterScroll();
  return null;
};
const prepareInFrame = async ({ e, index }, action) => {
  nextInput = () => callFrame(e, 'proceed');
  const input = await callFrame(e, 'prepare', { ...action, element: index });
  if (!input?.point) return input;
  const point = shift(input.point, originOf(e));
  if (hitTest(...point) !== e) return miss(action);
  guardFrame(action);
  return { ...input, point };
};

const begin = async () => {
  guard = null;
  missedStep = -1;
  beginAction();
  await Promise.all(listFrames().map((frame) => callFrame(frame, 'begin')));
};
// `action` has the fields of an ElementAction, its text, and its number in the episode.
const prepare = async (action) => {
  const { kind, element, step } = action;
  if (window === window.top) await begin();
  const observed = listed[element];
  if (step >= 0) targets[step] = observed?.e;
  if (scrollers[kind]) return scroll(scrollers[kind], action);
  if (element < 0) return null;
  if (observed && isFrame(observed.e)) return observed.e.isConnected ? prepareInFrame(observed, action) : miss(action);
  let entry = observed && findChosen({ ...observed, ...compareWithOthers(observed) });
  if (entry?.offscreen) entry = await revealChosen(entry);
  if (!entry) return miss(action);
  targets[step] = entry.e;
  if (entry.key) return startInputs(pressKey(entry, action));
  if (kind === 'type') typedTexts.add(action.text);
  if (kind === 'type' || kind === 'clear') return startInputs(enterText(entry, action));
  if (kind === 'select') return selectOption(entry, action);
  return prepareMouse(entry, action);
};
