"""Typing, clearing, keys and sliders, on a small page for each kind of widget."""

import string

import pytest

from jaxlab.rl.config import Envs
from jaxlab.rl.envs import Action, Kind
from jaxlab.rl.envs.elements import encode_page, list_actions
from jaxlab.rl.envs.web.chromium import find_browser
from jaxlab.rl.envs.web.solutions import follow_step
from jaxlab.rl.evaluation import env_check
from jaxlab.rl.policies.element import table
from jaxlab.rl.policies.vlm import element_format, name_format
from jaxlab.rl.recording.manual import parse_manual_action, serialize_manual_action
from tests.rl.support.requirements import needs_browser
from tests.rl.support.web_site import open_app, show, solve

pytestmark = needs_browser

VALUES = "[...document.querySelectorAll('input')].map((e) => e.value).join('|')"
FIELD = "<input id=x title=A value=old>"
BOX = "<input title=A size=1 maxlength=1 oninput='{}'>"
NEXT = "nextElementSibling?.focus()"
MASK = """<input title=A oninput="
    value = value.replace(/\\D/g, '').replace(/(..)(?=.)/g, '$1-');
    setSelectionRange(0, 0); setTimeout(() => setSelectionRange(99, 99), 5)">"""
PART = """<span title={} role=spinbutton contenteditable onbeforeinput="
    event.preventDefault(); innerText = innerText.replace('_', event.data);
    if (!innerText.includes('_')) nextElementSibling?.focus()">__</span>"""
SLIDER = """<div id=x role=slider tabindex=0 title=A aria-valuenow=10 aria-valuemin=0
    aria-valuemax=50 style='height: 20px' onkeydown="
    const sign = {ArrowRight: 1, ArrowLeft: -1}[event.key] ?? 0;
    ariaValueNow = Math.min(Math.max(+ariaValueNow + sign * %d, 0), 50)"></div>"""
THUMB = """<div style='position: relative; width: 20px; height: 20px'><input id=x
    type=range title=A value=10 style='position: absolute; clip: rect(0 0 0 0)'>
    </div>"""


@pytest.fixture(scope="module")
def app():
    with open_app(size=(400, 500)) as server:
        yield server


def type_text(app, html, text):
    page = show(app, html, f"Enter {text} there")
    app.env.step(follow_step(page, ("type", "A", text)))


TYPING = {
    "mask": (MASK, "12-34"),
    "boxes": (4 * BOX.format(NEXT), "1|2|3|4"),
    "late boxes": (4 * BOX.format(f"setTimeout(() => {NEXT}, 10)"), "1|2|3|4"),
    "row with a total": (
        "<li><input title=A oninput='y.innerText = value'><b id=y>0</b>"
        "<li><input title=A><b>12</b>",
        "1234|",
    ),
    "focus moves to another line": (
        "<input title=A oninput='y.focus()'><p><input id=y>",
        "1|",
    ),
    "focus moves to a button": (
        "<input id=x title=A oninput='y.focus()'><button id=y onkeydown='x.value = 0'>",
        "1",
    ),
}


@pytest.mark.parametrize("name", TYPING)
def test_typing(app, name):
    html, values = TYPING[name]
    type_text(app, html, "1234")
    assert app.env.evaluate(VALUES) == values


