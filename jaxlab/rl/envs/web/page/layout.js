// Decides what a user can reach: now, by scrolling, or not at all behind a modal layer.
//
// A view describes the place of an element in its ancestors:
//   clip: the box in which it is visible;
//   reach: the box that scrolling can bring into view;
//   zone: the innermost visible scroller or layer around it, as { e, box };
//   floating: whether it is out of the document's flow, like a dropdown.

const SAMPLES = [0.5, 0.1, 0.9].flatMap((down) => [0.5, 0.1, 0.9].map((across) => [across, down]));
const SCREEN_FRACTION = 0.9;

const fillsScreen = (e) => areaOf(intersect(boxOf(e), screenBox())) > SCREEN_FRACTION * areaOf(screenBox());
const isLayer = (e) => {
  const { position } = styleOf(e);
  return position === 'fixed' || (position === 'absolute' && (e.matches(DIALOGS) || fillsScreen(e)));
};
const layerOf = memoize((e) => (!e || isLayer(e) ? e : layerOf(parentOf(e))));
// Whether a zone is in front: the mouse reaches it, and not a backdrop.
const isExposed = memoize((zone) => {
  const own = layerOf(zone.e);
  const isBackdrop = (layer) => layer && (layer.matches(':modal') || fillsScreen(layer)) && !contains(layer, zone.e);
  for (const sample of SAMPLES) {
    const hit = hitTest(...pointIn(zone.box, ...sample));
    if (isBackdrop(layerOf(hit))) return false;
    if (hit && layerOf(hit) === own && contains(zone.e, hit)) return true;
  }
  return false;
});
// Whether a fixed header or footer covers the middle of a box.
const isUnderBar = (e, box) => {
  const bar = findAncestor(hitTest(...pointIn(box, 0.5, 0.5)), (p) => /fixed|sticky/.test(styleOf(p).position));
  return Boolean(bar) && !contains(bar, e) && widthOf(boxOf(bar)) > 4 * heightOf(boxOf(bar));
};
// Whether the scrollbar of a box around `e`, or of the window, covers the middle of a box.
const isUnderScrollbar = (e, box) => {
  const hit = hitTest(...pointIn(box, 0.5, 0.5));
  if (!hit || hit === document.documentElement) return true;
  return hit !== e && contains(hit, e) && /auto|scroll/.test(styleOf(hit).overflow);
};

// The element whose overflow applies to the window instead of itself.
const findOverflowSource = () => {
  const root = document.documentElement;
  return styleOf(root).overflow === 'visible' ? document.body ?? root : root;
};
// Returns a box extended by the content that is scrolled out of `e`, along some axes.
const extendByContent = (box, e, across, down) => {
  const width = across ? e.scrollWidth - e.clientWidth : 0;
  const height = down ? e.scrollHeight - e.clientHeight : 0;
  // The offset is negative in a right-to-left or reversed box.
  const before = (offset, room, isReversed) => (room && (offset < 0 || isReversed) ? room + offset : room && offset);
  const left = before(e.scrollLeft, width, liveStyleOf(e).direction === 'rtl');
  const top = before(e.scrollTop, height, liveStyleOf(e).flexDirection === 'column-reverse');
  return [box[0] - left, box[1] - top, box[2] + width - left, box[3] + height - top];
};
const makeRootView = (clip) => {
  const { overflowX, overflowY } = liveStyleOf(findOverflowSource());
  const e = document.scrollingElement ?? document.documentElement;
  const isFree = (overflow) => !settings.size && !/hidden|clip/.test(overflow);
  const reach = extendByContent(screenBox(), e, isFree(overflowX), isFree(overflowY));
  const zone = { e: document.documentElement, box: clip ?? screenBox() };
  return { clip, reach, zone, floating: false, scroller: isFree(overflowY) ? e : null };
};
// Returns the view of an element's content, given its own.
const enterElement = (e, view) => {
  const { overflow, display } = styleOf(e);
  if (overflow === 'visible' || /^(inline|contents)$/.test(display) || e === findOverflowSource()) return view;
  const { overflowX, overflowY } = liveStyleOf(e);
  const box = boxOf(e);
  const clip = intersect(box, view.clip);
  // A virtual list hides its overflow, and moves it on wheel events.
  const scrolls = (value) => /auto|scroll/.test(value) || (value === 'hidden' && listensTo(e, ['wheel']));
  const across = scrolls(overflowX) && e.scrollWidth > e.clientWidth + 1;
  const down = scrolls(overflowY) && e.scrollHeight > e.clientHeight + 1;
  const reach = intersect(box, view.reach);
  if (!reach || !(across || down)) return { ...view, clip, reach };
  const zone = clip ? { e, box: clip } : view.zone;
  const scroller = down && clip && e.localName !== 'select' ? e : view.scroller;
  return { ...view, clip, reach: extendByContent(reach, e, across, down), zone, scroller };
};

