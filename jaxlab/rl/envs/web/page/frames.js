// Calls this script's copies in frames: directly, or through a port across origins.

const GREETING = 'jaxlab-frame';
const MAX_FRAME_CALL_MS = 8000;
const framePorts = new WeakMap(); // by the frame's window
const isFrame = (e) => e.localName === 'iframe' || e.localName === 'frame';

addListener.call(window, 'message', (event) => {
  if (event.data !== GREETING) return;
  event.stopImmediatePropagation();
  if (!event.source) return;
  const [port] = event.ports;
  framePorts.set(event.source, port);
  port.onmessage = () => framePorts.get(event.source) === port && framePorts.delete(event.source);
}, true);
if (window.parent !== window && !window.frameElement) {
  const { port1, port2 } = new MessageChannel();
  port1.onmessage = async ({ data: [method, argument], ports: [reply] }) =>
    postToPort.call(reply, await window.jaxlabPage[method](argument).catch(() => null));
  addListener.call(window, 'pagehide', () => postToPort.call(port1, 'gone'));
  window.parent.postMessage(GREETING, '*', [port2]);
}

// Returns the result of a function in a frame; null if the frame has no page or loses it.
const callFrame = async (frame, method, argument) => {
  const content = frame.contentDocument;
  const port = framePorts.get(frame.contentWindow);
  const isAlive = () => frame.isConnected &&
    (content ? frame.contentDocument === content : framePorts.get(frame.contentWindow) === port);
  if (content ? !frame.contentWindow.jaxlabPage : !port) return null;
  const result = content ? frame.contentWindow.jaxlabPage[method](argument) : new Promise((resolve) => {
    const { port1, port2 } = new MessageChannel();
    port1.onmessage = ({ data }) => resolve(data);
    postToPort.call(port, [method, argument], [port2]);
  });
  const deadline = now() + MAX_FRAME_CALL_MS;
  const pending = Symbol('pending');
  while (isAlive() && now() < deadline) {
    const value = await Promise.race([result.catch(() => null), sleep(MAX_FRAME_MS).then(() => pending)]);
    if (value !== pending) return value;
  }
  return null;
};

// Returns the position of a frame's window in this one.
const originOf = (frame) => {
  const [left, top] = toBox(frame.getBoundingClientRect());
  const { paddingLeft, paddingTop } = getComputedStyle(frame);
  return [left + frame.clientLeft + parseFloat(paddingLeft), top + frame.clientTop + parseFloat(paddingTop)];
};
const shift = (coordinates, origin, sign = 1) => coordinates?.map((value, i) => value + sign * origin[i % 2]) ?? null;
const listFrames = () => [document, ...shadowRoots].flatMap((root) => Array.from(root.querySelectorAll('iframe, frame')));

// Resolves once this document and its frames are quiet.
const settle = async () => {
  await settleDocument();
  const frames = listFrames().filter((frame) => frame.checkVisibility());
  if (!frames.length) return;
  await Promise.all(frames.map((frame) => callFrame(frame, 'settle')));
  await settleDocument(); // a frame may have sent this document a message
};