EDITOR = '<div id=x title=A contenteditable {}="{}">old 1234</div>'
FREE_TEXT = {
    "shortcut": (
        EDITOR.format("onkeydown", "if (event.key == 4) innerText = 'four'"),
        "1234",
    ),
    "only keys": (
        EDITOR.format("onbeforeinput", "return event.data.length == 1"),
        "1234",
    ),
    "mask that takes one character at a time": (
        """<textarea id=x title=A onbeforeinput="event.preventDefault();
        setRangeText(event.data[0] + '.', selectionStart, selectionEnd, 'end')"
        >old</textarea>""",
        "1.2.3.4.",
    ),
    "mask that takes a whole text": (
        """<textarea id=x title=A onkeydown="if (event.key == 1) y.innerText = 'again'"
        oninput="value = value.replace(/(..)(?=.)/g, '$1-')"></textarea><b id=y></b>""",
        "12-34",
    ),
    "boxes": (
        4 * f"<textarea title=A cols=1 maxlength=1 oninput='{NEXT}'></textarea>",
        "1|2|3|4",
    ),
    "hidden textarea that is emptied and drawn late": (
        """<div><textarea title=A style='width: 1px' oninput="const text = value;
        value = ''; setTimeout(() => y.innerText += text, 60)"></textarea>
        <b id=y>&gt;</b></div>""",
        "|>1234",
    ),
}


@pytest.mark.parametrize("name", FREE_TEXT)
def test_free_text_is_typed_by_keys_only_if_its_insertion_fails(app, name):
    html, values = FREE_TEXT[name]
    type_text(app, html, "1234")
    held = app.env.evaluate("""[...document.querySelectorAll('#x, #y, textarea')]
        .map((e) => e.value ?? e.innerText).join('|')""")
    assert held.rstrip("|") == values


@pytest.mark.parametrize("event", ["keydown", "keypress", "keyup"])
def test_key_listener_reads_the_inserted_text(app, event):
    type_text(app, f"<textarea title=A on{event}='window.got = value'>", "a (b")
    assert app.env.evaluate("window.got") == "a (b"


def test_date_is_typed_part_by_part(app):
    type_text(app, PART.format("A") + PART.format("B"), "0305")
    assert app.env.evaluate("document.body.innerText") == "0305"


@pytest.mark.slow
@pytest.mark.parametrize("origin", ["same", "other"])
def test_keys_reach_a_frame(app, origin):
    app.pages["/frame"] = app.listed.html = MASK + "<input title=B>"
    source = "/frame" if origin == "same" else app.listed.url
    type_text(app, f"<iframe src={source}></iframe>", "1234")
    app.env.step(follow_step(app.env.page, ("press", "Tab")))
    first, second, *_ = app.env.page.elements
    assert first.value == "12-34" and "focused" in second.state


def test_characters_without_a_key_are_typed(app):
    type_text(app, FIELD, "ß é 東京 🙂")
    assert app.env.evaluate(VALUES) == "ß é 東京 🙂"


def test_typing_on_pixels_takes_no_punctuation_for_an_editing_key(app):
    show(app, "<input id=x><script>x.focus()</script>", 'Enter "a.b$c%d(e"')
    app.env.step(Action(Kind.TYPE_FIELD).to_dict())
    assert app.env.evaluate(VALUES) == "a.b$c%d(e"


@pytest.mark.slow
@pytest.mark.requires("playwright")
def test_events_equal_those_of_playwright(app):
    from playwright.sync_api import sync_playwright

    html = """<input title=A role=combobox><script>const log = [];
        for (const type of ['keydown', 'keypress', 'beforeinput', 'input', 'keyup'])
          addEventListener(type, (e) => log.push([type, e.key, e.code, e.keyCode,
            e.shiftKey, e.inputType, e.data, e.isTrusted, e.target.value].join()))
        </script><input>"""
    text = f"azAZ {string.digits}{string.punctuation}"
    keys = "ArrowUp", "ArrowDown", "Enter", "Escape", "Tab"
    type_text(app, html, text)
    for step in ("clear", "A"), *(("press", key) for key in keys):
        app.env.step(follow_step(app.env.page, step))
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=find_browser()).new_page()
        page.goto(app.url)
        page.get_by_title("A").press_sequentially(text)
        page.get_by_title("A").clear()
        for key in keys:
            page.keyboard.press(key)
        assert app.env.evaluate("log") == page.evaluate("log")


