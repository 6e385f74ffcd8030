// The rendered (flat) tree, its geometry and its text.
// The files of this folder share one scope; ../page_env.py joins them.

// size: the screen, if smaller than the window; ignore: a selector of parts to omit;
// enter: whether to list keys; maxTimerMs: the longest timer that is awaited;
// patient: whether the page may go on rendering without a timer, as frameworks do;
// cellSeparator: the white space between the texts of a record; version: `Envs.page_version`.
const settings = { size: null, ignore: null, enter: true, maxTimerMs: 500, patient: true, cellSeparator: ' ', version: 3 };
// Version 4 adds the keys other than Enter, the action `clear` and the sliders of libraries.
const hasAllKeys = () => settings.enter && settings.version >= 4;
const MAX_NAME = 100;
const DIALOGS = 'dialog, [role=dialog], [role=alertdialog], [aria-modal=true]';
const RECORDS = 'tr, li, article, [role=row], [role=listitem], [role=article]';

// Caches last for one observation, during which the page cannot change.
const caches = [];
const clearCaches = () => caches.forEach((cache) => cache.clear());
const memoize = (compute) => {
  const cache = new Map();
  caches.push(cache);
  return (key) => {
    if (!cache.has(key)) cache.set(key, compute(key));
    return cache.get(key);
  };
};

const clean = (text, limit = MAX_NAME) =>
  String(text ?? '').replace(/\s+/g, ' ').trim().slice(0, limit).toWellFormed();
const liveStyleOf = memoize((e) => getComputedStyle(e));
// Reading a computed style is slow, so the properties that every element needs are copied.
const styleOf = memoize((e) => {
  const { display, visibility, position, cursor, overflow } = liveStyleOf(e);
  return { display, visibility, position, cursor, overflow };
});
const isText = (node) => node.nodeType === Node.TEXT_NODE;
const isElement = (node) => node.nodeType === Node.ELEMENT_NODE;
const findIgnored = memoize((selector) => new Set(selector ? document.querySelectorAll(selector) : []));
const isIgnored = (e) => findIgnored(settings.ignore).has(e);

const parentOf = (node) => node.assignedSlot ?? node.parentElement ?? node.parentNode?.host ?? null;
const childrenOf = memoize((e) => {
  const assigned = e.localName === 'slot' ? e.assignedNodes() : [];
  if (assigned.length) return assigned;
  const children = [];
  for (let node = (e.shadowRoot ?? e).firstChild; node; node = node.nextSibling) children.push(node);
  const isClosed = e.localName === 'details' && !e.open;
  return isClosed ? children.filter((node) => node.localName === 'summary') : children;
});
const findAncestor = (e, test) => {
  while (e && !test(e)) e = parentOf(e);
  return e;
};
const closest = (e, selector) => findAncestor(e, (ancestor) => ancestor.matches(selector));
const contains = (outer, inner) => Boolean(findAncestor(inner, (ancestor) => ancestor === outer));
const findFocused = () => {
  let e = document.activeElement;
  while (e?.shadowRoot?.activeElement) e = e.shadowRoot.activeElement;
  return e;
};

// A box is [left, top, right, bottom] in the window's pixels; null is the empty box.
const toBox = (rect) => [rect.left, rect.top, rect.right, rect.bottom];
const boxOf = memoize((e) => toBox(e.getBoundingClientRect()));
const textRange = new Range();
const textBoxOf = (node) => {
  textRange.selectNodeContents(node);
  return toBox(textRange.getBoundingClientRect());
};
const widthOf = (box) => box[2] - box[0];
const heightOf = (box) => box[3] - box[1];
const areaOf = (box) => (box ? widthOf(box) * heightOf(box) : 0);
const screenBox = () => [0, 0, ...(settings.size ?? [innerWidth, innerHeight])];
const intersect = (a, b) => {
  if (!a || !b) return null;
  const box = [Math.max(a[0], b[0]), Math.max(a[1], b[1]), Math.min(a[2], b[2]), Math.min(a[3], b[3])];
  return widthOf(box) > 1 && heightOf(box) > 1 ? box : null;
};
const pointIn = (box, across, down) => [box[0] + across * widthOf(box), box[1] + down * heightOf(box)];
const hitTest = (x, y) => {
  let hit = document.elementFromPoint(x, y);
  while (hit?.shadowRoot) {
    const inner = hit.shadowRoot.elementFromPoint(x, y);
    if (!inner || inner === hit) break;
    hit = inner;
  }
  return hit;
};

const MAX_PIECES = 80;
const isTextless = memoize((e) =>
  /^(select|textarea|style|script|noscript|title|desc|iframe)$/.test(e.localName) ||
  styleOf(e).display === 'none' || styleOf(e).visibility !== 'visible' || isIgnored(e));
// Returns the first visible texts in some nodes, without the elements that `omit` accepts.
const collectTexts = (nodes, omit = null, pieces = []) => {
  let adjacent = false; // frameworks split a sentence into several text nodes
  for (const node of nodes) {
    if (pieces.length >= MAX_PIECES) break;
    if (isText(node)) {
      if (adjacent) pieces[pieces.length - 1] += node.data;
      else if ((adjacent = /\S/.test(node.data))) pieces.push(node.data);
    } else if (isElement(node)) {
      adjacent = false;
      if (isTextless(node) || omit?.(node)) continue;
      if (node.alt) pieces.push(node.alt);
      else collectTexts(childrenOf(node), omit, pieces);
    }
  }
  return pieces;
};
const textOf = memoize((e) => clean(collectTexts(childrenOf(e)).join(' ')));