// Returns a point at which a click reaches `e`, and none of the controls `inside` it.
const findPoint = (e, clip, inside = []) => {
  if (!intersect(boxOf(e), clip)) return null;
  for (const rect of e.getClientRects()) {
    const box = intersect(toBox(rect), clip);
    if (!box) continue;
    // The top edge is all that an open item of a tree has to itself.
    const top = [0.5, Math.min(10 / heightOf(box), 0.5)];
    for (const sample of inside.length ? [...SAMPLES, top] : SAMPLES.slice(0, 3)) {
      const [x, y] = pointIn(box, ...sample);
      const hit = hitTest(x, y);
      const isSlottedText = hit?.shadowRoot && contains(hit, e);
      const reached = findAncestor(hit, (p) => p === e || inside.includes(p));
      if (reached === e || isSlottedText) return { box, point: [x, y] };
    }
  }
  return null;
};

const MAX_WIDGET_DEPTH = 5;
const MAX_WIDGET_HEIGHT = 80;
const MAX_HIDDEN_FIELD_WIDTH = 12;
// A code editor takes keys through a tiny textarea, and draws the text itself.
const findEditorBox = (e) => {
  const isTiny = (p) => widthOf(boxOf(p)) < MAX_HIDDEN_FIELD_WIDTH;
  if (!e.checkVisibility({ visibilityProperty: true }) || !(isTiny(e) || isTiny(parentOf(e)))) return null;
  return findAncestor(parentOf(e), (p) => !isTiny(p) && heightOf(boxOf(p)) > 1);
};
// A library's slider clips its input away, inside the thumb that it draws.
const findThumb = (e) => {
  const isClipped = (p) => liveStyleOf(p).clip !== 'auto' || liveStyleOf(p).clipPath !== 'none' || areaOf(boxOf(p)) <= 1;
  const clipped = [parentOf(e), e].find(isClipped);
  return clipped && e.checkVisibility({ visibilityProperty: true }) ? parentOf(clipped) : null;
};
// Returns the box that a library draws around the input of a select, a switch, a slider or an editor.
const widgetOf = memoize((e) => {
  if (e.localName === 'textarea') return findEditorBox(e);
  if (e.type === 'range' && isSlider(e)) return findThumb(e);
  if (e.localName !== 'input' || !/^(combobox|checkbox|radio|switch)$/.test(roleOf(e))) return null;
  let widget = null;
  let p = parentOf(e);
  for (let depth = 0; p && depth < MAX_WIDGET_DEPTH; depth++, p = parentOf(p)) {
    const holdsOthers = p.querySelector('label, button, a[href]') || p.querySelectorAll('input').length > 1;
    if (holdsOthers || heightOf(boxOf(p)) > MAX_WIDGET_HEIGHT || p.matches('td, form, body')) break;
    const isClickable = /pointer|text/.test(styleOf(p).cursor) || handles(p, ['click', 'mousedown']);
    if (isClickable && areaOf(boxOf(p)) > 1) widget = p;
    if (widget && roleOf(e) !== 'combobox') break;
  }
  return widget;
});
// Returns the elements that take a click for `e`; styled inputs hide behind the others.
const surfacesOf = (e) => {
  if (e.localName !== 'input') return [widgetOf(e) ?? e];
  const labels = /^(checkbox|radio)$/.test(e.type) ? [...e.labels] : [];
  const widget = styleOf(e).display === 'none' ? null : widgetOf(e);
  const isSliver = widget && areaOf(boxOf(e)) < areaOf(boxOf(widget)) / 10;
  return (isSliver ? [widget, e, ...labels] : [e, ...labels.filter((l) => contains(l, e)), widget, ...labels]).filter(Boolean);
};
// Returns where a candidate is: { box, point } on the screen, { box, offscreen } if
// scrolling reveals it, and otherwise null. `views` has the view of each element.
const locate = ({ e, inside }, views, offscreen) => {
  const surfaces = surfacesOf(e).filter((surface) => views.has(surface));
  for (const surface of surfaces) {
    const place = findPoint(surface, views.get(surface).clip, inside);
    if (place) return place;
  }
  for (const surface of offscreen ? surfaces : []) {
    const view = views.get(surface);
    const box = boxOf(surface);
    if (!intersect(box, view.reach) || liveStyleOf(surface).pointerEvents === 'none') continue;
    const visible = intersect(box, view.clip);
    const isCut = areaOf(visible) < areaOf(intersect(box, view.reach)) / 2;
    const isCovered = !isCut && // `visible` is null for a control that is wholly off the screen
      ((view.scroller && isUnderBar(e, visible)) || (settings.version >= 5 && isUnderScrollbar(e, visible)));
    if (!isCut && !isCovered) continue;
    if (surface.checkVisibility({ visibilityProperty: true }) && isExposed(view.zone))
      return { box, offscreen: true };
  }
  return null;
};
