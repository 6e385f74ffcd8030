// Roles, names and states. Roles and names follow Chromium's accessibility tree, which
// is several times slower to fetch; see https://www.w3.org/TR/accname-1.2/.

const toSet = (words) => new Set(words.split(' '));
const CONTENT_ROLES = toSet('button link checkbox radio switch tab option menuitem ' +
  'menuitemcheckbox menuitemradio treeitem');
const VALUE_ROLES = toSet('combobox textbox searchbox spinbutton slider');
// The content of these does not name an ancestor, as a submenu does not name its item.
const OPAQUE_ROLES = toSet('alert alertdialog application article banner combobox ' +
  'complementary contentinfo dialog document feed figure form grid group img listbox log ' +
  'main menu menubar navigation note progressbar radiogroup search separator status table ' +
  'tablist tabpanel timer toolbar tree treegrid');
const OPAQUE_TAGS = toSet('article aside blockquote dialog fieldset figure form main nav');
const INPUT_ROLES = {
  checkbox: 'checkbox', radio: 'radio', range: 'slider', submit: 'button', button: 'button',
  reset: 'button', image: 'button', file: 'button', color: 'button',
};
const FIELD_ROLES = { search: 'searchbox', number: 'spinbutton' };
const DEFAULT_LABELS = { submit: 'Submit', reset: 'Reset', image: 'Submit', file: 'Choose File' };

const explicitRole = (e) => {
  const role = e.getAttribute('role')?.trim().split(' ')[0] ?? '';
  return /^(none|presentation|generic)$/.test(role) ? '' : role;
};
const isEditor = (e) => e.isContentEditable && (e === document.body || !e.parentElement?.isContentEditable);
const isField = (e) =>
  e.localName === 'textarea' || (e.localName === 'input' ? !INPUT_ROLES[e.type] : Boolean(isEditor(e)));
const isNativeControl = (e) => /^(button|input|select|textarea|summary)$/.test(e.localName) ||
  (e.localName === 'a' && e.hasAttribute('href'));
const isControl = memoize((e) => {
  const role = explicitRole(e);
  return isNativeControl(e) || CONTENT_ROLES.has(role) || VALUE_ROLES.has(role) ||
    ((e.hasAttribute('contenteditable') || e === document.body) && isField(e));
});
// What has no ARIA role is a textbox if it takes text, and otherwise a button.
const roleOf = (e) => {
  if (explicitRole(e)) return explicitRole(e);
  if (e.localName === 'select') return e.size > 1 || (e.multiple && e.size !== 1) ? 'listbox' : 'combobox';
  if (isField(e)) return e.list ? 'combobox' : FIELD_ROLES[e.type] ?? 'textbox';
  return e.localName === 'a' ? 'link' : INPUT_ROLES[e.type] ?? 'button';
};

const isSlider = (e) => hasAllKeys() && roleOf(e) === 'slider' && !isField(e) && e.ariaReadOnly !== 'true';

const isUnnamable = (e) => e.getAttribute('aria-hidden') === 'true' ||
  styleOf(e).display === 'none' || styleOf(e).visibility !== 'visible' || isIgnored(e);
