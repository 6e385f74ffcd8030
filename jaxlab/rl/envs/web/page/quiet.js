// Waits until the page has finished what an action started. ../network.py awaits requests.
//
// A job is a pending timer, animation frame, transaction or reply. Jobs with the same
// callback and delay form a loop. One that was running before the action, or that keeps
// repeating, is the page's own animation or poll. It is not awaited, so it delays at most
// one step. Transitions are skipped.

const MAX_WAIT_MS = 3000;
const MAX_LOOP_MS = 500;
const MAX_BUSY_TIMER_MS = 2500; // awaited only while the page shows that it is busy
const MAX_INTERVAL_MS = 100;
const MAX_ANIMATION_MS = 1000; // a longer one is content, such as a countdown
const MAX_REPLY_MS = 150;
const MAX_KEY_MS = 30; // a fast typist's pause between two keys
const MAX_IDLE_ROUNDS = 40;
const MAX_IDLE_FRAMES = 3;
const MAX_FRAME_MS = 50; // a hidden document gets no animation frames

const native = Object.fromEntries(
  ['setTimeout', 'setInterval', 'clearTimeout', 'requestAnimationFrame', 'cancelAnimationFrame']
    .map((name) => [name, window[name].bind(window)]));
const now = performance.now.bind(performance);
const sleep = (ms) => new Promise((resolve) => native.setTimeout(resolve, ms));

const jobs = new Map(); // by id: { loop, round, delay }
let loops = new Map(); // by key: { key, start, source, rounds, background }
const restless = new Set(); // callbacks that outlasted a wait, with ever new delays
let oldAnimations = new WeakSet();
let changes = 0;
let needsFrame = false;
let hasLayoutObservers = false;
let wake = () => {};

const startJob = (id, source, delay = 0) => {
  const key = `${delay} ${source}`;
  if (!loops.has(key)) loops.set(key, { key, start: now(), source, rounds: 0, background: restless.has(source) });
  const loop = loops.get(key);
  jobs.set(id, { loop, round: loop.rounds, delay });
};
const endJob = (id) => {
  if (jobs.delete(id)) wake();
};
const isEndless = (loop, delay) =>
  loop.background || (now() - loop.start > MAX_LOOP_MS && (loop.rounds >= 2 || delay < 0));
// Returns a callback that also records the end of a job's round.
const trackCallback = (callback, getId, repeats) => function (...args) {
  const job = jobs.get(getId());
  if (job) {
    job.loop.rounds = Math.max(job.loop.rounds, ++job.round);
    if (!isEndless(job.loop, job.delay)) changes++;
    if (!repeats) endJob(getId());
  }
  return callback.apply(this, args);
};
const sourceOf = (callback) => Function.prototype.toString.call(callback).slice(0, 200);
const trackTimers = (name, limit, repeats) => {
  window[name] = (callback, delay, ...rest) => {
    const ms = Math.max(Number(delay) || 0, 0);
    if (typeof callback !== 'function' || ms > limit) return native[name](callback, delay, ...rest);
    const id = native[name](trackCallback(callback, () => id, repeats), delay, ...rest);
    startJob(id, sourceOf(callback), ms);
    return id;
  };
};
trackTimers('setTimeout', MAX_BUSY_TIMER_MS, false);
trackTimers('setInterval', MAX_INTERVAL_MS, true);
window.clearTimeout = window.clearInterval = (id) => {
  native.clearTimeout(id);
  endJob(Number(id));
};
// Frames have negative ids and delays, to keep them apart from timers.
window.requestAnimationFrame = (callback) => {
  const id = native.requestAnimationFrame(trackCallback(callback, () => -id, false));
  startJob(-id, sourceOf(callback), -1);
  return id;
};
window.cancelAnimationFrame = (id) => {
  native.cancelAnimationFrame(id);
  endJob(-id);
};

