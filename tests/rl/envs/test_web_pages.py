"""Tests of the browser driver on plain HTML: what it lists, and how it acts."""

import json
import logging
import shutil
import subprocess
import sys

import pytest

from jaxlab.errors import ConfigError
from jaxlab.rl.envs.elements import list_actions
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.web import tab
from tests.rl.support.requirements import TIMEOUT_S, needs_browser
from tests.rl.support.web_site import open_app, serve, show, solve
from tests.support.cases import campaign, each_value_once

pytestmark = [pytest.mark.slow, needs_browser]

OK = "<button onclick='top.ok = true'>OK</button>"
GAP = "<div style='height: 2000px'></div>"
LATE = f"""<button onclick='start()'>Go</button><p id=late hidden>{OK}</p>
    <script>const end = () => late.hidden = false; const start = () => """


@pytest.fixture(scope="module")
def app():
    with open_app(size=(400, 600)) as server:
        yield server


def click(*names):
    return [("click", name) for name in names]


def list_states(page):
    return {element.name: element.state for element in page.elements}


@pytest.mark.parametrize(
    ("html", "contexts"),
    [
        (
            "<div><h3>Ada</h3><p><button>Edit</button><button>Drop</button></div>"
            "<div><h3>Bo</h3><p><button>Edit</button><button>Drop</button></div>",
            2 * ["Ada Edit Drop"] + 2 * ["Bo Edit Drop"],
        ),
        (
            "<h3>Ada</h3><button>Drop</button><h3>Bo</h3><button>Drop</button>",
            ["Ada", "Bo"],
        ),
        (
            "<div><p>2h<p><button>Book for $5</button></div>"
            "<div><p>3h<p><button>Book for $1,200</button></div>",
            ["2h Book for $5", "3h Book for $1,200"],
        ),
        ("<h1>Users</h1><table><tr><td>Ada<td><input type=checkbox></table>", ["Ada"]),
        (
            "<p>Page 1<table><tr><td ondblclick=f()>Ada<td ondblclick=f()>Rome</table>",
            ["Ada Rome", "Ada Rome"],
        ),
        ("<h1>Sign up</h1><p>Age <input>", ["Age"]),
        (
            "<h1>Users</h1><dialog open><p>Drop Ada?<p><button>Yes</button></dialog>",
            ["Drop Ada? Yes", ""],
        ),
    ],
)
def test_context_is_the_own_record(app, html, contexts):
    assert [element.context for element in show(app, html).elements] == contexts


def test_long_record_keeps_its_last_fields(app):
    page = show(app, f"<li><p>{'word ' * 99}<p>Due 5 May<p><button>Edit</button>")
    (element,) = page.elements
    assert element.context.endswith("word Due 5 May Edit")
    assert 150 < len(element.context) <= 200


def test_hint_describes_an_icon(app):
    html = """<button class=btn><i class="fa fa-trash"></i></button>
        <button><svg data-testid=EditIcon width=9 height=9></svg></button>"""
    hints = [element.hint for element in show(app, html).elements]
    assert hints == ["fa trash btn", "edit icon"]


def test_container_is_listed_only_if_it_is_a_target(app):
    html = """<div onclick=0><h1>Shop</h1><input title=Title><button>Add</button></div>
        <div onclick="window.ok = event.target == this" style="width: 200px">Card
        <button style="width: 140px">x</button></div>"""
    assert list(list_states(show(app, html))) == ["Title", "Add", "Card x", "x"]
    solve(app, html, "window.ok", click("Card x"))


def test_offscreen_controls_are_listed_unless_out_of_reach(app):
    html = f"""<button>near</button>
        <div style="height: 50px; overflow: auto">{GAP}<button>inner</button></div>
        <div style="height: 50px; overflow: hidden">{GAP}<button>cut</button></div>
        {GAP} The end <button>far</button> <button disabled>off</button>
        <button style="visibility: hidden">hidden</button>
        <details><summary>more</summary><button>folded</button></details>
        <button style="position: fixed; left: 100%">drawer</button>"""
    page = show(app, html)
    assert list(list_states(page)) == ["near"] and not page.text
    page = show(app, html, offscreen=True)
    away = dict.fromkeys(["inner", "far", "more"], ("offscreen",))
    assert list_states(page) == {"near": ()} | away and page.text == "The end"
    app.env.step(ElementAction("click", 2))
    assert list_states(app.env.page)["far"] == ("focused",)


