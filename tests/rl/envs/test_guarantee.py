"""An action reaches the element that was chosen, or nothing.

A list in a real browser changes at random, before an action or in the middle of it. The
page records which of its rows each action has reached.
"""

import json
from random import Random

import pytest

from jaxlab.rl.envs.gestures import ElementAction
from tests.rl.support.requirements import needs_browser
from tests.rl.support.web_site import open_app, show
from tests.support.waiting import wait_until

pytestmark = needs_browser

NAMES = ["Bo", "Bo Li", "order 17", "order 18", "Ada", "tea"]
LAYOUTS = ["table", "list", "cards", "flat"]
RENDERERS = ["replace", "reuse", "move"]
"""How a list updates: with new nodes, with other texts, or by moving its nodes."""
EVENTS = {
    "click": ["mousemove", "mousedown", "mouseup"],
    "double_click": ["mousemove", "click"],
    "type": ["focusin", "select"],
    "select": ["focusin"],
}
"""For each kind of action, the events of it at which the list may change."""
ROLES = {
    "click": "button",
    "double_click": "button",
    "type": "textbox",
    "select": "combobox",
}
TAGS = {"button": "button", "textbox": "input", "combobox": "select"}
LIST = """<div id=root></div><script>
const CONTROLS = '<button ondblclick=0>Delete</button>' +
  '<input size=3 aria-label=Note>' +
  '<select aria-label=Size><option>S<option>M<option>L</select>';
const TEMPLATES = {
  table: ['table', `<tr><td><b></b><td>${CONTROLS}</tr>`],
  list: ['ul', `<li><b></b> ${CONTROLS}</li>`],
  cards: ['div', `<div><h4 style="margin: 0"><b></b></h4><div>${CONTROLS}</div></div>`],
  flat: ['div', `<b style="display: block"></b>${CONTROLS}`],
};
let rows, template, reached, pending;
const setName = (row, name) => {
  row.name = name;
  for (const node of row.nodes) {
    node.row = row;
    const title = node.matches('b') ? node : node.querySelector('b');
    if (title && title.textContent != name) title.textContent = name;
  }
  return row;
};
const makeRow = (name) => {
  const holder = document.createElement('template');
  holder.innerHTML = template;
  return setName({nodes: [...holder.content.children]}, name);
};
const render = (names, renderer) => {
  const old = rows;
  rows = names.map((name, i) => {
    const kept = {reuse: old[i], move: old.find((row) => row.name == name)}[renderer];
    return kept ? setName(kept, name) : makeRow(name);
  });
  const list = root.firstChild;
  const nodes = rows.flatMap((row) => row.nodes);
  for (const node of [...list.children]) if (!nodes.includes(node)) node.remove();
  for (const [i, node] of nodes.entries())
    if (list.children[i] != node) list.insertBefore(node, list.children[i]);
};
const start = (layout, names) => {
  root.replaceChildren(document.createElement(TEMPLATES[layout][0]));
  [rows, template, reached, pending] = [[], TEMPLATES[layout][1], [], null];
  render(names, 'replace');
};
for (const type of ['click', 'input']) root.addEventListener(type, ({target}) => {
  let node = target;
  while (node && !node.row) node = node.parentNode;
  if (target.matches('button, input, select'))
    reached.push([node.row.name, target.localName]);
});
// The page changes after its own handlers have run, as it would by a timer.
for (const type of ['mousemove', 'mousedown', 'mouseup', 'click', 'focusin', 'select',
  'keyup'])
  document.addEventListener(type, () => {
    if (pending?.[0] != type) return;
    const [, names, renderer] = pending;
    pending = null;
    render(names, renderer);
  });
</script>"""


@pytest.fixture(scope="module")
def app():
    with open_app(size=(400, 500)) as server:
        server.env.max_steps = 10**6
        yield server


def run_script(app, function, *arguments):
    return app.env.evaluate(f"{function}(...{json.dumps(arguments)})")


def observe(app):
    """Returns the page after an invalid action, which does nothing."""
    app.env.step(ElementAction("click", -1))
    return app.env.page


def find_row(page, role, names, name):
    return [e for e in page.elements if e.role == role][names.index(name)]


def check_action(app, layout, renderer, kind, moment, names, chosen, changed):
    """Acts on a row of a list that changes before the action, or at an event of it."""
    run_script(app, "start", layout, names)
    page = observe(app)
    element = find_row(page, ROLES[kind], names, chosen)
    if moment == "before":
        run_script(app, "render", changed, renderer)
    else:
        app.env.evaluate(f"pending = {json.dumps([moment, changed, renderer])}")
    choice = {"type": 0, "select": 1}.get(kind, -1)
    app.env.step(ElementAction(kind, element.id, choice))
    reached = {tuple(row) for row in app.env.evaluate("reached")}
    case = f"{layout} {renderer} {kind} {moment}: {chosen} of {names}, then {changed}"
    assert reached <= {(chosen, TAGS[element.role])}, case
    if moment == "before":
        # Doing nothing is no way out: a row that is still there must be reached. Only
        # a row that is left alone may get another context, and so seem to be gone.
        assert reached or chosen not in changed or len(changed) == 1, case
        assert len(app.env.page.history) == len(page.history) + bool(reached), case


def check_random_actions(app, seed, count):
    rng = Random(seed)
    show(app, LIST, 'Type "x"')
    for _ in range(count):
        kind = rng.choice(list(EVENTS))
        moment = rng.choice(["before", rng.choice(EVENTS[kind])])
        names = rng.sample(NAMES, rng.randint(2, 4))
        changed = rng.sample(names + rng.sample(NAMES, 1), rng.randint(2, len(names)))
        changed = list(dict.fromkeys(changed))
        layout = rng.choice(LAYOUTS)
        renderer = rng.choice(RENDERERS)
        chosen = rng.choice(names)
        check_action(app, layout, renderer, kind, moment, names, chosen, changed)


