'use strict';
// Shows a live run, replays stored episodes, and lets the user control an environment.
// Text from environments is always set as text content, never as markup.
const $ = (id) => document.getElementById(id);
const make = (tag, text) => Object.assign(document.createElement(tag), { textContent: text });
let snapshot = { slots: {}, tasks: [] };
let actionSpace = null;
let manual = null; // the slot that this tab controls
let drag = null; // start point of the current drag

async function sendCommand(body) {
  const response = await fetch('wish', { method: 'POST', body: JSON.stringify(body) });
  if (!response.ok) $('state').textContent = (await response.json()).error;
  return response.ok;
}

// ------------------------------------------------------------------------- live
const stream = new EventSource('events');
stream.onopen = () => { $('state').textContent = 'live'; };
stream.onerror = () => { $('state').textContent = 'disconnected; retrying'; };
stream.onmessage = (event) => {
  snapshot = JSON.parse(event.data);
  if (snapshot.actions) buildControls(snapshot.actions);
  renderStats();
  renderPhases();
  renderTasks();
  renderSlots();
  if (manual) renderManual();
};

function renderStats() {
  const f = snapshot.figures;
  const states = Object.entries(f).filter(([name]) => name.startsWith('env_'));
  const all = states.reduce((sum, [, seconds]) => sum + seconds, 0) || 1;
  const percentages = states.map(([name, s]) => `${name.slice(4).replace('_', ' for ')} ${(100 * s / all).toFixed(0)} %`);
  const version = f.version < 0 ? '' : `; policy version ${f.version}`;
  $('stats').textContent = `environments: ${percentages.join(', ')}${version}`;
}

// Renders one copy of a template per item. Existing nodes are reused, so that a button
// is never replaced in the middle of a click.
function renderList(box, template, items, fill) {
  while (box.children.length > items.length) box.lastElementChild.remove();
  while (box.children.length < items.length) box.append($(template).content.firstElementChild.cloneNode(true));
  items.forEach((item, i) => fill(box.children[i], item));
}

function renderPhases() {
  renderList($('phases'), 'phase', snapshot.phases || [], (line, { name, done, total, now, left }) => {
    line.toggleAttribute('aria-current', now);
    line.querySelector('b').textContent = name;
    Object.assign(line.querySelector('progress'), { max: total, value: done, title: name });
    line.querySelector('span').textContent = `${done} of ${total}${left && `, ${left} left`}`;
  });
  $('note').hidden = !snapshot.note;
  $('note').textContent = snapshot.note || '';
}

function renderTasks() {
  renderList($('tasks'), 'task', snapshot.tasks, (card, { task, paused, success, expert }) => {
    const button = card.querySelector('button');
    button.textContent = paused ? `${task} (paused)` : task;
    button.setAttribute('aria-pressed', paused);
    button.title = paused ? 'resume this task' : 'pause: start no new rollouts of this task';
    button.onclick = () => sendCommand({ do: 'pause', task, paused: !paused });
    Object.assign(card.querySelector('progress'), { value: success || 0, title: `success rate of ${task}` });
    const percent = (rate) => (rate === null || rate === undefined ? '' : `${(100 * rate).toFixed(0)} %`);
    card.querySelector('span').textContent = `${percent(success) || 'no rollouts yet'}${percent(expert) && `; expert ${percent(expert)}`}`;
  });
}

// Draws a ring on a screenshot at each of an action's coordinates.
function mark(screen, points) {
  for (const old of screen.querySelectorAll('.mark')) old.remove();
  for (const [x, y] of points || []) {
    const ring = make('span', '');
    ring.className = 'mark';
    ring.style.left = `${100 * x}%`;
    ring.style.top = `${100 * y}%`;
    screen.append(ring);
  }
}

