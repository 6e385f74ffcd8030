// Lists a page's controls. The fields of an element are those of `Element` in elements.py.
//
// A control is listed if a hit test finds it, or if it is among the `MAX_OFFSCREEN` nearest
// that scrolling would reveal.

const MAX_TEXT = 1000;
const MAX_OFFSCREEN = 300;
const SCROLL_FRACTION = 0.5; // of a box's height, per action

// The entries of the last observation. `e` is the element, or its frame, in whose own
// list it has an `index`.
let listed = [];
let scanned = []; // the elements of the last observation's candidates
let missedStep = -1; // the last action's number if it did nothing, because its element had changed
let scrollers = {}; // the element that each kind of scroll moves
let targets = []; // the element of each action so far
let scrollerAges = new Map();

const describe = (entry, findContext) => {
  const { e, offscreen, hoverable, doubleClickable } = entry;
  const role = entry.role ?? roleOf(e);
  const name = nameOf(e);
  // A library's select shows its choice beside an input that stays empty, as does a code editor.
  const display = isField(e) ? widgetOf(e) : role === 'combobox' && e.localName !== 'select' && e;
  const value = clean(listedValueOf(e) || (display ? textOf(display) : ''));
  const clearable = hasAllKeys() && isField(e) && !e.readOnly && value;
  const extra = { offscreen, hoverable, double_clickable: doubleClickable, clearable };
  return {
    role,
    name,
    state: [...stateOf(e), ...Object.keys(extra).filter((word) => extra[word])],
    value,
    options: optionsOf(e).map((option) => clean(option.label)),
    context: findContext(e, name),
    hint: hintOf(e, name),
  };
};
// Returns the entry of a key, which is listed after the element of another entry.
const makeKeyEntry = (entry, key) => {
  const focused = findFocused();
  const state = entry.offscreen ? ['offscreen'] : [];
  const context = entry.e === focused ? nameOf(focused) : '';
  return { ...entry, key, focused, fields: { role: 'key', name: key, state, value: '', options: [], context, hint: '' } };
};

// Returns the entries of a frame's snapshot, in this window's coordinates.
const adoptElements = (frame, { elements }) => {
  const origin = originOf(frame);
  const controls = elements.filter(({ fields }) => !hasAllKeys() || fields.role !== 'key');
  return elements.flatMap(({ box, point, fields }, index) => {
    const outerPoint = shift(point, origin);
    if (outerPoint && hitTest(...outerPoint) !== frame) return [];
    // An editor's frame is what its label names.
    const name = fields.name || (fields.state.includes('editable') && controls.length <= 2 ? nameOf(frame) : '');
    const context = fields.context || nameOf(frame);
    return [{ e: frame, index, box: shift(box, origin), point: outerPoint, offscreen: !point, fields: { ...fields, name, context } }];
  });
};
const keepNearest = (entries) => {
  const [, , width, height] = screenBox();
  const distanceOf = ({ box }) => Math.max(-box[2], box[0] - width, 0) + Math.max(-box[3], box[1] - height, 0);
  const distant = entries.filter((entry) => entry.offscreen).sort((a, b) => distanceOf(a) - distanceOf(b));
  const dropped = new Set(distant.slice(MAX_OFFSCREEN));
  return entries.filter((entry) => !dropped.has(entry));
};

// Whether one scroll of an outer view would move a part of an inner one out of sight.
const isCarriedOff = (inner, outer, kind) => {
  const moves = inner.scroller !== outer.scroller && contains(outer.scroller, inner.scroller) &&
    layerOf(inner.scroller) === layerOf(outer.scroller);
  const margin = kind === 'scroll_up' ? outer.clip[3] - inner.clip[3] : inner.clip[1] - outer.clip[1];
  return moves && margin < SCROLL_FRACTION * outer.scroller.clientHeight;
};
// Whether scrolling a view leads to any of the `hidden` candidates; a frame's are unknown.
const hidesControls = ({ scroller, clip }, hidden, kind) => isFrame(scroller) || hidden.some(({ e }) =>
  contains(scroller, e) && areaOf(boxOf(e)) > 0 && (kind === 'scroll_up' ? boxOf(e)[1] < clip[1] : boxOf(e)[3] > clip[3]));
// A list that an action has opened scrolls first, and otherwise the largest box that can.
// But no box carries off a list before that has shown its `hidden` candidates.
const chooseScrollers = (views, inFrames, hidden) => {
  const exposed = views.filter((view) => view.clip && (inFrames.has(view.scroller) || isExposed(view.zone)));
  scrollerAges = new Map(exposed.map(({ scroller, floating }) =>
    [scroller, floating ? scrollerAges.get(scroller) ?? targets.length : 0]));
  exposed.sort((a, b) =>
    scrollerAges.get(b.scroller) - scrollerAges.get(a.scroller) || areaOf(b.clip) - areaOf(a.clip));
  const canMove = (e, kind) => {
    if (inFrames.has(e)) return inFrames.get(e).scrolls.includes(kind);
    const room = extendByContent([0, 0, 0, 0], e, false, true);
    return kind === 'scroll_up' ? room[1] < -1 : room[3] > 1;
  };
  const findMovable = (kind) => {
    const movable = exposed.filter((view) => canMove(view.scroller, kind));
    const findInnermost = (outer) => {
      const inner = hidden && movable.find((view) => isCarriedOff(view, outer, kind) && hidesControls(view, hidden, kind));
      return inner ? findInnermost(inner) : outer;
    };
    return movable.length ? findInnermost(movable[0]).scroller : undefined;
  };
  return { scroll_up: findMovable('scroll_up'), scroll_down: findMovable('scroll_down') };
};