def test_offscreen_listing_is_bounded_and_visible_text_is_first(app):
    rows = "".join(f"<p>row {i} <button>{i}</button>" for i in range(500))
    page = show(app, f"{rows}<script>scrollTo(0, 1e6)</script>", offscreen=True)
    assert sum("offscreen" in element.state for element in page.elements) == 300
    assert page.elements[0].name > "150" and "row 499" in page.text[:200]


@pytest.mark.parametrize(
    "modal",
    [
        "<dialog id=d style='height: 200px'>{}</dialog><script>d.showModal()</script>",
        "<div style='position: fixed; inset: 0; overflow: auto'>{}</div>",
        "<div style='position: fixed; inset: 0'></div><div role=dialog style='position:"
        " absolute; inset: 50px; overflow: auto'>{}</div>",
    ],
)
def test_page_behind_a_modal_is_neither_listed_nor_scrolled(app, modal):
    content = f"<p tabindex=0 style='height: 500px'>Terms</p>{OK}"
    html = f"Orders {GAP}<button>behind</button>{modal.format(content)}"
    page = show(app, html, offscreen=True)
    assert [x.name for x in page.elements if x.role != "key"] == ["OK"]
    assert page.text == "Terms"
    solve(app, html, "window.ok && !scrollY", click("OK"))


def scroll_box(content, height=100):
    return f"<div style='height: {height}px; overflow: auto'>{content}</div>"


SPACE = "<div style='height: 300px'></div>"


@pytest.mark.parametrize(
    "html",
    [
        campaign(scroll_box(SPACE + OK) + GAP),
        2 * SPACE + scroll_box(SPACE + OK) + GAP,
        scroll_box(SPACE + scroll_box(SPACE + OK) + SPACE, 250) + GAP,
        scroll_box(f"{SPACE}<button>other</button>") + SPACE + OK + GAP,
        f'<iframe srcdoc="{SPACE}{OK}"></iframe>{GAP}',
    ],
)
def test_control_in_a_scrolling_list_is_reached_on_a_long_page(app, html):
    solve(app, html, "window.ok", click("OK"))


@pytest.mark.parametrize(("version", "content"), [(2, OK), (3, "Terms")])
def test_page_scrolls_past_a_box_of_text_or_for_a_stored_policy(
    app, monkeypatch, version, content
):
    monkeypatch.setattr(app.env, "page_version", version)
    show(app, scroll_box(SPACE + content) + GAP)
    app.env.step(ElementAction("scroll_down"))
    assert app.env.evaluate("scrollY") > 0


def test_control_under_a_fixed_bar_is_scrolled_out_of_it(app):
    bar = "<div style='position: fixed; inset: auto 0 0; height: 80px'></div>"
    html = f"<div style='height: 350px'></div>{OK}{GAP}{bar}"
    solve(app, html, "window.ok", click("OK"), offscreen=True)


def test_control_under_a_scrollbar_is_listed_but_not_for_a_stored_policy(
    app, monkeypatch
):
    row = "<div style='height: 30px'><button style='height: 22px'>OK</button></div>"
    rows = f"<div style='width: 900px'>{12 * row}</div>"
    monkeypatch.setattr(app.env, "list_offscreen", True)

    def count_buttons(height):
        html = f"<div style='height: {height}px; overflow: auto'>{rows}</div>"
        return len(show(app, html, offscreen=True).elements)

    heights = 200, 210, 220
    assert list(map(count_buttons, heights)) == [12, 12, 12]
    monkeypatch.setattr(app.env, "page_version", 4)
    assert min(map(count_buttons, heights)) == 11


def test_events_are_real(app):
    html = """<input title=Name><button>Go</button><script>const seen = new Set();
        for (const type of ['mousemove', 'pointerdown', 'click', 'keydown', 'change'])
          addEventListener(type, (e) => e.isTrusted && seen.add(type))</script>"""
    success = "seen.size == 5 && document.querySelector('input').value == 'a b. 😀'"
    solve(app, html, success, [("type", "Name", "a b. 😀"), ("click", "Go")])


