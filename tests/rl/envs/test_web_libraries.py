"""Tests of the browser driver on real builds of component libraries, from npm.

Pages of Ant Design, Element Plus, Bootstrap and Shoelace are solved, and their roles
and names are compared with Chromium's accessibility tree. The jobs in `widgets/` check
the value that a widget saves, and `editors/` has Quill, CodeMirror and Ace.
"""

import fcntl
import hashlib
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from jaxlab.rl.envs.web.solutions import follow_step
from tests.rl.support.requirements import TIMEOUT_S, needs_browser
from tests.rl.support.web_site import open_app, show, solve
from tests.support.cases import campaign, campaign_except

pytestmark = [
    pytest.mark.slow,
    needs_browser,
    pytest.mark.skipif(not shutil.which("npm"), reason="needs npm"),
]

SOURCES = Path(__file__).with_name("libraries")
ENTRIES = ("antd.jsx", "element.js", "bootstrap.js", "shoelace.js")
WIDGETS = Path(__file__).with_name("widgets")
WIDGET_ENTRIES = ("mui.jsx", "radix.jsx", "plain.jsx", "grid.jsx")
JOBS = json.loads((WIDGETS / "jobs.json").read_text())
EDITORS = Path(__file__).with_name("editors")


def click(*names):
    return [("click", name) for name in names]


SELECT = "Tiger", click("Animal", "Tiger")
LONG_LIST = "City 30", click("City", "City 30")
SEARCH = "City 177", [("type", "City", "177"), ("click", "City 177")]
AUTOCOMPLETE = "Tiger", [("type", "Animal", "Ti"), ("click", "Tiger")]
DATE = "2027-03-05", [("type", "Due", "March 5, 2027"), ("click", "Enter")]
FORM_STEPS = [("type", "Title", "oat milk"), ("type", "Count", "12")]
FORM = (
    "oat milk,12,true,true,Dog",
    FORM_STEPS + click("Public", "Urgent", "Dog", "Save"),
)
MODAL = "0", click("Open", "OK")  # the page behind it has not scrolled
DRAWER = "a b", [("click", "Open"), ("type", "Note", "a b"), ("click", "Enter")]
HOVER_MENU = "Dog", [("hover", "More"), ("click", "Dog")]
PANELS = "Dog", click("Dog", "Feed")
PAGES = {
    "antd-select": SELECT,
    "antd-multiple": ("Cat,Tiger", click("Animal", "Cat", "Tiger")),
    "antd-virtual": LONG_LIST,
    "antd-search": SEARCH,
    "antd-autocomplete": AUTOCOMPLETE,
    "antd-cascader": ("Pets,Dog", click("Kind", "Pets", "Dog")),
    "antd-date": DATE,
    "antd-form": FORM,
    "antd-modal": MODAL,
    "antd-drawer": DRAWER,
    "antd-popconfirm": ("Bo", [("click", "Delete", "Bo"), ("click", "OK")]),
    "antd-selection": ("Bo", [("click", "Select row", "Bo")]),
    "antd-cards": ("Bo", [("click", "delete", "Bo")]),
    "antd-dropdown": HOVER_MENU,
    "antd-menu": ("Dog", [("hover", "Pets"), ("click", "Dog")]),
    "antd-tabs": PANELS,
    "antd-tree": ("Dog", click("caret-down", "Dog")),
    "antd-pagination": ("4", click("Page 3", "Next Page")),
    "element-select": SELECT,
    "element-long": LONG_LIST,
    "element-search": SEARCH,
    "element-virtual": LONG_LIST,
    "element-autocomplete": AUTOCOMPLETE,
    "element-date": DATE,
    "element-form": FORM,
    "element-modal": MODAL,
    "element-drawer": DRAWER,
    "element-message": (
        "Ada",
        [("click", "Rename"), ("type", "New name", "Ada"), ("click", "OK")],
    ),
    "element-popconfirm": ("Bo", [("click", "Delete", "Bo"), ("click", "Yes")]),
    "element-dropdown": HOVER_MENU,
    "element-menu": ("Dog", click("Pets", "Dog")),
    "element-tabs": PANELS,
    "element-tree": ("Dog", click("Pets", "Dog")),
    "element-pagination": ("4", click("page 3", "Go to next page")),
    "bootstrap-modal": MODAL,
    "bootstrap-drawer": DRAWER,
    "bootstrap-rows": ("Bo", [("click", "Actions", "Bo"), ("click", "Delete", "Bo")]),
    "bootstrap-tabs": PANELS,
    "bootstrap-accordion": PANELS,
    "bootstrap-form": FORM,
    "shoelace-select": SELECT,
    "shoelace-long": LONG_LIST,
    "shoelace-form": FORM,
    "shoelace-modal": MODAL,
    "shoelace-drawer": DRAWER,
    "shoelace-dropdown": ("Dog", [("click", "More"), ("hover", "Pets"), *click("Dog")]),
    "shoelace-tabs": PANELS,
    "shoelace-accordion": PANELS,
    "shoelace-tree": ("Dog", click("expand", "Dog")),
}
"""By library and page: the result that it must report, and the steps to it."""
IN_CI = """
    antd-virtual antd-date antd-popconfirm antd-cards antd-menu element-autocomplete
    element-form bootstrap-modal shoelace-long shoelace-tree
""".split()
"""Pages of every library, which together have each kind of step."""