const readPseudo = (e, pseudo) => {
  const style = getComputedStyle(e, pseudo);
  const { content } = style;
  if (!content.includes('"') || content.startsWith('url') || style.display === 'none') return '';
  const strings = content.split('" / ').at(-1).match(/"(\\.|[^"\\])*"/g) ?? [];
  const text = strings.map((string) => string.slice(1, -1).replace(/\\a ?/g, ' ').replace(/\\(.)/g, '$1')).join('');
  return text && style.display !== 'inline' ? ` ${text} ` : text;
};
// `walk` has the elements already used, and whether hidden ones and references count.
const nameFromContent = (e, walk) => {
  let name = '';
  for (const node of childrenOf(e)) {
    if (name.length > 4 * MAX_NAME) break;
    if (isText(node)) name += node.data.replace(/\s+/g, ' ');
    else if (!isElement(node) || /^(style|script|title|desc)$/.test(node.localName)) continue;
    else if (node.localName === 'br') name += ' ';
    else if (!walk.used.has(node) && (walk.hidden || !isUnnamable(node))) {
      const label = readLabel(node, walk, true);
      const isOpaque = !walk.referenced && (OPAQUE_ROLES.has(explicitRole(node)) || OPAQUE_TAGS.has(node.localName));
      const content = label || isOpaque ? '' : nameFromContent(node, walk);
      const isInline = /^(inline|contents)$/.test(styleOf(node).display);
      const title = !content.trim() && (explicitRole(node) || isControl(node) || node.localName === 'img') && node.title;
      name += isInline && !label && !title ? content : ` ${label || title || content} `;
    }
  }
  return readPseudo(e, '::before') + name + readPseudo(e, '::after');
};
const nameFromOthers = (others, walk, referenced) => others.map((other) => {
  const hidden = referenced && isUnnamable(other);
  if (!hidden && isUnnamable(other)) return '';
  const inner = { used: walk.used, hidden, referenced };
  return readLabel(other, inner, !walk.used.has(other)) || nameFromContent(other, inner) || other.title;
}).join(' ').trim();
// Returns the name that attributes and labels give; `embedded` in another's name, a
// field contributes its value.
const readLabel = (e, walk, embedded) => {
  const ids = walk.referenced ? null : e.getAttribute('aria-labelledby')?.split(/\s+/);
  const references = ids?.map((id) => e.getRootNode().getElementById(id)).filter(Boolean) ?? [];
  const value = embedded && (isField(e) || e.localName === 'select') && listedValueOf(e);
  walk.used.add(e);
  const label = nameFromOthers(references, walk, true) || value || e.getAttribute('aria-label')?.trim();
  if (label) return label;
  if (e.localName === 'svg') return e.querySelector(':scope > title')?.textContent ?? '';
  if (e.localName === 'img') return e.alt;
  const labels = [...e.labels ?? []].filter((other) => !walk.used.has(other));
  const native = nameFromOthers(labels, walk, false);
  if (native || e.localName !== 'input' || INPUT_ROLES[e.type] !== 'button') return native;
  return e.alt || (/file|color/.test(e.type) ? '' : e.value) || DEFAULT_LABELS[e.type] || '';
};
const computeName = (e) => {
  const walk = { used: new Set(), hidden: false, referenced: false };
  const hasContent = isControl(e) && CONTENT_ROLES.has(roleOf(e)) && e.localName !== 'input';
  return readLabel(e, walk, false) || (hasContent && nameFromContent(e, walk).trim()) ||
    e.getAttribute('title') || e.getAttribute('placeholder') || e.getAttribute('aria-placeholder') || '';
};
// Icon fonts draw with private-use characters, which mean nothing as text.
const dropGlyphs = (text) => clean(text.replace(/\p{Co}/gu, ''));
const MAX_EDITOR_DEPTH = 5;
// An editor or a library's select hides the field that it replaces, which keeps the label.
const isReplaced = (field) => styleOf(field).display === 'none' || (settings.version >= 4 && field.ariaHidden === 'true');
const nameFromReplaced = (e) => {
  for (let p = e, depth = 0; p && depth < MAX_EDITOR_DEPTH; p = p.parentElement, depth++) {
    const field = p.previousElementSibling;
    if (field?.labels?.length && isReplaced(field)) return textOf(field.labels[0]);
  }
  return '';
};
const nameOf = memoize((e) => {
  const takesValue = isField(e) || e.localName === 'select';
  const isLabelled = e.hasAttribute('aria-label') || e.hasAttribute('aria-labelledby');
  const isCustomSelect = settings.version >= 4 && !takesValue && roleOf(e) === 'combobox';
  return (isControl(e) || isLabelled ? dropGlyphs(computeName(e)) : '') ||
    dropGlyphs([...e.labels ?? []].map(textOf).join(' ')) ||
    (isCustomSelect ? nameFromReplaced(e) : '') ||
    (takesValue ? clean(e.dataset.placeholder) || nameFromReplaced(e) : dropGlyphs(textOf(e))) || clean(e.alt || e.getAttribute('title')) ||
    (isControl(e) || isFrame(e) ? '' : dropGlyphs(nameFromContent(e, { used: new Set() })));
});

