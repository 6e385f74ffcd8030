// Makes an action reach the element that was chosen, or nothing.
//
// A page may change at two times. Between the observation and the action, `findChosen`
// identifies the element by what the agent read of it, since lists replace their nodes,
// and reuse them for other rows. Between that check and the arrival of the real events,
// which are sent to a point or to the focus, a guard cancels those that would go astray.

const CLOCK = /\d\d?:\d\d:\d\d(\.\d+)?/g;
const MOUSE_EVENTS = ['pointerdown', 'mousedown', 'pointerup', 'mouseup', 'click', 'dblclick'];
const KEY_EVENTS = ['keydown', 'keypress', 'beforeinput', 'keyup'];

const labelOf = (e) => `${kindOf(e)} ${nameOf(e)}`;
// An address or a value often tells apart controls that read the same.
const identify = (e, context) => ({
  label: labelOf(e),
  context,
  target: e.getAttribute('href') ?? (e.matches('button, [type=checkbox], [type=radio]') ? e.value : ''),
});
// Does for version1.js what `snapshot` does along the way.
const identifyListed = () => {
  clearCaches();
  guard = null;
  scanned = [...new Set(listed.map(({ e }) => e))];
  const findContext = makeContextFinder(scanned);
  for (const entry of listed) entry.identity = identify(entry.e, findContext(entry.e, nameOf(entry.e)));
};
const isSameIdentity = (a, b) => a.label === b.label && a.context === b.context && a.target === b.target;
// Returns whether an observed entry is one of a list, and whether another reads just the same.
const compareWithOthers = ({ e, identity }) => {
  const alike = listed.filter((other) => other.e !== e && other.identity?.label === identity.label);
  return {
    isInList: alike.length > 0 || Boolean(closest(e, RECORDS)),
    hasTwin: alike.some((other) => isSameIdentity(other.identity, identity)),
  };
};
const isUnchanged = ({ e, identity, isInList }) => {
  const current = identify(e, makeContextFinder(scanned.filter((other) => other.isConnected))(e, nameOf(e)));
  // A clock would otherwise keep its neighbors out of reach. In a list, a time may name a row.
  const stopClock = (fields) => (isInList ? fields : { ...fields, context: fields.context.replace(CLOCK, '') });
  return isSameIdentity(stopClock(current), stopClock(identity));
};
// Returns an observed entry with the node that now stands for it; null if none clearly does.
const findChosen = (entry) => {
  clearCaches();
  if (entry.e.isConnected && isUnchanged(entry)) return entry;
  if (entry.hasTwin) return null;
  const { candidates } = scanPage(makeRootView(screenBox()));
  scanned = candidates.map(({ e }) => e);
  const findContext = makeContextFinder(scanned);
  const isChosen = ({ e }) => labelOf(e) === entry.identity.label &&
    isSameIdentity(identify(e, findContext(e, nameOf(e))), entry.identity);
  const matches = candidates.filter(isChosen);
  return matches.length === 1 ? { ...entry, e: matches[0].e, inside: matches[0].inside } : null;
};
// Records that an action does nothing, and returns the input for that.
const miss = ({ step }) => {
  missedStep = step;
  return null;
};

const listTextNodes = (e) => childrenOf(e).flatMap((node) => {
  if (isText(node)) return /\S/.test(node.data) ? [node] : [];
  return isElement(node) && !/^(script|style)$/.test(node.localName) ? listTextNodes(node) : [];
});
// Returns the part of the page whose text says which row an element belongs to.
const findRecord = (e) => {
  const isAlike = (other) => other !== e && labelOf(other) === labelOf(e);
  const isLargest = (p) => !parentOf(p) || [...parentOf(p).querySelectorAll(e.localName)].some(isAlike);
  const record = closest(e, RECORDS) ?? findAncestor(e, isLargest);
  // In a flat list, the rows have no element of their own.
  return record === e && !e.matches(RECORDS) ? parentOf(e) ?? e : record;
};
const isEditing = ({ e, isInList }) => {
  const focused = findFocused();
  return isInList && Boolean(focused) && isField(focused) && contains(findRecord(e), focused);
};
// Returns a test of whether a node stands for the same row as an entry's does now.
// Unlike `isUnchanged`, it tolerates what hovering and focusing add, such as a tooltip.
const watchRecord = ({ e, identity, isInList, hasTwin }) => {
  const scopeOf = (node) => (isInList ? findRecord(node) : node);
  const read = (node) => listTextNodes(scopeOf(node)).map(({ data }) => data).join('\n');
  clearCaches();
  const scope = scopeOf(e);
  const texts = isInList ? listTextNodes(scope).map((node) => [node, node.data]) : [];
  const before = read(e);
  return (node) => {
    clearCaches();
    if (node !== e) return !hasTwin && labelOf(node) === identity.label && read(node) === before;
    return texts.every(([text, data]) => text.data === data && contains(scope, text)) || read(e) === before;
  };
};

