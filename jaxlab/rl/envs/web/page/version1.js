// Lists a page's controls as jaxlab 0.4.0 did, for `envs.page_version` 1.
//
// Stored policies depend on every name, context and text here, so it shadows today's
// functions. Passwords are masked, and actions are performed, as on any other page.

const observeVersion1 = (() => {
  const CONTROLS = 'a[href], button, input, select, textarea, summary, ' +
    '[contenteditable]:not([contenteditable=false]), ' +
    ('button link checkbox radio switch tab option menuitem menuitemcheckbox menuitemradio ' +
      'treeitem combobox textbox').split(' ').map((role) => `[role=${role}]`).join();
  const TAG_ROLES = { A: 'link', SELECT: 'combobox', TEXTAREA: 'textbox' };
  // These two are valid for one observation.
  let texts = new Map();
  let areas = {};
  const textOf = (e) => {
    if (!texts.has(e)) {
      let text = '';
      for (let node = e.firstChild; node && text.length < MAX_NAME; node = node.nextSibling) {
        if (node.nodeType === Node.TEXT_NODE) text += node.data.replace(/\s+/g, ' ');
        else if (node.checkVisibility?.() && !node.matches('select, textarea') && !isIgnored(node))
          text += ` ${node.alt || textOf(node)} `;
      }
      texts.set(e, clean(text));
    }
    return texts.get(e);
  };
  const isIgnored = (e) => settings.ignore && e.matches(settings.ignore);
  const isField = (e) => e.tagName === 'TEXTAREA' || e.isContentEditable ||
    (e.tagName === 'INPUT' && !INPUT_ROLES[e.type]);
  const roleOf = (e) => e.getAttribute('role') ||
    (isField(e) ? 'textbox' : TAG_ROLES[e.tagName] || INPUT_ROLES[e.type] || 'button');
  const nameOf = (e) => {
    const ids = e.getAttribute('aria-labelledby')?.split(' ') ?? [];
    const join = (nodes) => [...nodes].filter(Boolean).map(textOf).join(' ');
    const own = isField(e) || e.tagName === 'SELECT' ? e.placeholder
      : e.tagName === 'INPUT' ? INPUT_ROLES[e.type] === 'button' && e.value : textOf(e);
    return clean(join(ids.map((id) => e.getRootNode().getElementById(id))) ||
      e.getAttribute('aria-label') || join(e.labels ?? []) || own || e.alt || e.title);
  };
  const stateOf = (e) => {
    const aria = (name) => e.getAttribute(`aria-${name}`) === 'true';
    const state = {
      checked: e.checked || aria('checked') || aria('pressed'),
      selected: aria('selected'),
      expanded: aria('expanded') || (e.tagName === 'SUMMARY' && e.parentElement.open),
      focused: e === e.getRootNode().activeElement,
      editable: isField(e) && !e.readOnly,
      invalid: aria('invalid'),
    };
    return Object.keys(state).filter((word) => state[word]);
  };
  const valueOf = (e) => e.tagName === 'SELECT' ? [...e.selectedOptions].map((o) => o.label).join(', ')
    : isField(e) ? e.value ?? e.innerText : '';
  // The text of its row, or else of the nearest ancestor that adds words to its name.
  const contextOf = (e, name) => {
    for (let p = e.parentElement?.closest('tr, li, [role=row]') ?? e.parentElement; p; p = p.parentElement)
      if (/\p{L}|\d\d/u.test(textOf(p)) && textOf(p) !== name) return textOf(p);
    return '';
  };
  const hintOf = (e) =>
    [...new Set(`${e.id} ${e.getAttribute('class') ?? ''}`.match(/\p{L}+/gu))].join(' ');

  const intersect = (r, [left, top, right, bottom]) => {
    const box = [Math.max(r.left, left), Math.max(r.top, top), Math.min(r.right, right), Math.min(r.bottom, bottom)];
    return box[2] - box[0] > 1 && box[3] - box[1] > 1 ? box : null;
  };
  // A point at which a click reaches the element; null if it is covered.
  const findPoint = (e, clip) => {
    for (const rect of e.getClientRects()) {
      const box = intersect(rect, clip);
      for (const f of box ? [0.5, 0.15, 0.85] : []) {
        const x = box[0] + f * (box[2] - box[0]), y = box[1] + f * (box[3] - box[1]);
        const hit = e.getRootNode().elementFromPoint(x, y);
        if (e.contains(hit)) return { box, point: [x, y] };
        if (hit && hit === e.getRootNode().host) return { box, point: [x, y] }; // slotted text
      }
    }
    return null;
  };
  // Styled checkboxes are often hidden behind their labels.
  const locate = (e, clip) => findPoint(e, clip) ??
    (/^(checkbox|radio)$/.test(e.type) && e.labels?.[0] ? findPoint(e.labels[0], clip) : null);
  const hasHandler = (e) => e.onclick || e.__onclick || // d3
    window.jQuery?._data?.(e, 'events')?.click?.some((handler) => !handler.selector);
  // The largest box that can move in a direction is the one that scrolls.
  const addScroller = (e, [left, top, right, bottom]) => {
    const area = (right - left) * (bottom - top);
    const room = { scroll_up: e.scrollTop, scroll_down: e.scrollHeight - e.clientHeight - e.scrollTop };
    for (const kind in room)
      if (room[kind] > 1 && area > (areas[kind] ?? 0)) [scrollers[kind], areas[kind]] = [e, area];
  };

  return async () => {
    const [width, height] = settings.size ?? [innerWidth, innerHeight];
    const screen = [0, 0, width, height], words = [];
    listed = [], scrollers = {}, areas = {}, texts = new Map();
    const visit = (e, clip, parentCursor, inControl) => {
      const style = getComputedStyle(e);
      if ((style.display === 'none' && !e.labels?.length) || isIgnored(e)) return;
      if (/fixed|absolute/.test(style.position)) clip = screen;
      const box = intersect(e.getBoundingClientRect(), clip), { cursor, overflowY } = style;
      const isBody = e === document.body, first = listed.length, standard = e.matches(CONTROLS);
      const custom = !isBody && !inControl && !e.control;
      const active = standard || (custom && (hasHandler(e) || (cursor === 'pointer' && parentCursor !== cursor)));
      if (box && /auto|scroll/.test(overflowY) && e.tagName !== 'SELECT') addScroller(e, box);
      const inner = isBody || overflowY === 'visible' ? clip : box ?? [0, 0, 0, 0];
      const isText = box && !active && !inControl && style.visibility === 'visible';
      for (const root of e.tagName === 'SELECT' ? [] : [e.shadowRoot, e])
        for (let node = root?.firstChild; node; node = node.nextSibling) {
          if (node.nodeType === Node.ELEMENT_NODE) visit(node, inner, cursor, inControl || standard);
          else if (isText && node.nodeType === Node.TEXT_NODE) words.push(node.data);
        }
      // Omit a wrapper of one control, and a container that only receives its children's events.
      const child = listed[first]?.e;
      if (child ? !active || textOf(child) === textOf(e) : !active && !(custom && listenedTypes.get(e)?.has('click'))) return;
      const place = !e.matches(':disabled, [aria-disabled=true]') && locate(e, clip);
      if (!place) return;
      listed.splice(first, 0, { e, ...place, inside: listed.slice(first).map((entry) => entry.e) });
      if (settings.enter && e.tagName === 'INPUT' && isField(e) && e.value && e.matches(':focus') &&
        ![...e.form?.elements ?? []].some((other) => other.type === 'submit'))
        listed.push({ e, ...place, inside: [], key: 'Enter' });
    };
    if (!settings.size && document.scrollingElement) addScroller(document.scrollingElement, screen);
    if (document.body) visit(document.body, screen, '', false);
    identifyListed();
    const elements = listed.map(({ e, box, key }, id) => {
      const name = nameOf(e), at = box.map((v, i) => Math.round(1e3 * v / (i % 2 ? height : width)) / 1e3);
      if (key) return [id, 'key', 'Enter', [], '', [], name, '', at];
      const options = optionsOf(e).map((o) => clean(o.label));
      return [id, roleOf(e), name, stateOf(e), clean(listedValueOf(e, valueOf(e))), options, contextOf(e, name), clean(hintOf(e)), at];
    });
    return JSON.stringify({
      elements,
      text: clean(words.join(' '), MAX_TEXT),
      scrolls: ['scroll_up', 'scroll_down'].filter((kind) => scrollers[kind]),
      targets: Array.from(targets, (e) => listed.findIndex((entry) => entry.e === e)),
      missed: missedStep,
      size: [height, width],
    });
  };
})();
