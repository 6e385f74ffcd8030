'use strict';
// Shows a live run, and replays stored episodes. Take over opens the page in control/.
const STATUS_TEXTS = {
  saving: 'ending: the run is saving',
  stopped: 'stopped; run the same command to resume',
  failed: 'failed; the terminal has the error',
  disconnected: 'disconnected: the run may have ended; retrying',
};
let snapshot = null;
const isLive = () => snapshot.status === 'live';

// Returns the JSON of a response; null after showing an error. A `command` is posted.
async function request(path, command) {
  const options = command && { method: 'POST', body: JSON.stringify(command) };
  const reply = await fetch(path, options).then((response) => response.json())
    .catch(() => ({ error: 'There is no connection to the run.' }));
  $('error').textContent = reply.error ?? '';
  return reply.error ? null : reply;
}

// ------------------------------------------------------------------------- live
const stream = new EventSource('events');
stream.onerror = () => snapshot && render({ ...snapshot, status: 'disconnected' });
stream.onmessage = (event) => {
  render(JSON.parse(event.data));
  if (['finished', 'stopped', 'failed'].includes(snapshot.status)) stream.close();
};

function render(latest) {
  snapshot = latest;
  $('state').textContent = STATUS_TEXTS[snapshot.status] ?? snapshot.status;
  document.body.classList.toggle('not-live', !isLive());
  renderStats();
  renderPhases();
  renderTasks();
  renderSlots();
}

const formatRate = (rate) => (rate === null ? '' : `${(100 * rate).toFixed(0)} %`);

function renderStats() {
  const states = Object.entries(snapshot.slot_seconds);
  const all = states.reduce((sum, [, seconds]) => sum + seconds, 0) || 1;
  const percentages = states.map(([name, seconds]) => `${name.replace('_', ' for ')} ${formatRate(seconds / all)}`);
  const version = snapshot.version < 0 ? '' : `; policy version ${snapshot.version}`;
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
  const isPaused = snapshot.tasks.every((task) => task.paused);
  renderList($('phases'), 'phase', snapshot.phases, (line, { name, done, total, now, left }) => {
    line.toggleAttribute('aria-current', now);
    line.querySelector('b').textContent = name;
    Object.assign(line.querySelector('progress'), { max: total, value: done, title: name });
    const estimate = left && isLive() && !isPaused ? `, ${left} left` : '';
    line.querySelector('span').textContent = `${done} of ${total}${estimate}`;
  });
  const note = isPaused ? 'Every task is paused, so the run waits until you resume one.' : snapshot.note;
  $('note').hidden = !note || !isLive();
  $('note').textContent = note;
}

function renderTasks() {
  renderList($('tasks'), 'task', snapshot.tasks, (card, { task, paused, success, expert }) => {
    card.classList.toggle('paused', paused);
    card.querySelector('b').textContent = paused ? `${task} (paused)` : task;
    Object.assign(card.querySelector('button'), {
      textContent: paused ? 'Resume' : 'Pause',
      ariaLabel: `${paused ? 'Resume' : 'Pause'} ${task}`,
      title: 'A paused task starts no new rollouts',
      disabled: !isLive(),
      onclick: () => request('pause', { task, paused: !paused }),
    });
    Object.assign(card.querySelector('progress'), { value: success ?? 0, title: `success rate of ${task}` });
    const expertRate = expert === null ? '' : `; expert ${formatRate(expert)}`;
    card.querySelector('span').textContent = `${formatRate(success) || 'no rollouts yet'}${expertRate}`;
  });
}

function renderSlots() {
  renderList($('live'), 'slot', Object.entries(snapshot.slots), (card, [name, slot]) => {
    card.querySelector('h2').textContent = `${name}: ${slot.task}`;
    card.querySelector('.text').textContent = slot.text;
    card.querySelector('.action').textContent = slot.taken ? 'taken over' : slot.description;
    markPoints(card.querySelector('.screen'), slot.points);
    Object.assign(card.querySelector('.take'), {
      textContent: slot.taken ? 'Continue' : 'Take over',
      title: snapshot.version < 0 ? 'available once reinforcement learning begins' : '',
      disabled: !isLive() || snapshot.version < 0,
      onclick: () => takeOver(name),
    });
    const frame = `frame/${name}?${slot.frame}`;
    const image = card.querySelector('img');
    if (image.dataset.frame !== frame && isLive() && !$('live').hidden) {
      image.dataset.frame = frame;
      image.onload = () => image.style.setProperty('--shape', `${image.naturalWidth}/${image.naturalHeight}`);
      image.src = frame;
    }
  });
}

async function takeOver(slot) {
  const query = new URLSearchParams({ slot });
  if (await request(`control/command?${query}`, { do: 'take' })) location.assign(`control/?${query}`);
}

// ---------------------------------------------------------------- stored episodes
let goToStep = null;
let playing = null;

async function listEpisodes() {
  const rows = await request('episodes');
  if (!rows) return;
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
  const path = `episode/${row.kind}/${row.id}`;
  const episode = await request(path);
  if (!episode) return;
  $('replay').hidden = false;
  $('replay-text').textContent = `${episode.task}, seed ${episode.seed}: ${episode.text} (${episode.source}, reward ${episode.reward.toFixed(2)})`;
  goToStep = showEpisode(path, episode, $('replay-screen'), $('replay-actions'));
  $('replay-at').max = $('replay-actions').children.length - 1;
}

function stop() {
  clearInterval(playing);
  playing = null;
  $('replay-play').textContent = 'Play';
}

const slider = $('replay-at');
const isAtEnd = () => slider.value === slider.max;
slider.oninput = () => goToStep(slider.valueAsNumber);
$('replay-actions').onchange = () => { slider.value = $('replay-actions').dataset.step; };
$('replay-play').onclick = () => {
  if (playing) return stop();
  $('replay-play').textContent = 'Stop';
  if (isAtEnd()) goToStep(0);
  playing = setInterval(() => {
    goToStep(slider.valueAsNumber + 1);
    if (isAtEnd()) stop();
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