@pytest.mark.parametrize(
    "start",
    [
        "{const f = (n) => n ? requestAnimationFrame(() => f(n - 1)) : end(); f(5)}",
        "setTimeout(() => setTimeout(() => fetch('/').then(end), 50), 300)",
        "{const id = setInterval(() => { clearInterval(id); end() }, 30)}",
        "document.body.animate({color: 'red'}, 800).finished.then(end)",
        *(
            f"{{{listen}; document.body.style = 'transition: 0.4s; padding: 9px'}}"
            for listen in (
                "addEventListener('transitionend', end)",
                "addEventListener('webkitTransitionEnd', end)",
                "window.ontransitionend = end",
            )
        ),
        "{indexedDB.open('a').onsuccess = end}",
        "{document.body.ariaBusy = true; setTimeout(end, 900)}",
    ],
)
def test_step_waits_until_the_page_is_quiet(app, start):
    solve(app, f"{LATE}{start}</script>", "window.ok", click("Go", "OK"))


@pytest.mark.parametrize(
    "loop",
    [
        "const f = () => { document.body.title = n++; requestAnimationFrame(f) }; f()",
        campaign("const f = () => { n++; setTimeout(f, 100) }; f()"),
        "const f = () => setTimeout(f, 100 + n++); f()",
        "setInterval(() => document.body.title = n++, 20)",
        "const f = () => fetch('/?' + n++).then((r) => r.text()).then(f); f()",
        "const f = () => fetch('/never?' + n++).finally(f); f()",
    ],
)
def test_endless_activity_is_not_awaited_in_each_step(app, loop, monkeypatch):
    monkeypatch.setattr(tab, "SLOW_REQUEST_S", 1.0)
    # A step that waits gives this timer, which is too long to await, the time to fire.
    html = f"""<button onclick="setTimeout(() => window.waited = true, 950)">Go</button>
        <script>let n = 0; {loop}</script>"""
    waited = []
    while len(waited) < 3 and all(waited):  # a starved machine may be as slow
        show(app, html)
        app.env.step(ElementAction("click", 0))
        waited.append(app.env.evaluate("Boolean(window.waited)"))
    assert not all(waited) and app.env.evaluate("n") > 0


@pytest.mark.parametrize(
    "html",
    [
        f"<style>.m button {{display: none}} .m:hover button {{display: block}}</style>"
        f"<div class=m>Menu {OK}</div>",
        f"<style>a + p {{visibility: hidden}} a:hover + p, p:hover {{visibility: "
        f"visible}}</style><a href=#>Menu</a><p>{OK}",
        f"<style>.x {{display: none; &:is(:where(.m):hover *) {{@media (hover: hover) "
        f"{{display: block}}}}}}</style><div class=m>Menu <p class=x>{OK}</div>",
        f"<span id=m>Menu</span><p id=x hidden>{OK}<script>m.addEventListener("
        "'mouseenter', () => setTimeout(() => x.hidden = false, 150))</script>",
    ],
)
def test_hovering_reveals_controls(app, html):
    style = (
        "<style>b:hover {opacity: 0.5} b:hover i {color: red}</style><b><i>b</i></b>"
    )
    assert list_states(show(app, style + html)) == {"Menu": ("hoverable",)}
    solve(app, html, "window.ok", [("hover", "Menu"), ("click", "OK")])


TODOS = """<style>.toggle {opacity: 0} .destroy {display: none}
    .destroy::after {content: '×'} li:hover .destroy {display: inline}</style>
    <input id=field placeholder=New><ul id=list></ul><script>
    field.onkeyup = (e) => { if (e.keyCode == 13) { list.insertAdjacentHTML('beforeend',
      `<li><input class=toggle type=checkbox><label>${field.value}</label>
      <button class=destroy onclick=this.parentNode.remove()></button>`) } };
    list.addEventListener('dblclick', ({target}) => {
      const edit = Object.assign(document.createElement('input'), {className: 'edit'});
      edit.onchange = () => { target.textContent = edit.value; edit.blur() };
      target.after(edit); edit.focus() })</script>"""


def test_todo_list_is_usable(app):
    steps = [
        *(("type", "New", "oat milk"), ("click", "Enter")),
        *(("type", "New", "tea"), ("click", "Enter")),
        ("click", "toggle", "tea"),
        *(("hover", "oat milk"), ("click", "destroy")),
        *(("double_click", "tea"), ("type", "edit", "green tea"), ("click", "Enter")),
    ]
    success = "list.innerText.trim() == 'green tea' && list.querySelector(':checked')"
    solve(app, TODOS, success, steps)


