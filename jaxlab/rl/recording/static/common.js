'use strict';
// Helpers of this page and of the dashboard.
// Text from environments is always set as text content, never as markup.
const $ = (id) => document.getElementById(id);
const make = (tag, textContent, rest) => Object.assign(document.createElement(tag), { textContent }, rest);
const percent = (fraction) => `${100 * fraction}%`;

// Draws a ring on a `.screen` at each of an action's points.
function markPoints(screen, points) {
  for (const old of screen.querySelectorAll('.mark')) old.remove();
  for (const [x, y] of points) {
    const ring = make('span', '', { className: 'mark' });
    Object.assign(ring.style, { left: percent(x), top: percent(y) });
    screen.append(ring);
  }
}

// Shows a stored episode in a `.screen` and a list; returns a function that goes to a step.
function showEpisode(path, { steps, has_end: hasEnd = true }, screen, list) {
  const all = hasEnd ? [...steps, { description: '(the end)', points: [] }] : steps;
  const goTo = (index) => {
    if (!all[index]) return;
    list.dataset.step = index;
    showImage(screen.querySelector('img'), `${path}/${index}`);
    markPoints(screen, all[index].points);
    [...list.children].forEach((item, i) => { item.ariaCurrent = i === index ? 'step' : null; });
    list.dispatchEvent(new Event('change'));
  };
  list.replaceChildren(...all.map((step, index) => make('li', step.description, { onclick: () => goTo(index) })));
  goTo(0);
  return goTo;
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

// A command changes what lies under the pointer and what has the focus. The second click
// of a double click, or a held Enter key, would reach something that the user has not seen.
for (const type of ['click', 'mousedown', 'keydown']) {
  document.addEventListener(type, (event) => {
    const isRepeat = type === 'keydown' ? event.repeat && event.key === 'Enter' : event.detail > 1;
    if (!isRepeat || !event.target.closest('button, form, .screen') || event.target.closest('dialog')) return;
    if (type !== 'keydown' && event.target.closest('input, select')) return;
    event.stopPropagation();
    event.preventDefault();
  }, true);
}