const afterCall = (Class, method, effect) => {
  const original = Class.prototype[method];
  Class.prototype[method] = function (...args) {
    const result = original.apply(this, args);
    effect(this, result);
    return result;
  };
};
const awaitEvents = (target, types, key, limit) => {
  const id = Symbol(key);
  const end = () => {
    types.forEach((type) => target.removeEventListener(type, end));
    if (jobs.has(id)) changes++;
    endJob(id);
  };
  startJob(id, key);
  types.forEach((type) => addListener.call(target, type, end));
  native.setTimeout(end, limit);
};
const postToPort = MessagePort.prototype.postMessage;
afterCall(MessagePort, 'postMessage', () => changes++); // React renders in such tasks
afterCall(IDBFactory, 'open', (_, request) => awaitEvents(request, ['success', 'error'], 'open', MAX_WAIT_MS));
afterCall(IDBDatabase, 'transaction', (_, work) => awaitEvents(work, ['complete', 'abort'], 'store', MAX_WAIT_MS));
afterCall(WebSocket, 'send', (socket) => awaitEvents(socket, ['message'], 'socket', MAX_REPLY_MS));
afterCall(Worker, 'postMessage', (worker) => awaitEvents(worker, ['message'], 'worker', MAX_REPLY_MS));
for (const Observer of [ResizeObserver, IntersectionObserver])
  afterCall(Observer, 'observe', () => { hasLayoutObservers = needsFrame = true; });

const mutations = new MutationObserver(() => {
  changes++;
  needsFrame ||= hasLayoutObservers;
});
const taskChannel = new MessageChannel();
const taskWaiters = [];
taskChannel.port1.onmessage = () => taskWaiters.shift()();
const nextTask = () => new Promise((resolve) => {
  taskWaiters.push(resolve);
  postToPort.call(taskChannel.port2, null);
});
const nextFrame = () => new Promise((resolve) => {
  native.requestAnimationFrame(resolve);
  native.setTimeout(resolve, MAX_FRAME_MS);
}).then(nextTask);

const listAnimations = () => [document, ...shadowRoots].flatMap((root) => root.getAnimations());
const endOf = (animation) => animation.effect.getComputedTiming().endTime;
// Jumps to the end of transitions; their events then come with the next frame.
const skipAnimations = (animations) => {
  for (const animation of animations) {
    if (animation.playState !== 'running' || !animation.playbackRate || !(endOf(animation) <= MAX_ANIMATION_MS)) continue;
    animation.finish();
    needsFrame = true;
  }
};
const hasJobs = (animations) => {
  const isSpinner = (animation) => endOf(animation) === Infinity && !oldAnimations.has(animation);
  const isBusy = () => animations.some(isSpinner) || document.querySelector('[aria-busy=true]');
  return [...jobs.values()].some(({ loop, delay }) =>
    !isEndless(loop, delay) && (delay <= settings.maxTimerMs || (settings.patient && isBusy())));
};

// Call this before an action: whatever is running now is not its effect.
const beginAction = () => {
  if (window.jQuery?.fx) window.jQuery.fx.off = true;
  loops = new Map();
  for (const { loop, delay } of jobs.values()) {
    // A long timer that has never fired, such as a toast's, is no loop.
    loop.background = true;
    if (loop.rounds || delay < 0) loops.set(loop.key, loop);
  }
  if (settings.patient) oldAnimations = new WeakSet(listAnimations());
};
// Waits for the short timers and animation frames with which a page replies to a key.
const settleKey = async () => {
  if (!settings.patient) return;
  const pending = [...jobs].filter(([, { loop, delay }]) => !loop.background && delay <= MAX_KEY_MS);
  if (pending.some(([, { delay }]) => delay < 0)) await nextFrame();
  const delays = pending.filter(([id]) => jobs.has(id)).map(([, { delay }]) => delay);
  if (delays.length) await sleep(Math.max(...delays));
};
const settleDocument = async () => {
  const deadline = now() + MAX_WAIT_MS;
  // Changes that no awaited job explains may come from an endless loop, so they are counted.
  let idleFrames = 0;
  let idleRounds = 0;
  let calmRounds = 0;
  if (settings.patient) mutations.observe(document, { subtree: true, childList: true, attributes: true, characterData: true });
  while (now() < deadline) {
    const before = changes;
    const animations = listAnimations();
    skipAnimations(animations);
    if (hasJobs(animations)) {
      await new Promise((resolve) => {
        wake = resolve;
        native.setTimeout(resolve, MAX_FRAME_MS);
      });
      await nextTask();
      calmRounds = 0;
    } else if (!settings.patient || calmRounds >= 2 || idleRounds >= MAX_IDLE_ROUNDS) {
      break;
    } else if (needsFrame && idleFrames < MAX_IDLE_FRAMES) {
      needsFrame = false;
      idleFrames++;
      await nextFrame();
    } else {
      await nextTask();
      idleRounds++;
      calmRounds = changes === before ? calmRounds + 1 : 0;
    }
  }
  mutations.disconnect();
  if (now() < deadline) return;
  const sources = [...loops.values()].map((loop) => loop.source);
  for (const { loop } of jobs.values())
    if (sources.filter((source) => source === loop.source).length > 5) restless.add(loop.source);
};