def test_action_reaches_the_chosen_row_or_nothing(app):
    check_random_actions(app, seed=0, count=12)


@pytest.mark.campaign
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_long_search_finds_no_action_astray(app, seed):
    """CI runs the shorter search above."""
    check_random_actions(app, seed, count=60)


@pytest.mark.slow
def test_pages_of_version_1_have_the_same_guarantee(app, monkeypatch):
    monkeypatch.setattr(app.env, "page_version", 1)
    show(app, LIST, 'Type "x"')
    for renderer in RENDERERS:
        for moment in "before", "mousemove":
            rows = ["Bo", "Ada"], "Ada", ["tea", "Bo", "Ada"]
            check_action(app, "table", renderer, "click", moment, *rows)


@pytest.mark.parametrize("renderer", RENDERERS)
def test_typing_does_not_continue_in_another_row(app, renderer):
    show(app, LIST, 'Type "xyz"')
    for layout in LAYOUTS:
        for changed in ["Ada", "Bo"], ["tea", "Bo", "Ada"], ["Ada"]:
            rows = ["Bo", "Ada"], "Bo", changed
            check_action(app, layout, renderer, "type", "keyup", *rows)


def act_after(app, html, script, action, **options):
    """Acts on a page that a script has changed since it was observed; returns `got`."""
    show(app, f"{html}<script>const got = []</script>", 'Type "x"', **options)
    app.env.evaluate(f"void ({script})")
    app.env.step(action)
    return app.env.evaluate("got")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("html", "script", "action", "got"),
    [
        (  # a panel shows another record
            "<h3 id=x>Order 17</h3><button onclick='got.push(1)'>Delete</button>",
            "x.innerText = 'Order 18'",
            ElementAction("click", 0),
            [],
        ),
        (  # a clock is no change
            "<h3 id=x>At 9:00:01</h3><button onclick='got.push(1)'>Save</button>",
            "x.innerText = 'At 9:00:07'",
            ElementAction("click", 0),
            [1],
        ),
        (  # a link reads the same, but leads elsewhere
            "<a id=x href=#1 onclick='got.push(1)'>Delete</a>",
            "x.href = '#2'",
            ElementAction("click", 0),
            [],
        ),
        (  # one of two equal rows is gone
            2 * "<li>tea <button onclick='got.push(1)'>Delete</button></li>",
            "document.querySelector('li').remove()",
            ElementAction("click", 0),
            [],
        ),
        (
            "<select id=x onchange='got.push(value)'><option>S<option>M</select>",
            "x.add(new Option('XS'), 0)",
            ElementAction("select", 0, 1),
            ["M"],
        ),
        (  # the chosen field cannot take the focus from another one
            "<input id=x title=A><input id=y title=B oninput='got.push(1)'>",
            "y.focus(), x.disabled = true",
            ElementAction("type", 0, 0),
            [],
        ),
        (  # the row is reused when another field loses the focus
            "<li><b id=x>tea</b><input title=A oninput='got.push(1)'></li>"
            "<input id=y title=B onblur='x.innerText = `bread`'>",
            "y.focus()",
            ElementAction("type", 0, 0),
            [],
        ),
        (  # Enter was offered for another field
            "<input id=x title=A value=a><input id=y title=B onkeydown='got.push(1)'>"
            "<script>x.focus()</script>",
            "y.focus()",
            ElementAction("click", 1),
            [],
        ),
        (  # hovering puts a button under the mouse
            "<style>button {display: none; position: absolute; inset: 0; width: 100%}"
            "li:hover button {display: block}</style>"
            "<li style='position: relative' onclick=0>tea"
            "<button onclick='got.push(1)'>Delete</button>",
            "0",
            ElementAction("click", 0),
            [],
        ),
        (  # a row's field updates the row when it loses the focus
            "<li><input id=y onblur='x.innerText = 2'><b id=x>1</b>"
            "<button onclick='got.push(1)'>Save</button><script>y.focus()</script>",
            "0",
            ElementAction("click", 4),  # after the field's three keys
            [1],
        ),
    ],
)
def test_other_changes_of_a_page(app, html, script, action, got):
    assert act_after(app, html, script, action) == got


@pytest.mark.slow
def test_row_that_is_reused_while_it_is_scrolled_to_is_not_clicked(app):
    html = """<li style='margin-top: 2000px'><b id=x>tea</b>
        <button onclick='got.push(1)'>Delete</button></li>
        <script>onscroll = () => x.innerText = 'bread'</script>"""
    assert act_after(app, html, "0", ElementAction("click", 0), offscreen=True) == []


@pytest.mark.slow
@pytest.mark.parametrize("origin", ["same", "other"])
def test_list_in_a_frame(app, origin):
    app.pages["/frame"] = app.listed.html = """<li><b id=x>tea</b>
        <button onmousemove="x.innerText = 'bread'" onclick="x.remove()">Delete"""
    show(app, f"<iframe src={'/frame' if origin == 'same' else app.listed.url}>")
    app.env.step(ElementAction("click", 0))
    assert app.env.page.elements[0].context == "bread Delete"
    assert not app.env.page.history


@pytest.mark.slow
def test_prompt_that_has_opened_since_is_not_answered(app):
    show(app, 3 * "<button>Go</button>")
    app.env.evaluate("void setTimeout(() => prompt('Delete all?'), 100)")
    wait_until(lambda: app.env._windows.has_prompt)
    app.env.step(ElementAction("click", 1))  # the id of the prompt's OK
    assert app.env.page.text == "Delete all?"
