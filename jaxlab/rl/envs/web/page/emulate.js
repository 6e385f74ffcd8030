// Performs a click or typing with synthetic events, for MiniWoB++.
//
// Its pages accept them, and real events would double the CPU time of its short steps:
// they take two more round trips, through the browser's input pipeline.

const fire = (e, Type, type, rest) =>
  e.dispatchEvent(new Type(type, { bubbles: true, cancelable: true, composed: true, view: window, ...rest }));
const emulateClick = (e, [x, y]) => {
  const hit = hitTest(x, y);
  const at = { clientX: x, clientY: y, detail: 1, pointerType: 'mouse', isPrimary: true };
  fire(hit, MouseEvent, 'mouseover', at);
  fire(hit, PointerEvent, 'pointerdown', at);
  if (fire(hit, MouseEvent, 'mousedown', at) && !e.matches(':focus')) {
    document.activeElement?.blur();
    e.focus({ preventScroll: true });
  }
  fire(hit, PointerEvent, 'pointerup', at);
  for (const type of ['mouseup', 'click', 'mouseout']) fire(hit, MouseEvent, type, at);
};
const emulateTyping = (e, text) => {
  const key = { key: text.at(-1) };
  if (fire(e, KeyboardEvent, 'keydown', key) && fire(e, KeyboardEvent, 'keypress', key))
    document.execCommand('insertText', false, text); // fires the browser's own input events
  fire(e, KeyboardEvent, 'keyup', key);
};
const emulate = async (action) => {
  let input = await prepare(action);
  if (input?.selectAll) input = await proceed();
  if (input?.point) emulateClick(targets[action.step], input.point);
  else if (input) emulateTyping(targets[action.step], input.text ?? input.keys.join(''));
  await settle();
};
