// Walks the document for the elements that take input, its texts and its scrollers.

const MAX_CARD_CONTROLS = 6;
const CLICKS = ['click'];
const EXPANDER = /expand|toggle|switcher|caret|arrow/i;
const PLAIN_ROLES = { li: 'listitem', tr: 'row' };

const isReferenced = (label) =>
  label.id && label.getRootNode().querySelector(`[aria-labelledby~="${CSS.escape(label.id)}"]`);
const isSmall = (e) => areaOf(boxOf(e)) < areaOf(screenBox()) / 4;
const hasOwnText = (e, inside) =>
  collectTexts(childrenOf(e), (child) => inside.includes(child) || child.control).length > 0;
const isCard = (e, inside) => inside.length <= MAX_CARD_CONTROLS && isSmall(e) &&
  !inside.some(isField) && !e.matches(DIALOGS) && !e.querySelector(DIALOGS);
// Whether `e` is part of the box around a select's or a switch's input.
const isInWidget = (e, inside) => inside.some((child) => {
  const widget = widgetOf(child);
  return widget && (contains(widget, e) || inside.length === 1);
});

// Returns whether an element that is no standard control takes clicks of its own.
const takesClicks = (e, outer, inside) => {
  if (styleOf(e).display === 'contents') return false;
  if (e.localName === 'label' && (e.control || isReferenced(e))) return false;
  if (outer.control) {
    // Within a tab or a tree's item, an icon may have an action of its own.
    const isComposite = !isNativeControl(outer.control) && !outer.control.control && !isField(outer.control);
    if (!isComposite || inside.length || textOf(e)) return false;
    const isExpander = outer.control.matches('[role=treeitem]:is([aria-expanded], :has([role=treeitem]))') &&
      EXPANDER.test(e.getAttribute('class'));
    return isExpander || handles(e, CLICKS) || listensTo(e, CLICKS);
  }
  const pointer = styleOf(e).cursor === 'pointer' && outer.cursor !== 'pointer';
  const isMeant = pointer || handles(e, CLICKS) || isDelegate(e, CLICKS, outer.delegated);
  if (!inside.length) return isMeant || listensTo(e, CLICKS);
  // A container is omitted if it wraps controls, or only receives its children's events.
  return isMeant && !isInWidget(e, inside) && hasOwnText(e, inside) && (pointer || isCard(e, inside));
};
// Returns the candidate that stands for a hoverable element: itself, or one that it wraps.
const findHoverTarget = (own, children, outer, isListed) => {
  const { e, inside } = own;
  const byStyle = findTriggers(e.getRootNode()).has(e);
  if (!byStyle && !hasHoverHandler(e, outer.delegated)) return null;
  if (isListed) return own;
  if (outer.control || isInWidget(e, inside)) return null;
  if (!byStyle && !isCard(e, inside)) return null;
  if (!inside.length || hasOwnText(e, inside)) return own;
  return children.find((child) => textOf(child.e)) ?? children[0];
};

// Returns the page's candidates for elements, texts and scrollers, in document order.
const scanPage = (root) => {
  const candidates = [];
  const texts = [];
  const scrollViews = root.scroller ? [root] : [];
  const views = new Map();

  const placeElement = (e, outer) => {
    const { position } = styleOf(e);
    if (position !== 'absolute' && position !== 'fixed') return outer.view;
    const view = position === 'fixed' ? { ...root, reach: screenBox(), scroller: null } : outer.positioned;
    const box = isLayer(e) && liveStyleOf(e).pointerEvents !== 'none' && intersect(boxOf(e), view.clip);
    return { ...view, floating: true, zone: box ? { e, box } : view.zone };
  };
  const addCandidate = (e, view, outer, firstCandidate, firstText) => {
    const children = candidates.slice(firstCandidate);
    const own = { e, view, inside: children.map((child) => child.e) };
    const isStandard = isControl(e) || isFrame(e);
    if (!isStandard && e === document.body) return;
    const isClickable = isStandard || takesClicks(e, outer, own.inside);
    own.doubleClickable = (isClickable || !outer.control) && takesDoubleClicks(e, outer) && (isClickable || isSmall(e));
    const hoverTarget = findHoverTarget(own, children, outer, isClickable || own.doubleClickable);
    if (hoverTarget) hoverTarget.hoverable = true;
    if (!isClickable && !own.doubleClickable && !own.hoverable) return;
    if (!isClickable) own.role = explicitRole(e) || PLAIN_ROLES[e.localName] || 'generic';
    else if (!isStandard && !children.length) texts.length = firstText;
    candidates.splice(firstCandidate, 0, own);
  };
  // `outer` is inherited: the views for children in the flow and for absolute ones, the
  // cursor, the delegated handlers and the enclosing control.
  const visit = (e, outer) => {
    const style = styleOf(e);
    if ((style.display === 'none' && !e.labels?.length) || e.inert || isIgnored(e)) return;
    if (e.shadowRoot) shadowRoots.add(e.shadowRoot);
    const view = placeElement(e, outer);
    const content = enterElement(e, view);
    views.set(e, view);
    if (content.scroller === e) scrollViews.push(content);
    const { delegated } = readHandlers(e);
    const inner = {
      view: content,
      positioned: style.position === 'static' ? outer.positioned : content,
      cursor: style.cursor,
      delegated: delegated.length ? [...outer.delegated, ...delegated] : outer.delegated,
      delegator: delegatesDoubleClicks(e) ? e : outer.delegator,
      control: isControl(e) || e.control ? e : outer.control,
    };
    const firstCandidate = candidates.length;
    const firstText = texts.length;
    const showsText = !inner.control || inner.control.localName === 'label';
    for (const node of e.localName === 'select' || isFrame(e) ? [] : childrenOf(e)) {
      if (isElement(node)) visit(node, inner);
      else if (showsText && isText(node) && /\S/.test(node.data) && style.visibility === 'visible')
        texts.push({ node, view: content });
    }
    addCandidate(e, view, outer, firstCandidate, firstText);
  };

  for (const shadowRoot of shadowRoots) if (!shadowRoot.isConnected) shadowRoots.delete(shadowRoot);
  const delegated = [document, document.documentElement].flatMap((node) => readHandlers(node).delegated);
  const delegator = [document.documentElement, document, window].find(delegatesDoubleClicks);
  if (document.body) visit(document.body, { view: root, positioned: root, cursor: '', delegated, delegator, control: null });
  // The parts of a select's box, such as its arrow, do what a click on the select does.
  const widgets = new Map(candidates.map(({ e }) => [widgetOf(e), e]).filter(([widget]) => widget));
  const isPart = ({ e, view }) => {
    const widget = !isControl(e) && findAncestor(e, (p) => widgets.has(p));
    return widget && !handles(e, [...CLICKS, 'mousedown']) && view.zone === views.get(widget).zone &&
      intersect(boxOf(e), boxOf(widget));
  };
  return { candidates: widgets.size ? candidates.filter((candidate) => !isPart(candidate)) : candidates, texts, scrollViews, views };
};
