// Finds the elements on which hovering or a double click plausibly does something.

const HOVERS = ['mouseenter', 'mouseover', 'pointerenter', 'pointerover'];
const DOUBLE_CLICKS = ['dblclick'];
const HOVER_CLASS = /:not\(:hover\)|(?<!\\):hover/g;
const POPUP_OWNERS = '[aria-haspopup]:not([aria-haspopup=false]), [aria-expanded]:not([role=treeitem]), ' +
  '[role=menuitem]:has([role=menu])';
// Libraries listen on these only to highlight them.
const HIGHLIGHTED = 'td, th, input, textarea, select, label, [role=option], [role=menuitem], [role=tab], ' +
  '[role=gridcell], [role=treeitem], [role=combobox], [class^=ui-]';

// Returns the part of a selector before `end` that is within the same parentheses.
const selectorBefore = (selector, end) => {
  let depth = 0;
  let start = end;
  for (; start > 0; start--) {
    const character = selector[start - 2] === '\\' ? '' : selector[start - 1];
    if (character === ')') depth++;
    if (character === '(' ? depth-- === 0 : character === ',' && depth === 0) break;
  }
  return `${selector.slice(start, end)}:is(*)`.replace(HOVER_CLASS, ':is(*)');
};
// Returns the rules by which hovering a `trigger` shows or hides another `target`.
const parseHoverRules = (rules, outer = '') => [...rules].flatMap((rule) => {
  const selector = outer && rule.selectorText ? rule.selectorText.replaceAll('&', `:is(${outer})`) : rule.selectorText ?? outer;
  const nested = rule.cssRules?.length ? parseHoverRules(rule.cssRules, selector) : [];
  if (rule.styleSheet) return hoverRulesOf(rule.styleSheet);
  if (!rule.style || !selector.includes(':hover')) return nested;
  const { display, visibility, opacity } = rule.style;
  if (!display && !visibility && !opacity) return nested;
  const own = [...selector.matchAll(HOVER_CLASS)]
    .filter((match) => /^[^,]*[ >+~]/.test(selector.slice(match.index)))
    .map((match) => ({
      trigger: selectorBefore(selector, match.index),
      target: selector.replace(HOVER_CLASS, ':is(*)'),
      isSibling: /^[^ ,]* [+~]/.test(selector.slice(match.index)),
      hides: Boolean(display || visibility),
    }));
  return [...own, ...nested];
});
const parsedSheets = new WeakMap();
const hoverRulesOf = (sheet) => {
  let rules;
  try {
    rules = sheet.cssRules;
  } catch {
    return []; // another origin's
  }
  if (parsedSheets.get(sheet)?.length !== rules.length)
    parsedSheets.set(sheet, { length: rules.length, parsed: parseHoverRules(rules) });
  return parsedSheets.get(sheet).parsed;
};

const findTrigger = (target, { trigger, isSibling }) => {
  if (!isSibling) return target.parentElement?.closest(trigger);
  for (let e = target; e; e = e.parentElement)
    for (let before = e.previousElementSibling; before; before = before.previousElementSibling)
      if (before.matches(trigger)) return before;
  return null;
};
const knownTriggers = new WeakSet();
// Returns the elements of a document or shadow root whose :hover style reveals another.
const findTriggers = memoize((root) => {
  const triggers = new Set();
  for (const rule of [...root.styleSheets, ...root.adoptedStyleSheets].flatMap(hoverRulesOf)) {
    try {
      for (const e of root.querySelectorAll(rule.target)) {
        const { display, visibility, opacity } = liveStyleOf(e);
        const isHidden = display === 'none' || visibility !== 'visible' || opacity === '0';
        const owner = findTrigger(e, rule);
        // What the mouse is on stays hoverable, although it has nothing left to reveal.
        if (owner && (isHidden || ((rule.hides || knownTriggers.has(owner)) && owner.matches(':hover')))) {
          triggers.add(owner);
          knownTriggers.add(owner);
        }
      }
    } catch (error) {
      if (error.name !== 'SyntaxError') throw error;
    }
  }
  return triggers;
});

const hasHoverHandler = (e, delegated) => {
  if (!handles(e, HOVERS) && !listensTo(e, HOVERS) && !isDelegate(e, HOVERS, delegated)) return false;
  if (e.matches(POPUP_OWNERS)) return !isField(e);
  // A popup listens in order to stay open.
  return !e.matches(HIGHLIGHTED) && !/absolute|fixed/.test(styleOf(e).position) && !closest(e, '[role=listbox]');
};

// Whether a listener on `e` serves the texts inside it, as one on a list serves its items.
const delegatesDoubleClicks = (e) => {
  const isOwn = handles(e, DOUBLE_CLICKS);
  if (!isOwn && !listensTo(e, DOUBLE_CLICKS)) return false;
  if (!isOwn && readHandlers(e).delegated.length) return false; // jQuery names its targets
  if (!(e instanceof Element) || (!e.matches(RECORDS) && e.querySelector(RECORDS))) return true;
  return !isOwn && collectTexts(childrenOf(e)).length > 1;
};
// `delegator` is the nearest ancestor, document or window that delegates double clicks.
const takesDoubleClicks = (e, { delegated, delegator }) => {
  if (isField(e) || delegatesDoubleClicks(e)) return false;
  if (handles(e, DOUBLE_CLICKS) || isDelegate(e, DOUBLE_CLICKS, delegated)) return true;
  if (listensTo(e, DOUBLE_CLICKS) && !readHandlers(e).delegated.length) return true;
  if (!delegator || isControl(e) || !childrenOf(e).some((node) => isText(node) && /\S/.test(node.data))) return false;
  const isGlobal = !(delegator instanceof Element) || delegator.matches('html, body');
  return !isGlobal || Boolean(closest(e, RECORDS));
};