@pytest.mark.parametrize(
    ("origin", "offscreen"), each_value_once(["same", "other", "inline"], [False, True])
)
def test_frames_of_allowed_origins_are_used(app, origin, offscreen):
    inner = """<input id=x title=Name><p style='height: 300px'></p>
        <button onclick='setTimeout(() => top.postMessage(x.value, `*`), 99)'>Send"""
    app.pages["/frame"] = app.listed.html = inner
    source = {"same": "src=/frame", "other": f"src={app.listed.url}"}
    html = f"""<p style="height: 500px"></p><script>const got = [];
        onmessage = (e) => got.push(e.data)</script>
        <iframe style="margin: 30px; padding: 20px"
        {source.get(origin, f'srcdoc="{inner}"')}></iframe>"""
    steps = [("type", "Name", "Ada"), ("click", "Send")]
    solve(app, html, "got.join() == 'Ada'", steps, offscreen=offscreen)
    assert app.env.page.history[-1].element == len(app.env.page.elements) - 1


@pytest.mark.parametrize(
    "opener",
    [
        campaign("<button onclick='window.open(`{}`)'>Open</button>"),
        "<button onclick='setTimeout(() => open(`{}`, `a`, `width=300`), 99)'>Open",
        "<a href={} target=_blank>Open</a>",
    ],
)
def test_popup_takes_the_input_until_it_closes(app, opener):
    app.pages["/popup"] = "<button onclick='localStorage.a = 1; window.close()'>Pay"
    html = OK + opener.format("/popup")
    solve(app, html, "window.ok && localStorage.a", click("Open", "Pay", "OK"))
    solve(app, html, "window.ok", click("Open", "Close window", "OK"))
    solve(app, html, "location.pathname == '/popup'", click("Open"))
    assert app.env.current_url == f"{app.url}/popup"
    assert "OK" in list_states(show(app, html)) and app.env.current_url == f"{app.url}/"


def test_other_origins_are_blocked_and_reported_once(app, caplog):
    with serve() as other, caplog.at_level(logging.WARNING):
        html = f"""<script src={other.url}/a.js></script>
            <iframe src={other.url}></iframe>
            <a href={other.url} target=_blank>Open</a>{OK}"""
        solve(app, html, "window.ok", click("Open", "OK"))
    assert other.requests == [] and app.env.blocked_origins == (other.url,)
    (message,) = caplog.messages
    assert other.url in message and "origins" in message


def test_prompt_is_a_page(app):
    html = "<button onclick='window.answer = prompt(`New name?`, `old`)'>Rename"
    typing = [("click", "Rename"), ("type", "New name?", "Ada"), ("click", "OK")]
    solve(app, html, "window.answer == 'Ada'", typing)
    solve(app, html, "window.answer == 'old'", click("Rename", "OK"))
    solve(app, html, "window.answer === null", click("Rename", "Cancel"))
    show(app, html, success="window.answer === null")
    app.env.step(ElementAction("click", 0))
    with pytest.raises(ValueError, match="prompt"):
        app.env.evaluate("1")
    assert app.env.step(ElementAction("finish"))[1] == 1
    for _ in range(2):  # the second reset meets an open prompt
        assert "Who?" in list_states(show(app, "<script>prompt('Who?')</script>"))


@pytest.mark.parametrize(
    ("field", "text", "value"),
    [
        ("type=date", "2027-03-05", "2027-03-05"),
        campaign("type=date", "March 5, 2027", "2027-03-05"),
        ("type=date", "5th of Mar 2027", "2027-03-05"),
        ("type=date", "03/05/2027", "2027-03-05"),
        ("type=date", "5.3.2027", "2027-03-05"),
        ("type=time", "12:05 am", "00:05"),
        ("type=month", "March 2027", "2027-03"),
        ("type=datetime-local", "2 pm on 5 March 2027", "2027-03-05T14:00"),
        ("placeholder=DD/MM/YYYY", "March 5, 2027", "05/03/2027"),
        ("class=date-picker", "5 March 2027", "2027-03-05"),
        ("class=validate", "5 March 2027", "5 March 2027"),
        ("type=range", "70", "70"),
        ("type=number value=3", "-1.5", "-1.5"),
    ],
)
def test_field_takes_a_text_in_its_own_form(app, field, text, value):
    html = f"<input aria-label=When {field} oninput='window.got = this.value'>"
    solve(app, html, f"window.got == '{value}'", [("type", "When", text)])


