'use strict';
// Lets the user solve problems, and review the recordings.
// Text from environments is always set as text content, never as markup.
const $ = (id) => document.getElementById(id);
const make = (tag, textContent, rest) => Object.assign(document.createElement(tag), { textContent }, rest);
const spell = (kind) => kind.replace('_', ' ');
const percent = (fraction) => `${100 * fraction}%`;
const MOUSE_KINDS = ['click', 'hover', 'double_click'];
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
    const body = command && JSON.stringify({ ...command, revision: state.revision });
    const response = await (command ? fetch('command', { method: 'POST', body }) : fetch('state'));
    const previous = state;
    state = await response.json();
    await render(state.revision !== previous?.revision);
    $('error').textContent = state.error ?? '';
    return response.ok;
  } catch {
    $('error').textContent = 'There is no connection to jaxlab record. Run it again, and open the address that it prints.';
    return false;
  } finally {
    document.body.ariaBusy = isBusy = false;
  }
}

const act = (action) => send({ do: 'act', action });

async function render(hasNewScreen) {
  const { problem } = state;
  // The screenshot comes first, so that no box is drawn on an outdated one.
  if (hasNewScreen && problem?.has_screen) await showImage($('screen'), `screen?${state.revision}`);
  renderTasks();
  renderRecordings();
  $('complete').hidden = Boolean(problem);
  $('problem').hidden = !problem;
  if (problem && hasNewScreen) renderProblem(problem);
}

function showImage(image, source) {
  return new Promise((resolve) => {
    image.onload = image.onerror = () => {
      image.classList.toggle('small', image.naturalWidth < 420);
      resolve();
    };
    image.src = source;
  });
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
  $('task').textContent = `${problem.task}, seed ${problem.seed}`;
  $('instruction').textContent = problem.instruction;
  $('message').textContent = problem.message;
  $('message').className = outcome;
  $('finish').hidden = $('skip').hidden = $('controls').hidden = Boolean(outcome);
  $('decline').hidden = !page || !state.can_decline;
  $('restart').hidden = outcome === 'solved';
  $('next').hidden = !outcome;
  $('screen').hidden = !problem.has_screen;
  $('steps-title').textContent = `Actions so far: ${steps.length} of at most ${state.max_steps}`;
  $('steps').replaceChildren(...steps.map((step) => make('li', step.description)));
  $('problem').classList.toggle('by-pixels', Boolean(pixels));
  $('listing').hidden = $('field-label').hidden = !page;
  $('typing').hidden = true;
  $('text').value = '';
  $('boxes').replaceChildren();
  if (page) renderPage(page);
  if (pixels) renderPixelControls(pixels);
  if (outcome) $(outcome === 'solved' ? 'next' : 'restart').focus();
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
  const box = make('span', '', { className: 'box', id: `box-${element.id}`, title: element.label });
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
  const text = $('text').value;
  const { page, pixels } = state.problem;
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

$('screen').onpointerdown = (event) => { dragStart = locate(event); };
$('screen').onpointerup = (event) => {
  if (dragStart && state.problem.pixels) act({ kind: $('mouse').value, xy: dragStart, to: locate(event) });
  else if (state.problem.page) $('error').textContent = 'The agent has no element there. It can act only on the outlined ones.';
  dragStart = null;
};

// -------------------------------------------------------------------------- recordings
let review = null;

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
  review = { path, steps: [...recording.steps, { description: '(the end)', points: [] }] };
  $('review-title').textContent = `${name}: ${recording.instruction}`;
  $('review-steps').replaceChildren(...review.steps.map((step, index) => (
    make('li', step.description, { onclick: () => showStep(index) }))));
  showStep(0);
  $('review').showModal();
}

function showStep(index) {
  if (!review.steps[index]) return;
  review.index = index;
  showImage($('review-image'), `${review.path}/${index}`);
  [...$('review-steps').children].forEach((item, i) => { item.ariaCurrent = i === index ? 'step' : null; });
  $('review-marks').replaceChildren(...review.steps[index].points.map(([x, y]) => {
    const ring = make('span', '', { className: 'mark' });
    Object.assign(ring.style, { left: percent(x), top: percent(y) });
    return ring;
  }));
}

$('review-back').onclick = () => showStep(review.index - 1);
$('review-forward').onclick = () => showStep(review.index + 1);
$('review-close').onclick = () => $('review').close();

$('finish').onclick = () => act({ kind: state.problem.page ? 'finish' : 'done' });
$('decline').onclick = () => act({ kind: 'decline' });
for (const name of ['restart', 'skip', 'next']) $(name).onclick = () => send({ do: name });
$('quit').onclick = async () => {
  if (await send({ do: 'quit' })) document.body.replaceChildren(make('p', `The recordings are in ${state.folder}. You can close this page.`));
};
send();
