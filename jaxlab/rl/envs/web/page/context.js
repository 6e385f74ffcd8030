// An element's context: the text of its own record, such as a row or a card.

const MAX_CONTEXT = 200;
const MIN_PIECE = 16;

// Joins texts, and shortens the longest first, so that a record keeps its last fields.
const joinWithinLimit = (texts) => {
  const pieces = texts.map((text) => clean(text, MAX_CONTEXT));
  const measure = (cap) => pieces.reduce((sum, piece) => sum + Math.min(piece.length, cap) + 1, -1);
  let cap = MAX_CONTEXT;
  while (cap > MIN_PIECE && measure(cap) > MAX_CONTEXT) cap -= 4;
  const shorten = (piece) => (piece.length > cap ? piece.slice(0, cap + 1).replace(/ \S*$/, '') : piece);
  const cells = pieces.map((piece) => shorten(piece).trim()).filter(Boolean);
  return cells.join(settings.cellSeparator).slice(0, MAX_CONTEXT).toWellFormed();
};
const recordText = memoize((record) => {
  const isNested = (e) => e.localName === record.localName && e.classList[0] === record.classList[0];
  return joinWithinLimit(collectTexts(childrenOf(record), record.matches(RECORDS) ? isNested : null));
});

const kindOf = (e) => `${e.localName} ${e.getAttribute('type')} ${e.getAttribute('role')}`;
// Look-alikes have the same signature; they may differ in numbers, such as a price.
const signatureOf = memoize((e) => {
  const text = e.getAttribute('aria-label') || (e.labels?.[0] ? textOf(e.labels[0]) : '') ||
    e.getAttribute('placeholder') || (isField(e) ? '' : textOf(e));
  return `${kindOf(e)} ${text ? text.replace(/[\d.,]+/g, '0') : e.classList[0]}`;
});

// Returns a function of an element and its name; `controls` has those of the whole page.
const makeContextFinder = (controls) => {
  const isCandidate = new Set(controls);
  const groups = new Map();
  for (const e of controls) {
    if (!groups.has(signatureOf(e))) groups.set(signatureOf(e), []);
    groups.get(signatureOf(e)).push(e);
  }
  const counts = new Map();
  // Returns, by ancestor, how many look-alikes of an element it holds.
  const countLookAlikes = (e) => {
    const group = groups.get(signatureOf(e));
    if (!counts.has(group)) {
      const count = new Map();
      for (const member of group)
        for (let node = member; node; node = parentOf(node)) count.set(node, (count.get(node) ?? 0) + 1);
      counts.set(group, count);
    }
    return counts.get(group);
  };

  const texts = new Map();
  // Returns an ancestor's text apart from column headers, buttons and controls of a kind.
  const readSurroundings = (ancestor, kind) => {
    if (!texts.has(ancestor)) texts.set(ancestor, {});
    const isPeer = (e) => e && isCandidate.has(e) && kindOf(e) === kind;
    const omit = (e) => isPeer(e) || isPeer(e.control) || /^(thead|button)$/.test(e.localName);
    return texts.get(ancestor)[kind] ??= clean(collectTexts(childrenOf(ancestor), omit).join(' '));
  };
  // In a flat list, a record is the run of siblings between two look-alikes.
  const readRun = (own, count) => {
    const siblings = childrenOf(parentOf(own));
    const first = siblings.findIndex((node) => count.has(node));
    const direction = collectTexts(siblings.slice(0, first)).length ? -1 : 1;
    const run = [];
    for (let i = siblings.indexOf(own) + direction; siblings[i] && !count.has(siblings[i]); i += direction)
      run.push(siblings[i]);
    return joinWithinLimit(collectTexts(direction < 0 ? run.reverse() : run));
  };

  return (e, name) => {
    const equals = (text, own) => text.replaceAll(settings.cellSeparator, ' ') === own;
    const adds = (text) => /\p{L}|\d\d/u.test(text) && !equals(text, name) && !equals(text, textOf(e));
    if (e.matches(RECORDS) && e.childElementCount > 1 && !isControl(e)) return recordText(e);
    const dialog = closest(e, DIALOGS);
    const count = countLookAlikes(e);
    const hasLookAlikes = count.get(dialog ?? document.documentElement) > 1;
    let own = e;
    for (let p = e; p && p !== dialog && count.get(p) === 1; p = parentOf(p)) {
      own = p;
      if (!p.matches(RECORDS)) continue;
      // A record may have no text but its title, which other controls accompany.
      const isTitle = name && equals(recordText(p), name) &&
        [...p.querySelectorAll('input, button')].some((other) => other !== e);
      if (isTitle || (adds(readSurroundings(p, kindOf(e))) && adds(recordText(p)))) return recordText(p);
    }
    if (hasLookAlikes && parentOf(own)) {
      if (adds(recordText(own))) return recordText(own);
      const run = own.matches('td, th, li, tr') ? '' : readRun(own, count);
      if (adds(run)) return run;
    }
    const row = closest(e, 'tr, [role=row]');
    const isCell = e.matches('td, [role=cell], [role=gridcell]');
    if (row && adds(isCell ? recordText(row) : readSurroundings(row, kindOf(e)))) return recordText(row);
    if (dialog && name) return recordText(dialog);
    for (let p = parentOf(e); p; p = parentOf(p)) {
      const text = readSurroundings(p, kindOf(e));
      if (adds(text)) return text;
      // A button may be all that describes a field, as beside a search box.
      if (!name && isField(e) && adds(textOf(p))) return textOf(p);
    }
    return '';
  };
};