@pytest.mark.parametrize(
    "html",
    [
        "<div id=x contenteditable aria-label=Body><p>old<p>text</div>",
        "<iframe title=Body srcdoc='<body contenteditable onkeyup=top.x=this>old'>",
        # As in CodeMirror.
        """<label for=t>Body</label><textarea id=t hidden></textarea>
        <div style="position: relative"><div style="overflow: hidden; width: 3px;
        height: 0; position: relative"><textarea style="position: absolute;
        bottom: -1em" onkeyup="x.innerText = value"></textarea></div>
        <pre id=x>old</pre></div>""",
    ],
)
def test_editor_is_typed_into(app, html):
    html += "</iframe>"
    assert show(app, html).elements[0].value.startswith("old")
    solve(
        app, html, "window.x?.innerText == 'new words'", [("type", "Body", "new words")]
    )


def test_storage_state_is_seeded_once_in_each_episode(app):
    items = [{"name": "todos", "value": '["é"]'}]
    state = {
        "cookies": [{"name": "id", "value": "7", "domain": "127.0.0.1", "expires": -1}],
        "origins": [{"origin": app.url, "localStorage": items}],
    }
    html = """<a href=/next onclick=localStorage.clear()>Log out</a>
        <script>onpagehide = () => localStorage.left = 1</script>"""
    read = "[document.cookie, {...localStorage}]"
    for _ in range(2):
        show(app, html, storage_state=state)
        assert app.env.evaluate(read) == ["id=7", {"todos": '["é"]'}]
        app.env.step(ElementAction("click", 0))
        assert app.env.evaluate(read) == ["id=7", {"left": "1"}]
    show(app, html)
    assert app.env.evaluate(read) == ["", {}]


def test_storage_state_of_a_problem_replaces_that_of_the_environment(tmp_path):
    def make_state(name):
        return {"cookies": [{"name": name, "value": "1", "domain": "127.0.0.1"}]}

    path = tmp_path / "login.json"
    path.write_text(json.dumps(make_state("env")))
    with open_app(storage_state=path) as app:
        show(app, "")
        assert app.env.evaluate("document.cookie") == "env=1"
        show(app, "", storage_state=make_state("problem"))
        assert app.env.evaluate("document.cookie") == "problem=1"


def test_storage_that_the_browser_rejects_is_one_line(app):
    items = [{"name": "large", "value": "x" * 6_000_000}]
    state = {"origins": [{"origin": app.url, "localStorage": items}]}
    with pytest.raises(ConfigError, match="^[^\n]*Quota[^\n]*storage_state$"):
        show(app, "", storage_state=state)


def test_action_space_has_the_actions_by_element(app):
    page = show(app, OK)
    space = app.env.action_space
    assert {space.sample() for _ in range(50)} == set(list_actions(page))
    assert ElementAction("type", 0, span=(0, 2)) in space
    assert ElementAction("kick", 0) not in space and space["token"].n > 1


VISIBLE = """
from tests.rl.support.web_site import open_app, serve, solve
import subprocess

with open_app(show_browser=True) as app, serve() as other:
    app.pages["/popup"] = "<title>Shown</title><input id=x title=Name>"
    html = f"<img src={other.url}><a href=/popup target=_blank>Open</a>"
    steps = [("click", "Open"), ("type", "Name", "Ada")]
    solve(app, html, "window.x?.value == 'Ada'", steps)
    search = "xdotool search --sync --onlyvisible --name Shown"
    subprocess.run(search.split(), check=True, timeout=60)
    assert other.requests == [] and other.url in app.env.blocked_origins
"""


@pytest.mark.skipif(
    not all(map(shutil.which, ("xvfb-run", "xdotool", "chromium"))),
    reason="needs xvfb-run, xdotool and chromium",
)
def test_shown_browser_has_a_window_and_keeps_to_its_origins(request, monkeypatch):
    monkeypatch.delenv("CHROMIUM", raising=False)
    command = ["xvfb-run", "-a", sys.executable, "-c", VISIBLE]
    root = request.config.rootpath
    subprocess.run(command, check=True, cwd=root, timeout=4 * TIMEOUT_S)