function renderSlots() {
  const live = $('live');
  for (const card of [...live.children]) if (!snapshot.slots[card.dataset.slot]) card.remove();
  for (const [name, slot] of Object.entries(snapshot.slots)) {
    let card = [...live.children].find((c) => c.dataset.slot === name);
    if (!card) {
      card = $('slot').content.firstElementChild.cloneNode(true);
      card.dataset.slot = name;
      card.querySelector('.take').onclick = () => take(name);
      live.append(card);
    }
    card.querySelector('h2').textContent = `${name}: ${slot.task || 'idle'}`;
    card.querySelector('.text').textContent = slot.text;
    card.querySelector('.action').textContent = slot.taken ? 'taken over' : slot.action;
    mark(card.querySelector('.screen'), slot.places);
    const button = card.querySelector('.take');
    button.disabled = slot.taken || Boolean(manual) || slot.trial;
    button.title = slot.trial ? 'available after behavior cloning' : '';
    const frame = `frame/${name}?${slot.seed}.${slot.t}`;
    const image = card.querySelector('img');
    if (image.dataset.frame !== frame && !$('live').hidden) {
      image.dataset.frame = frame;
      image.onload = () => image.style.setProperty('--shape', `${image.naturalWidth}/${image.naturalHeight}`);
      image.src = frame;
    }
  }
}

// ------------------------------------------------------------------ manual control
function buildControls(actions) {
  actionSpace = actions;
  $('manual-kind').replaceChildren(...Object.entries(actionSpace.kinds)
    .filter(([, names]) => names.includes('xy'))
    .map(([name]) => new Option(name.toLowerCase().replace('_', ' '), name)));
  $('words').replaceChildren(...actionSpace.words.filter((w) => w.trim().length).map((w) => new Option(w)));
  $('manual-fields').replaceChildren(...Array.from({ length: actionSpace.fields }, (_, field) => {
    const button = make('button', '');
    button.onclick = () => act('TYPE_FIELD', { field });
    return button;
  }));
  $('manual-keys').replaceChildren(...actionSpace.keys.map((name, key) => {
    const button = make('button', name.toLowerCase());
    button.onclick = () => act('KEY', { key });
    return button;
  }));
}

async function take(name) {
  if (!(await sendCommand({ do: 'take', slot: name }))) return;
  manual = { slot: name, acted: '' };
  $('manual').showModal();
  renderManual();
}

// Identifies an action request. The step alone is ambiguous after a one-step episode.
const requestId = (slot) => `${slot.rollout}.${slot.t}`;
const awaitsAction = (slot) => slot.asking && (requestId(slot) !== manual.acted || Boolean(slot.rejection));

function renderManual() {
  const slot = snapshot.slots[manual.slot];
  if (!slot) return $('manual').close();
  $('manual-task').textContent = `${manual.slot}: ${slot.task}, seed ${slot.seed}`;
  $('manual-text').textContent = slot.text;
  $('manual-state').textContent = awaitsAction(slot)
    ? slot.rejection || `your action ${slot.t + 1}` : 'waiting for the environment';
  $('manual').classList.toggle('by-element', slot.choices.length > 0);
  renderList($('manual-choices'), 'choice', slot.choices, (button, [description, action]) => {
    button.textContent = description;
    button.onclick = () => submit('text' in action ? { ...action, text: $('manual-span').value } : action);
  });
  $('manual-typing').hidden = !slot.choices.some(([, action]) => 'text' in action);
  const quoted = slot.text.split('"').filter((_, i) => i % 2);
  [...$('manual-fields').children].forEach((button, i) => {
    button.hidden = i >= quoted.length;
    button.textContent = `type "${quoted[i]}"`;
  });
  const frame = `frame/${manual.slot}?${slot.seed}.${slot.t}`;
  if ($('manual-image').dataset.frame !== frame) {
    $('manual-image').dataset.frame = frame;
    $('manual-image').src = frame;
  }
}

const act = (kind, rest) => submit({ kind: Object.keys(actionSpace.kinds).indexOf(kind), ...rest });

