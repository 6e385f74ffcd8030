'use strict';
// Lets the user solve problems: to record them, or in an environment of a run.
const spell = (kind) => kind.replace('_', ' ');
const MOUSE_KINDS = ['click', 'hover', 'double_click'];
const POLL_INTERVAL_MS = 200;
// The environment that the user has taken over; null in `jaxlab record`.
const slot = new URLSearchParams(location.search).get('slot');
const NO_CONNECTION = slot ? 'There is no connection to the run; it may have ended.'
  : 'There is no connection to jaxlab record. Run it again, and open the address that it prints.';
const urlOf = (path, query) => `${path}?${new URLSearchParams({ ...(slot && { slot }), ...query })}`;
let state = null;
let isBusy = false;

function makeButton(text, onclick, ariaLabel = null) {
  return make('button', text, { onclick, ariaLabel, type: 'button' });
}

// Fetches the state, after sending a command if there is one; returns whether it worked.
async function send(command) {
  if (isBusy) return false;
  document.body.ariaBusy = isBusy = true;
  try {
    const body = command && JSON.stringify({ ...command, revision: state?.revision });
    const response = await (command ? fetch(urlOf('command'), { method: 'POST', body }) : fetch(urlOf('state')));
    const reply = await response.json();
    if ('revision' in reply) {
      const previous = state;
      state = reply;
      await render(state.revision !== previous?.revision);
    }
    $('error').textContent = reply.error ?? '';
    return response.ok;
  } catch {
    $('error').textContent = NO_CONNECTION;
    return false;
  } finally {
    document.body.ariaBusy = isBusy = false;
  }
}

// A run's environment also changes without a command. These requests keep it taken over.
async function poll() {
  const reply = await fetch(urlOf('state')).then((response) => response.json(), () => ({ error: NO_CONNECTION }));
  const isLost = !('revision' in reply);
  const hasChanged = reply.revision !== state?.revision || reply.is_active !== state?.is_active;
  if (isLost) $('error').textContent = reply.error;
  else if (hasChanged) await send();
  $('problem').inert = isLost || Boolean(state?.problem?.is_waiting);
  setTimeout(poll, POLL_INTERVAL_MS);
}

const act = (action) => send({ do: 'act', action });

async function render(hasNewScreen) {
  const { problem } = state;
  // The screenshot comes first, so that no box is drawn on an outdated one.
  if (hasNewScreen && problem?.has_screen) await showImage($('screen'), urlOf('screen', { revision: state.revision }));
  if (slot) renderControl();
  else renderArchive();
  $('problem').hidden = !problem;
  if (problem && hasNewScreen) renderProblem(problem);
}

function renderControl() {
  $('notice').hidden = Boolean(state.problem);
  $('take').hidden = state.is_active;
  $('notice-text').textContent = state.is_active
    ? 'Waiting for this environment to start a problem.' : 'The policy controls this environment.';
}

function renderArchive() {
  renderTasks();
  renderRecordings();
  $('archive').hidden = false;
  $('complete').hidden = Boolean(state.problem);
}

function renderTasks() {
  $('tasks').replaceChildren(...state.counts.map(([task, count]) => {
    const button = makeButton(`${task}: ${count} of ${state.episodes}`, () => send({ do: 'next', task }));
    button.title = 'Start a new problem of this task';
    if (task === state.problem?.task) button.ariaCurrent = 'true';
    return button;
  }));
}