// Returns pairs of a text and whether it is on the screen.
const listTexts = (texts, offscreen) => texts.flatMap(({ node, view }) => {
  const box = (offscreen ? view.reach : view.clip) && textBoxOf(node);
  const isVisible = Boolean(intersect(box, view.clip));
  const isReachable = isVisible || (offscreen && intersect(box, view.reach));
  return isReachable && isExposed(view.zone) ? [[node.data, isVisible]] : [];
});
const joinPageText = (texts) => {
  const join = (some) => clean(some.map(([text]) => text).join(' '), MAX_TEXT);
  const inOrder = join(texts);
  if (inOrder.length < MAX_TEXT) return inOrder;
  return join([...texts.filter(([, isVisible]) => isVisible), ...texts.filter(([, isVisible]) => !isVisible)]);
};

// Returns what this document and its frames show within `clip`, in its own pixels.
const snapshot = async ({ offscreen, listsFirst, version, clip }) => {
  settings.version = version;
  clearCaches();
  guard = null;
  const { candidates, texts, scrollViews, views } = scanPage(makeRootView(intersect(clip, screenBox())));
  const located = candidates.flatMap((candidate) => {
    const place = !candidate.e.matches(':disabled, [aria-disabled=true]') && locate(candidate, views, offscreen);
    return place ? [{ ...candidate, ...place }] : [];
  });
  scanned = candidates.map(({ e }) => e);
  const findContext = makeContextFinder(scanned);
  const nearest = keepNearest(located);
  const keys = assignKeys(nearest.map(({ e }) => e));
  const own = nearest.flatMap((entry) => {
    if (isFrame(entry.e)) return [entry];
    const fields = describe(entry, findContext);
    const described = { ...entry, fields, identity: identify(entry.e, fields.context) };
    return [described, ...(keys.get(entry.e) ?? []).map((key) => makeKeyEntry(described, key))];
  });
  const allTexts = listTexts(texts, offscreen);

  const inFrames = new Map();
  for (const { e, view, box, offscreen: isAway } of own.filter((entry) => isFrame(entry.e))) {
    const inner = await callFrame(e, 'snapshot', { offscreen, listsFirst, version, clip: isAway ? null : shift(box, originOf(e), -1) });
    if (!inner) continue;
    inFrames.set(e, inner);
    allTexts.push(...inner.texts);
    if (!isAway) scrollViews.push({ ...view, clip: box, scroller: e });
  }
  listed = keepNearest(own.flatMap((entry) => {
    if (!isFrame(entry.e)) return [entry];
    return inFrames.has(entry.e) ? adoptElements(entry.e, inFrames.get(entry.e)) : [];
  }));
  const shown = new Set(located.map(({ e }) => e));
  scrollers = chooseScrollers(scrollViews, inFrames, listsFirst && candidates.filter(({ e }) => !shown.has(e)));
  const findTarget = (e, step) =>
    listed.findIndex((entry) => entry.e === e && entry.index === inFrames.get(e)?.targets[step]);
  return {
    elements: listed.map(({ box, point, fields }) => ({ box, point, fields })),
    texts: allTexts,
    scrolls: Object.keys(scrollers).filter((kind) => scrollers[kind]),
    targets: Array.from(targets, findTarget),
    missed: Math.max(missedStep, ...[...inFrames.values()].map((inner) => inner.missed)),
  };
};

// Returns the page as JSON, which CDP transfers much faster than nested arrays. With
// `offscreen`, it includes what scrolling would bring into view; for `listsFirst`, see
// `chooseScrollers`.
const observe = async ({ offscreen, listsFirst, version }) => {
  const screen = screenBox();
  const { elements, texts, ...rest } = await snapshot({ offscreen, listsFirst, version, clip: screen });
  const toRow = ({ box, fields: { role, name, state, value, options, context, hint } }, id) => {
    const normalized = box.map((side, i) => Math.round(1e3 * side / screen[2 + (i % 2)]) / 1e3);
    return [id, role, name, state, value, options, context, hint, normalized];
  };
  return JSON.stringify({ ...rest, elements: elements.map(toRow), text: joinPageText(texts), size: [screen[3], screen[2]] });
};

// Forgets the last episode, on a page that is not loaded again.
const reset = () => {
  targets = [];
  typedTexts.clear();
  missedStep = -1;
  scrollerAges = new Map();
};
// Returns the id of the control that a click on `e` reaches, or -1; for scripted experts.
const find = (e) => [(other) => other === (e.control ?? e), (other) => e.contains(other)]
  .map((test) => listed.findIndex((entry) => test(entry.e))).find((id) => id >= 0) ?? -1;
// Returns the node of an element that is a standard control, to compare its name with Chromium's.
const controlAt = (id) => (!listed[id].key && isControl(listed[id].e) ? listed[id].e : null);