// The check of the current action's events: { action, types, accepts, isLast }.
let guard = null;
const checkEvent = (event) => {
  if (!event.isTrusted || !guard?.types.includes(event.type)) return;
  // After one wrong event, the rest would be half of a click on whatever comes next.
  guard.isBroken ||= !guard.accepts(event, event.composedPath().filter((node) => node.nodeType === Node.ELEMENT_NODE));
  if (guard.isBroken) {
    event.stopImmediatePropagation();
    event.preventDefault();
    if (!guard.hasReached) miss(guard.action);
    return;
  }
  guard.hasReached = true;
  // Later events are the page's own doing, such as a label's click on its input.
  if (guard.isLast(event)) guard = null;
};
// This script runs before the page's, so these listeners are the first.
for (const type of [...MOUSE_EVENTS, ...KEY_EVENTS]) addListener.call(window, type, checkEvent, true);

const guardMouse = (entry, action, point) => {
  const { e } = entry;
  const isIntact = watchRecord(entry);
  const surfaces = [e, ...surfacesOf(e)];
  const firstHit = hitTest(...point);
  // A field that loses the focus may update its own row, as with a total.
  const mayChange = isEditing(entry);
  const reaches = (path) => {
    const end = path.findIndex((node) => surfaces.includes(node));
    if (end < 0) return path[0]?.shadowRoot && contains(path[0], e); // its text is slotted
    // Hovering over a row may have put a button under the mouse.
    return !path.slice(0, end).some((node) => node.matches('button, a[href]') && !contains(node, firstHit));
  };
  const accepts = (event, path) => {
    if (!e.isConnected && path.some(isIntact)) return true;
    if (reaches(path)) return (mayChange && guard.hasReached) || isIntact(e);
    // A menu may have opened over the element, whose page still awaits the release.
    return event.type.endsWith('up') && !path.some((node) => isControl(node) || node.matches(RECORDS));
  };
  const last = action.kind === 'double_click' ? 'dblclick' : 'click';
  guard = { action, types: MOUSE_EVENTS, accepts, isLast: ({ type }) => type === last };
};
const guardKey = (entry, action) => {
  const focused = findFocused();
  const isIntact = watchRecord(entry);
  const accepts = (event, path) => path.includes(focused) && isIntact(entry.e);
  // Once the key is down, the page may change the row or move the focus in reply.
  guard = { action, types: KEY_EVENTS, accepts, isLast: () => true };
};

// Returns the words of a field's row. In a flat list, that begins after the last such field.
const readRow = (field) => {
  const parts = childrenOf(findRecord(field));
  const ends = parts.flatMap((node, i) => (node.localName === field.localName && labelOf(node) === labelOf(field) ? [i] : []));
  const end = parts.indexOf(field);
  const own = ends.length > 1 ? parts.slice(ends.findLast((i) => i < end) ?? 0, end) : parts;
  return collectTexts(own).join(' ').match(/[\p{L}\d]+/gu)?.join(' ') ?? '';
};
// Returns a test of whether a node is still in an entry's row while text arrives. The row
// may reply with a new total or a message, so only text that moves between rows counts.
const watchRowOrder = ({ e, identity }) => {
  const root = e.getRootNode();
  const readRows = () => {
    const fields = [...root.querySelectorAll(e.localName)].filter((other) => labelOf(other) === identity.label);
    return new Map(fields.map((field) => [field, readRow(field)]));
  };
  const record = findRecord(e);
  const own = readRow(e);
  const before = readRows();
  return (node) => {
    if (!contains(record, node)) return readRow(node) === own;
    const current = readRow(e.isConnected ? e : node);
    if (current === own) return true;
    const after = readRows();
    const changed = [...before.keys(), ...after.keys()].filter((other) =>
      other !== e && other !== node && before.get(other) !== after.get(other));
    return !changed.some((other) => before.get(other) === current || after.get(other) === own);
  };
};
const guardTyping = (entry, action) => {
  const first = findFocused();
  const isIntact = watchRecord(entry);
  const isInRow = entry.isInList && first === entry.e ? watchRowOrder(entry) : () => true;
  const firstBox = boxOf(first);
  // The boxes of a code and the parts of a date pass the focus on, along their line.
  const continuesField = (node) => {
    const [, top, , bottom] = first.isConnected ? boxOf(first) : firstBox;
    return isField(node) && boxOf(node)[1] < bottom && boxOf(node)[3] > top;
  };
  let hasTyped = false;
  const accepts = (event) => {
    if (event.type === 'keyup') return true; // the last box may have passed the focus to a button
    clearCaches();
    const focused = findFocused();
    if (hasTyped) return (contains(first, focused) || continuesField(focused)) && isInRow(focused);
    hasTyped = !event.ctrlKey && !event.metaKey;
    return contains(first, focused) && isIntact(entry.e);
  };
  guard = { action, types: KEY_EVENTS, accepts, isLast: () => false };
};
const canSendKeys = () => Boolean(guard) && !guard.isBroken && receivesKeys();
// Events for a frame go to its own window, so any that arrives here is astray.
const guardFrame = (action) => {
  guard = { action, types: MOUSE_EVENTS, accepts: () => false };
};