const optionsOf = (e) => (e.localName === 'select'
  ? [...e.options].filter((option) => !option.matches(':disabled') && !option.hidden) : []);
const valueOf = (e) => {
  if (e.localName === 'select') return [...e.selectedOptions].map((option) => option.label).join(', ');
  if (isField(e) || e.type === 'range') return e.value ?? e.innerText;
  return e.getAttribute('aria-valuetext') ?? e.getAttribute('aria-valuenow') ?? '';
};
const PASSWORD_MASK = '********';
const passwordFields = new WeakSet(); // a button may later turn one into a text field
const typedTexts = new Set();
// Listings are stored, so they mask a password. One that the agent has typed
// is a part of its instruction, and shows it that the field is done.
const listedValueOf = (e, value = valueOf(e)) => {
  if (e.type === 'password' || /password/i.test(e.getAttribute('autocomplete') ?? '')) passwordFields.add(e);
  const isSecret = passwordFields.has(e) && value && !typedTexts.has(value);
  return isSecret ? PASSWORD_MASK : value;
};
const stateOf = (e) => {
  const aria = (name) => e.getAttribute(`aria-${name}`) === 'true';
  const state = {
    checked: e.checked || aria('checked') || aria('pressed'),
    selected: aria('selected'),
    expanded: aria('expanded') || (e.localName === 'summary' && e.parentElement.open),
    focused: e === e.getRootNode().activeElement,
    editable: (isField(e) || e.type === 'range' || isSlider(e)) && !e.readOnly,
    invalid: aria('invalid'),
  };
  return Object.keys(state).filter((word) => state[word]);
};

const MAX_ICON_PARTS = 6;
const ICON_ATTRIBUTES = ['data-icon', 'data-testid', 'data-test', 'data-action', 'icon', 'name', 'title',
  'aria-label', 'data-tooltip', 'data-original-title', 'data-bs-original-title', 'data-bs-title'];
// An address may hold a password, a token or a session's cookie. Only its path is read,
// and a parameter that names an action.
const dropCredentials = (url) => url?.replace(/\/\/[^/]*@/, '//')
  .replace(/[?&;#][^?&;#=]*=[^&;#]*/g, (parameter) => (/^.(action|do|op|cmd|mode)=/.test(parameter) ? parameter : ''));
const describeIcon = (e) => {
  const parts = [e];
  for (let i = 0; i < parts.length && parts.length < MAX_ICON_PARTS; i++)
    parts.push(...childrenOf(parts[i]).filter(isElement));
  const host = e.getRootNode().host;
  const words = [...parts.slice(0, MAX_ICON_PARTS), ...(host ? [host] : [])].flatMap((part) => {
    const file = dropCredentials(part.getAttribute('src') ?? part.getAttribute('href') ?? part.getAttribute('xlink:href'));
    return [
      ...ICON_ATTRIBUTES.map((name) => part.getAttribute(name)),
      file?.startsWith('data:') ? '' : file?.match(/([^/#]+?)(\.\w+)?\/?$/)?.[1],
      part === e ? '' : part.getAttribute('class'),
    ];
  });
  return words.join(' ').replace(/(\p{Ll})(\p{Lu})/gu, '$1 $2').toLowerCase();
};
const hintOf = (e, name) => {
  const toWords = (text) => clean([...new Set(text.match(/\p{L}+/gu))].join(' '));
  const icon = /[\p{L}\d]/u.test(name) || isField(e) ? '' : toWords(describeIcon(e)).slice(0, 0.7 * MAX_NAME);
  return toWords(`${icon} ${e.getAttribute('id') ?? ''} ${e.getAttribute('class') ?? ''}`);
};
