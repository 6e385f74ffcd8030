// Decides which keys a page offers, and which keys type a text or move a slider.
//
// The generators yield inputs for ../inputs.py, and resume once those have been sent.

const SET_BY_VALUE = /^(date|time|datetime-local|month|week|range)$/;
const POPUPS = `${DIALOGS}, [role=menu], [role=listbox], [popover]`;
const KEYS = ['keydown', 'keypress', 'keyup'];
const TYPING_EVENTS = [...KEYS, 'beforeinput', 'input'];
const MAX_SLIDER_PRESSES = 1000;

const reactsTo = (node, types) => Boolean(node) && (handles(node, types) || listensTo(node, types));
// Returns the keys that are offered for the element with the focus.
const listKeys = (e) => {
  if (!settings.enter || e.readOnly) return [];
  if (!isField(e)) return isSlider(e) ? ['ArrowLeft', 'ArrowRight'] : [];
  // In a text of several lines, Enter matters only if the page reacts to it.
  const takesEnter = e.localName === 'input' || [e, parentOf(e), e.form].some((node) => reactsTo(node, KEYS));
  if (!hasAllKeys()) return takesEnter && valueOf(e).trim() ? ['Enter'] : [];
  const keys = takesEnter ? ['Enter'] : [];
  keys.push('Tab', 'Escape');
  if (/combobox|spinbutton/.test(roleOf(e)) || e.ariaAutoComplete) keys.push('ArrowUp', 'ArrowDown');
  return keys;
};
// Returns a map from some of the listed elements to the keys that are listed after them.
const assignKeys = (elements) => {
  const focused = findFocused();
  const keys = elements.includes(focused) ? listKeys(focused) : [];
  const assigned = new Map([[focused, keys]]);
  if (!hasAllKeys() || keys.includes('Escape') || !receivesKeys()) return assigned;
  // Escape closes a popup wherever the focus is.
  const last = elements.findLast((e) => !isFrame(e) && closest(e, POPUPS));
  if (last) assigned.set(last, [...assigned.get(last) ?? [], 'Escape']);
  return assigned;
};
// Returns whether keys go to this document, and not to a frame in it or around it.
const receivesKeys = () => {
  const focused = findFocused();
  return Boolean(focused) && !isFrame(focused) && (window === window.top || document.hasFocus());
};

async function* pressKey(entry, action) {
  if (!receivesKeys() || ![entry.e, entry.focused].includes(findFocused())) return miss(action);
  guardKey(entry, action);
  yield { keys: [entry.key], isLast: true };
}

// Returns the first number in a text such as "$1,200" or "40 %"; NaN if it has none.
const parseNumber = (text) => Number(text.replace(/,(?=\d{3})/g, '').replace(',', '.').match(/-?\d*\.?\d+/)?.[0]);

// Presses arrow keys until an ARIA slider is as near to the goal as its steps allow.
async function* moveSlider(e, goal) {
  const read = () => Number(e.ariaValueNow);
  const target = Math.min(Math.max(goal, e.ariaValueMin ?? -Infinity), e.ariaValueMax ?? Infinity);
  const arrows = e.ariaOrientation === 'vertical' ? ['ArrowUp', 'ArrowDown'] : ['ArrowRight', 'ArrowLeft'];
  if (target < read()) arrows.reverse();
  let presses = 0;
  // The second arrow undoes a step too far, and moves a slider that runs the other way.
  for (const arrow of arrows) {
    while (read() !== target && presses++ < MAX_SLIDER_PRESSES && canSendKeys()) {
      const before = read();
      yield { keys: [arrow] };
      await settleKey();
      if (read() === before) await settleDocument();
      const gain = Math.abs(target - before) - Math.abs(target - read());
      if (!(gain > 0)) break;
      if (Math.abs(target - read()) <= Math.abs(read() - before) / 2) return;
    }
  }
}

const setValue = (e, value) => {
  // React ignores a value that is set through the element's own property.
  Object.getOwnPropertyDescriptor(HTMLInputElement.prototype, 'value').set.call(e, value);
  notify(e);
};
// Returns whether any script of the page could reply to a key in a field.
const hasTypingListener = (e) => {
  const listens = (node) => TYPING_EVENTS.some((type) => node[`on${type}`] || listenedTypes.get(node)?.has(type));
  return [window, document, e.getRootNode()].some(listens) || Boolean(findAncestor(e, listens));
};
async function* selectText(e) {
  // A part of a date replaces its own text, and the shortcut would select the other parts.
  if (e.isContentEditable && roleOf(e) === 'spinbutton') return;
  // An editor keeps a selection of its own, which only the shortcut changes.
  if (e.isContentEditable || (e.localName === 'textarea' && widgetOf(e))) yield { selectAll: true };
  else e.select();
}
// Returns the letters and digits of a text, which a page keeps when it reformats it.
const stripFormatting = (text) => text.toLowerCase().replace(/[^\p{L}\p{N}]/gu, '');
// Inserts a text at once over the selection, and returns whether the field then holds it.
async function* insertText(text) {
  const field = findFocused();
  const before = valueOf(field);
  const includesText = (shown) => stripFormatting(shown).includes(stripFormatting(text));
  const holdsText = () => {
    // An editor may empty its hidden textarea, and draw the text among line numbers.
    const drawn = widgetOf(field)?.innerText;
    if (drawn && includesText(drawn)) return true;
    const value = valueOf(field);
    // A rejected insertion leaves the earlier text, which may include the new one.
    return value === before ? value.trim() === text : includesText(value);
  };
  yield { text };
  await settleKey();
  if (!holdsText()) await settleDocument(); // the page may render it late
  return holdsText();
}
// Replaces the value of a field or a slider by the action's text, which is empty for `clear`.
async function* enterText(entry, action) {
  const { e } = entry;
  const { text } = action;
  const takesNumber = isSlider(e);
  if (takesNumber && Number.isNaN(parseNumber(text))) return miss(action);
  if (!takeFocus(entry)) return miss(action);
  if (SET_BY_VALUE.test(e.type)) return setValue(e, takesNumber ? parseNumber(text) : toNativeValue(e.type, text));
  guardTyping(entry, action);
  if (takesNumber) return yield* moveSlider(e, parseNumber(text));
  await settleKey(); // a mask places its caret shortly after it gets the focus
  if (!canSendKeys()) return miss(action);
  yield* selectText(e);
  // Keys set off an editor's shortcuts, and typing again would not undo a list that one has
  // made. An input or a part of a date needs its keys, for its mask or to pass the focus on.
  const takesFreeText = e.localName !== 'input' && roleOf(e) !== 'spinbutton';
  if (text && takesFreeText) {
    if (yield* insertText(text)) return;
    // The field has rejected or garbled the insertion, so it needs keys too.
    if (!canSendKeys() || !takeFocus(entry)) return;
    yield* selectText(e);
  }
  const keys = text ? [...toFieldText(e, text)] : ['Delete'];
  // A page's reply to one key, such as a moved caret or focus, must come before the next key.
  while (keys.length > 1 && settings.patient && hasTypingListener(e)) {
    yield { keys: [keys.shift()] };
    await settleKey();
    if (!canSendKeys()) return;
  }
  yield { keys, isLast: true };
}