function renderProblem(problem) {
  const { page, pixels, outcome, steps } = problem;
  $('problem').inert = problem.is_waiting;
  $('task').textContent = `${problem.task}, seed ${problem.seed}`;
  $('instruction').textContent = problem.instruction;
  $('message').textContent = problem.message;
  $('message').className = outcome;
  $('finish').hidden = $('controls').hidden = Boolean(outcome);
  $('decline').hidden = !page || !problem.can_decline;
  // A run's scheduler chooses its problems.
  $('skip').hidden = Boolean(slot || outcome);
  $('restart').hidden = Boolean(slot) || outcome === 'solved';
  $('next').hidden = !outcome;
  $('screen').hidden = !problem.has_screen;
  $('steps-title').textContent = `Actions so far: ${problem.first_step + steps.length} of at most ${problem.max_steps}`;
  $('steps').start = problem.first_step + 1;
  $('steps').replaceChildren(...steps.map((step) => make('li', step.description)));
  $('problem').classList.toggle('by-pixels', Boolean(pixels));
  $('listing').hidden = $('field-label').hidden = !page;
  $('typing').hidden = true;
  $('text').value = '';
  $('boxes').replaceChildren();
  if (page) renderPage(page);
  if (pixels) renderPixelControls(pixels);
  if (outcome) $($('restart').hidden ? 'next' : 'restart').focus();
}

function setOptions(id, entries) {
  $(id).replaceChildren(...entries.map(([text, value]) => new Option(text, value)));
}

// ------------------------------------------------------------------ actions by element
function renderPage(page) {
  const fields = page.elements.filter((element) => element.kinds.includes('type'));
  setOptions('mouse', MOUSE_KINDS.map((kind) => [spell(kind), kind]));
  setOptions('field', fields.map((element) => [element.label, element.id]));
  setOptions('suggestions', page.values.map((value) => [value, value]));
  $('typing').hidden = !fields.length;
  $('buttons').replaceChildren(...page.scrolls.map((kind) => makeButton(spell(kind), () => act({ kind }))));
  $('buttons').append(...page.keys.map(([key, element]) => makeButton(`press ${key}`, () => act({ kind: 'click', element }))));
  $('elements').replaceChildren(...page.elements.map(makeListItem));
  $('page-text').textContent = page.text;
  // Small elements come last, so that one inside another can be clicked.
  const area = ({ box: [left, top, right, bottom] }) => (right - left) * (bottom - top);
  const visible = page.elements.filter((element) => element.box).sort((a, b) => area(b) - area(a));
  $('boxes').replaceChildren(...visible.map(makeBox));
}

function makeListItem(element) {
  const item = make('li', element.label, { id: `element-${element.id}` });
  const menu = make('select', '', { ariaLabel: `option of ${element.label}` });
  menu.append(...element.options.map((option) => new Option(option, option)));
  for (const kind of element.kinds) {
    const actions = {
      type: () => chooseField(element),
      select: () => act({ kind, element: element.id, text: menu.value }),
    };
    const onclick = actions[kind] ?? (() => act({ kind, element: element.id }));
    if (kind === 'select') item.append(menu);
    item.append(makeButton(spell(kind), onclick, `${spell(kind)} ${element.label}`));
  }
  if (element.context) item.append(make('small', element.context));
  return item;
}

function makeBox(element) {
  const [left, top, right, bottom] = element.box;
  const box = make('span', '', { className: 'box', id: `box-${element.id}` });
  box.title = [element.label, element.context].filter(Boolean).join('\n');
  Object.assign(box.style, {
    left: percent(left), top: percent(top), width: percent(right - left), height: percent(bottom - top),
  });
  box.onclick = () => {
    const kind = $('mouse').value;
    if (kind === 'click' && element.kinds.includes('type')) chooseField(element);
    else if (kind === 'click' && element.kinds.includes('select')) chooseOption(element);
    else if (element.kinds.includes(kind)) act({ kind, element: element.id });
    else $('error').textContent = `The agent cannot ${spell(kind)} ${element.label}; it can ${element.kinds.map(spell).join(', ')}.`;
  };
  return box;
}

// Types the text box's text in a field, or else asks for the text.
function chooseField(element) {
  $('field').value = element.id;
  for (const box of $('boxes').children) box.classList.toggle('chosen', box.id === `box-${element.id}`);
  if ($('text').value) typeText();
  else $('text').focus();
}

function chooseOption(element) {
  const menu = $(`element-${element.id}`).querySelector('select');
  menu.focus();
  $('error').textContent = `Choose an option of ${element.label} in the list of elements, and press its button "select".`;
}