def build_bundles(sources, *arguments):
    """Returns esbuild's files by URL path; they are cached by their sources."""
    content = b"".join(path.read_bytes() for path in sorted(sources.glob("*.js*")))
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    folder = cache / "jaxlab-tests" / hashlib.sha256(content).hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # other workers may be building them
        if not (folder / "bundles").exists():
            work = shutil.copytree(sources, folder / "work", dirs_exist_ok=True)
            install = "npm ci --ignore-scripts --no-audit --no-fund --prefer-offline"
            bundle = "node_modules/.bin/esbuild --bundle --minify --outdir=bundles"
            for command in (install.split(), [*bundle.split(), *arguments]):
                subprocess.run(command, cwd=work, check=True, timeout=10 * TIMEOUT_S)
            (work / "bundles").rename(folder / "bundles")
            shutil.rmtree(work)
    return {f"/{path.name}": path.read_bytes() for path in folder.glob("bundles/*")}


@pytest.fixture(scope="module")
def app():
    files = build_bundles(SOURCES, *ENTRIES)
    with open_app() as server:
        server.files = {"/antd.css": b" "} | files
        yield server


def compare_with_chromium(env):
    """Returns the elements' roles and names, and those in the accessibility tree."""
    tab = env._windows.current

    def call(method, **params):
        return tab.call((method, params), timeout=TIMEOUT_S)[0]

    tree = call("Accessibility.getFullAXTree")["nodes"]
    nodes = {node.get("backendDOMNodeId"): node for node in tree if not node["ignored"]}
    pairs = []
    for element in env.page.elements:
        script = f"jaxlabPage.controlAt({element.id})"
        handle = call("Runtime.evaluate", expression=script)["result"].get("objectId")
        node = handle and call("DOM.describeNode", objectId=handle)["node"]
        if expected := node and nodes.get(node["backendNodeId"]):
            name = " ".join(expected["name"]["value"].split())[:100]
            role = expected["role"]
            # The driver has fallbacks for an empty name, and a role outside of ARIA.
            role = role["value"] if role["type"] == "role" else element.role
            pairs.append((element[1:3], (role, name or element.name)))
    return pairs


@pytest.mark.parametrize("page", campaign_except(PAGES, *IN_CI))
def test_page_is_solved_and_named_as_in_chromium(app, page):
    library, name = page.split("-")
    result, steps = PAGES[page]
    html = (
        f"<link rel=stylesheet href=/{library}.css><script src=/{library}.js></script>"
    )
    pairs = []
    solve(
        app,
        html,
        f"window.result == '{result}'",
        steps,
        path=f"?{name}",
        # Without the listing of off-screen controls, the solution has to scroll.
        offscreen=name not in ("modal", "long"),
        after_step=lambda: pairs.extend(compare_with_chromium(app.env)),
    )
    assert [pair for pair in pairs if pair[0] != pair[1]] == []
    assert pairs or page == "antd-cards"  # which has only icons


@pytest.mark.campaign
@pytest.mark.parametrize("name", JOBS)
def test_widget_saves_the_value(app, name):
    """CI has a small page for each kind of widget in test_web_keyboard.py."""
    job = JOBS[name]
    bundle, widget = job["page"].split("#")
    app.files |= build_bundles(WIDGETS, "--jsx=automatic", *WIDGET_ENTRIES)
    app.files["/cities"] = b'["Oslo"]'
    html = f"""<link rel=stylesheet href=/{bundle}.css><div id=app></div>
        <script src=/{bundle}.js></script>"""
    check = (
        f"JSON.stringify(window.saved) == JSON.stringify({json.dumps(job['saved'])})"
    )
    solve(app, html, check, job["steps"], path=f"?{name}#{widget}", offscreen=True)


EDITOR_TEXTS = [
    "Call Anna today",
    "1. Call Anna",
    "- buy milk",
    "<b>Sale</b> ends today",
    "f(a[0], {b: 1})",
    "sorry :( see you",
]
"""Given their keys, editors make lists of these, or close their tags and brackets."""
COMBINED_TEXTS = ["1. <b>Call</b> f(a[0], {b: 1}) :(", "- sorry :( see <b>"]
"""For CI: two texts with all of those shortcuts, and with one at their last key."""


@pytest.fixture(scope="module")
def editor_app():
    with open_app() as server:
        server.files = build_bundles(EDITORS, "editors.js")
        yield server


@pytest.mark.parametrize("editor", ["quill", "codemirror", "ace"])
@pytest.mark.parametrize("texts", [COMBINED_TEXTS, campaign(EDITOR_TEXTS)])
def test_editor_saves_the_text(editor_app, editor, texts):
    """Each text replaces an earlier one, but the last goes into an empty editor."""
    env = editor_app.env
    html = f"""<link rel=stylesheet href=/editors.css><div id=box></div>
        <script src=/editors.js></script>
        <script>const read = editors.{editor}(box, 'An old\\n(note)')</script>"""
    quoted = " and ".join(f'"{text}"' for text in texts)
    show(editor_app, html, f"Write {quoted}")

    def act(kind, *text):
        # Ace's name includes the caret's row.
        name = next(x.name for x in env.page.elements if x.role == "textbox")
        env.step(follow_step(env.page, (kind, name, *text)))
        return env.evaluate("read()")

    *first, last = texts
    assert [act("type", text) for text in first] == first
    assert act("type", first[-1]) == first[-1]  # although the value does not change
    assert act("clear") == ""
    assert act("type", last) == last