async function submit(action) {
  const slot = snapshot.slots[manual.slot];
  if (!awaitsAction(slot)) return;
  const { rollout, t } = slot;
  const command = { do: 'act', slot: manual.slot, rollout, t, action };
  if (await sendCommand(command)) manual.acted = requestId({ rollout, t });
  renderManual();
}

const pointerPosition = (event) => {
  const box = $('manual-image').getBoundingClientRect();
  return [(event.clientX - box.left) / box.width, (event.clientY - box.top) / box.height]
    .map((fraction) => Math.min(Math.max(fraction, 0), 1));
};
$('manual-image').onpointerdown = (event) => { drag = pointerPosition(event); };
$('manual-image').onpointerup = (event) => {
  if (!drag) return;
  act($('manual-kind').value, { xy: drag, to: pointerPosition(event) });
  drag = null;
};
$('manual-type').onclick = () => {
  const token = actionSpace.words.indexOf($('manual-word').value);
  if (token > 1) act('TYPE', { token });
  else $('manual-state').textContent = 'that word is not in the vocabulary';
};
$('manual-wait').onclick = () => act('WAIT', {});
$('manual-done').onclick = () => act('DONE', {});
$('manual-release').onclick = () => $('manual').close();
$('manual').onclose = () => {
  if (manual) sendCommand({ do: 'release', slot: manual.slot });
  manual = null;
};

// ---------------------------------------------------------------- stored episodes
let replay = null;
let playing = null;

async function listEpisodes() {
  const rows = await (await fetch('episodes')).json();
  $('episodes').replaceChildren(...rows.map((row) => {
    const line = document.createElement('tr');
    line.tabIndex = 0;
    line.dataset.episode = `${row.kind}/${row.id}`;
    const cells = [`${row.kind} ${row.id}`, row.task, row.source, row.reward.toFixed(2), row.steps, row.version];
    line.append(...cells.map((value) => make('td', value)));
    line.onclick = () => open(row);
    line.onkeydown = (event) => { if (event.key === 'Enter') open(row); };
    return line;
  }));
}

async function open(row) {
  const response = await fetch(`episode/${row.kind}/${row.id}`);
  if (!response.ok) return;
  replay = { ...(await response.json()), path: `episode/${row.kind}/${row.id}` };
  $('replay').hidden = false;
  $('replay-text').textContent = `${replay.task}, seed ${replay.seed}: ${replay.text} (${replay.source}, reward ${replay.reward.toFixed(2)})`;
  $('replay-actions').replaceChildren(...replay.actions.map((action) => make('li', action)));
  $('replay-at').max = replay.actions.length;
  step(0);
}

function step(t) {
  $('replay-at').value = t;
  $('replay-image').src = `${replay.path}/${t}`;
  mark($('replay-image').parentElement, replay.places[t]);
  [...$('replay-actions').children].forEach((line, i) => { line.className = i === t ? 'now' : ''; });
}

function stop() {
  clearInterval(playing);
  playing = null;
  $('replay-play').textContent = 'Play';
}

$('replay-at').oninput = () => step(Number($('replay-at').value));
$('replay-play').onclick = () => {
  if (playing) return stop();
  $('replay-play').textContent = 'Stop';
  if (Number($('replay-at').value) >= replay.actions.length) step(0);
  playing = setInterval(() => {
    const t = Number($('replay-at').value) + 1;
    step(t);
    if (t >= replay.actions.length) stop();
  }, 600);
};

for (const name of ['live', 'stored']) $(`show-${name}`).onclick = () => {
  for (const other of ['live', 'stored']) {
    $(other).hidden = other !== name;
    $(`show-${other}`).setAttribute('aria-pressed', other === name);
  }
  if (name === 'stored') listEpisodes();
};

// A web application's window is illegible at the size that suits MiniWoB++.
document.addEventListener('load', ({ target }) => {
  if (target.naturalWidth > 512) document.body.classList.add('large-screens');
}, true);