function typeText() {
  const { page, pixels } = state.problem;
  const entered = $('text').value;
  // Spaces that come with a copied text are dropped, unless the instruction quotes them.
  const text = (page?.values ?? pixels.fields).includes(entered) ? entered : entered.trim().replace(/\s+/g, ' ');
  if (page) act({ kind: 'type', element: Number($('field').value), text });
  else if (pixels.fields.includes(text)) act({ kind: 'type_field', field: pixels.fields.indexOf(text) });
  else act({ kind: 'type', text });
}

$('typing').onsubmit = (event) => {
  event.preventDefault();
  typeText();
};
$('instruction').onmouseup = () => {
  $('text').value = getSelection().toString().trim() || $('text').value;
};

// ------------------------------------------------------------------- actions on pixels
let dragStart = null;

function renderPixelControls(pixels) {
  setOptions('mouse', pixels.mouse.map((kind) => [spell(kind), kind]));
  setOptions('suggestions', [...pixels.fields, ...pixels.words].map((word) => [word, word]));
  $('typing').hidden = false;
  $('buttons').replaceChildren(
    ...pixels.fields.map((text, field) => makeButton(`type "${text}"`, () => act({ kind: 'type_field', field }))),
    ...pixels.keys.map((key) => makeButton(key.toLowerCase(), () => act({ kind: 'key', key }))),
    makeButton('wait', () => act({ kind: 'wait' })),
  );
}

function locate(event) {
  const box = $('screen').getBoundingClientRect();
  return [(event.clientX - box.left) / box.width, (event.clientY - box.top) / box.height];
}

$('screen').onmousedown = (event) => { dragStart = locate(event); };
$('screen').onmouseup = (event) => {
  if (!dragStart) return;
  if (state.problem.pixels) act({ kind: $('mouse').value, xy: dragStart, to: locate(event) });
  else if (state.problem.page) $('error').textContent = 'The agent has no element there. It can act only on the outlined ones.';
  dragStart = null;
};

// -------------------------------------------------------------------------- recordings
let goToStep = null;

function renderRecordings() {
  $('folder').textContent = `Recordings in ${state.folder}`;
  $('recordings').replaceChildren(...state.recordings.map(({ name, outcome, steps, text }) => {
    const remove = () => confirm(`Delete ${name}?`) && send({ do: 'delete', name });
    const buttons = [makeButton('Review', () => openReview(name), `Review ${name}`), makeButton('Delete', remove, `Delete ${name}`)];
    const row = make('tr', '');
    row.append(...[name, outcome, steps, text].map((value) => make('td', value)));
    for (const button of buttons) row.insertCell().append(button);
    return row;
  }));
}

async function openReview(name) {
  const path = `recording/${encodeURIComponent(name)}`;
  const recording = await (await fetch(path)).json();
  $('error').textContent = recording.error ?? '';
  if (recording.error) return;
  $('review-title').textContent = `${name}: ${recording.instruction}`;
  goToStep = showEpisode(path, recording, $('review-screen'), $('review-steps'));
  $('review').showModal();
}

$('review-back').onclick = () => goToStep(Number($('review-steps').dataset.step) - 1);
$('review-forward').onclick = () => goToStep(Number($('review-steps').dataset.step) + 1);
$('review-close').onclick = () => $('review').close();

$('finish').onclick = () => act({ kind: state.problem.page ? 'finish' : 'done' });
$('decline').onclick = () => act({ kind: 'decline' });
for (const name of ['restart', 'skip', 'next', 'take']) $(name).onclick = () => send({ do: name });
$('quit').onclick = async () => {
  if (slot) {
    // This must also work during another request, and after the run has ended.
    await fetch(urlOf('command'), { method: 'POST', body: '{"do": "quit"}' }).catch(() => {});
    location.assign('..');
  } else if (await send({ do: 'quit' })) {
    document.body.replaceChildren(make('p', `The recordings are in ${state.folder}. You can close this page.`));
  }
};
if (slot) {
  document.title = $('title').textContent = `Take over ${slot}`;
  $('quit').textContent = 'Release control';
  poll();
} else {
  send();
}