@pytest.mark.parametrize(
    "html",
    [
        FIELD,
        "<input id=x title=A type=date value=2027-03-05>",
        "<div id=x title=A contenteditable><p>old<p>text</div>",
    ],
    ids=["text", "date", "editor"],
)
def test_field_is_cleared(app, html):
    solve(app, html, "(x.value ?? x.textContent) == ''", [("clear", "A")])
    assert "clear" not in [action.kind for action in list_actions(app.env.page)]


def test_list_whose_name_includes_its_value_is_found_by_its_label(app):
    html = """<b id=y>Status</b><div id=x role=combobox aria-labelledby="y x"
        onclick="window.isOpen = true">Pending</div>"""
    solve(app, html, "window.isOpen === true", [("click", "Status")])


def test_check_names_the_step_that_a_solution_does_not_get_past(app):
    show(app, FIELD, solution=[("clear", "A"), ("click", "Absent")])
    results = env_check._check_episodes(app.env, Envs(max_steps=2), "task", 0, "", [])
    failures = [line for passed, line in results if not passed]
    assert any("('click', 'Absent')" in line for line in failures)


def test_prompt_is_cleared(app):
    html = "<button onclick='window.got = prompt(`A`, `old`)'>Ask</button>"
    steps = [("click", "Ask"), ("clear", "A"), ("click", "OK")]
    solve(app, html, "window.got === ''", steps)


def test_press_takes_the_key_and_not_a_button_of_its_name(app):
    html = "<dialog id=x><button>Escape</button></dialog><script>x.showModal()</script>"
    solve(app, html, "!x.open", [("press", "Escape")])


@pytest.mark.parametrize(
    ("step", "text", "value"),
    [(1, "7", 7), (5, "23%", 25), (5, "11", 10), (-5, "20", 20), (10, "1,000", 50)],
)
def test_slider_moves_to_the_nearest_value(app, step, text, value):
    type_text(app, SLIDER % step, text)
    assert app.env.evaluate("+x.ariaValueNow") == value


@pytest.mark.parametrize(("text", "value"), [("12", "12"), ("loud", "10")])
def test_slider_with_a_clipped_input_takes_only_numbers(app, text, value):
    type_text(app, THUMB, text)
    assert app.env.evaluate(VALUES) == value


def test_every_format_has_every_action(app):
    type_text(app, FIELD + SLIDER % 1, "12")
    page = app.env.page
    actions = [action for action in list_actions(page) if action.kind != "type"]
    assert "clear" in [action.kind for action in actions]
    text = encode_page(page)
    for action in actions:
        assert table.decode_action(table.encode_action(action)) == action
        tokens = name_format.encode_demonstration(action)
        assert name_format.decode_action(tokens) == action
        response = element_format.format_response(action)
        assert element_format.parse_response(response) == action
        recorded = serialize_manual_action(action, text, ())
        assert parse_manual_action(recorded, text, ()) == action


def test_pages_of_version_3_offer_nothing_new(app, monkeypatch):
    monkeypatch.setattr(app.env, "page_version", 3)
    type_text(app, f"<dialog open>{FIELD}{SLIDER % 1}{THUMB}</dialog>", "12")
    assert [element[1:4] for element in app.env.page.elements] == [
        ("textbox", "A", ("focused", "editable")),
        ("key", "Enter", ()),
        ("slider", "A", ()),
    ]


@pytest.mark.parametrize(("version", "name"), [(4, "Tags"), (3, "red")])
def test_library_select_has_the_label_of_the_native_one(
    app, monkeypatch, version, name
):
    monkeypatch.setattr(app.env, "page_version", version)
    html = """<label for=x>Tags</label><select id=x multiple aria-hidden=true
        style='position: absolute; clip: rect(0 0 0 0)'></select>
        <span><span role=combobox tabindex=0>red</span></span>"""
    show(app, html)
    assert [x.name for x in app.env.page.elements if x.role == "combobox"] == [name]
