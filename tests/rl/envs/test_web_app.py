"""Tests of actions by element in Chromium: an application, MiniWoB++ and BrowserGym."""

import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from jaxlab import config, rl
from jaxlab.rl.config import Curation, ElementPolicy, Envs, RLRun, Rollout
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs import Action, Crash, Kind, WebAppEnv, WebProblem
from jaxlab.rl.envs.elements import decode_page, list_actions
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.web import chromium
from jaxlab.rl.envs.web.miniwob_tasks import ELEMENT_TASKS
from jaxlab.rl.evaluation.evaluate import run_episode
from jaxlab.rl.seeds import FIRST_EVAL_SEED
from tests.rl.support.requirements import TIMEOUT_S, needs_browser
from tests.rl.support.web_site import serve

pytestmark = [pytest.mark.slow, needs_browser]


@pytest.fixture(scope="module")
def app():
    """Yields a server whose `env` starts its `problem`, and may reach `listed`."""
    with serve() as server, serve() as server.listed:
        options = {"size": (300, 400), "timeout": TIMEOUT_S}
        with WebAppEnv(
            server.url,
            lambda *_: server.problem,
            origins=[server.listed.url],
            **options,
        ) as server.env:
            server.env.use_elements("marked")
            yield server


def solve(app, html, *problem, **options):
    app.html, app.problem = html, WebProblem(*problem, **options)
    episode = run_episode(app.env, "oracle", None, "task", 0)
    assert episode.success, (episode, app.env.page)


def test_only_visible_enabled_controls_are_listed(app):
    app.problem = WebProblem("Öffne", "false")
    app.html = """<label>Größe <input value=1></label> <button disabled>a</button>
        <label><input type=checkbox checked hidden>同意</label> <a href=/ hidden>b</a>
        <p style="position:relative"><button>covered</button>
        <i style="position:absolute;inset:0"></i></p> <b id=x>own</b> <p id=y></p>
        <script>x.addEventListener('click', () => {});
        y.attachShadow({mode: 'open'}).innerHTML = '<button>shadow</button>'</script>"""
    observation, _ = app.env.reset(seed=0)
    assert observation in app.env.observation_space
    page = decode_page(observation["text"])
    assert page.instruction == "Öffne"
    assert [element[:5] for element in page.elements] == [
        (0, "textbox", "Größe", ("editable", "clearable"), "1"),
        (1, "checkbox", "同意", ("checked",), ""),
        (2, "button", "own", (), ""),
        (3, "button", "shadow", (), ""),
    ]
    assert decode_page(app.env.step(ElementAction("click", 9))[0]["text"]) == page
    page = decode_page(app.env.step(ElementAction("click", 1))[0]["text"])
    assert page.elements[1].state == () and page.history[0].element == 1
    left, top, *_ = page.elements[0].box
    app.env.step(Action(Kind.CLICK, (left + 0.02, top + 0.02)).to_dict())
    assert "focused" in app.env.page.elements[0].state
    assert app.env.step(ElementAction("finish"))[1:3] == (0.0, True)


def test_form_is_filled_scrolled_and_submitted_by_one_of_equal_buttons(app):
    html = """<form onsubmit="return confirm('?')" target=_blank>
        <input name=a aria-label=Name value=old>
        <select name=b title=Size><option>S<option>L</select>
        <ul style="padding-top:500px;background:red">
        <li>one <button name=c>削除</button>
        <li>two <button name=d>削除</button></ul></form>"""
    steps = ("type", "Name", "ë"), ("select", "Size", "L"), ("click", "削除", "two")
    solve(app, html, 'Enter "ë"', lambda: "/?a=%C3%AB&b=L&d=" in app.requests, steps)
    assert "scroll_down" in [past.kind for past in app.env.page.history]
    app.env.reset(seed=0)
    image = app.env.step(ElementAction("scroll_down"))[0]["image"]
    assert image[5, 200].tolist() == [255, 0, 0]


def test_step_awaits_timers_and_requests_and_reset_clears_storage(app):
    html = """<input id=x title=New><script>
        const clean = !localStorage.a && !sessionStorage.a && document.cookie == 'id=7';
        localStorage.a = sessionStorage.a = document.cookie = 'a=1';
        const save = async () => document.title = await (await fetch('/')).text();
        x.onkeydown = (e) => { if (e.key == 'Enter') setTimeout(save, 50) }</script>"""
    steps = [("type", "New", "milk"), ("click", "Enter")]
    for path in ("", "", "#/all"):
        success = "clean && document.title"
        solve(app, html, "Add milk", success, steps, path, cookies={"id": "7"})


def test_only_listed_origins_are_reached(app):
    with serve() as other:
        html = f"""<img src={other.url}/image><iframe src={other.url}/frame></iframe>
            <img src=/redirect?{other.url}/image> <a href={other.url}>out</a>
            <a href=/redirect?{other.url}>via</a> <a href={app.listed.url}/in>in</a>
            <script>fetch('{other.url}'); new WebSocket('ws{other.url[4:]}');
            new WebSocket('ws{app.listed.url[4:]}/socket');
            navigator.sendBeacon('{other.url}'); open('{other.url}')</script>"""
        steps = [("click", name) for name in ("out", "via", "in")]
        solve(app, html, "Go", "location.pathname == '/in'", steps)
        app.problem = WebProblem("Go", "false", path=f"/redirect?{other.url}")
        with pytest.raises(Crash, match="did not load.*origins"):
            app.env.reset(seed=0)
    assert other.requests == [] and "/socket" in app.listed.requests


def test_episode_has_the_application_alone_and_a_crash_loses_only_it(app):
    app.html, app.problem = "", WebProblem("Go", "false")
    app.env.reset(seed=0)
    with WebAppEnv(app.url, pytest.fail, timeout=0.05) as second:
        with pytest.raises(Crash, match="busy"):
            second.reset(seed=0)
    app.env.abort()
    with pytest.raises(Crash):
        app.env.step(ElementAction("click", 0))
    solve(app, "<a href=/b>b</a>", "Go", "location.pathname == '/b'", [("click", "b")])


@pytest.fixture(scope="module")
def miniwob():
    arguments = {"timeout": TIMEOUT_S, "held_out": 0.25}
    options = {"max_steps": 30, "elements": True, "screenshots": "none"}
    with make_env(Envs("jaxlab/MiniWoB-v0", arguments=arguments, **options)) as env:
        yield env


@pytest.mark.parametrize(
    "task",
    [*ELEMENT_TASKS, "click-checkboxes-large", "choose-list"],
)
def test_expert_solves_miniwob_whatever_came_before(miniwob, task):
    for seed in range(2):
        first, rng = miniwob.reset(seed=seed, options={"task": task})[0], Random(seed)
        for _ in range(5):
            if miniwob.step(rng.choice(list_actions(miniwob.unwrapped.page)[1:]))[2]:
                break
        assert miniwob.reset(seed=seed)[0]["text"] == first["text"]
        assert run_episode(miniwob, "oracle", None, task, seed).success


@pytest.mark.parametrize("task", ["social-media-all", "book-flight-nodelay"])
def test_miniwob_with_offscreen_elements_repeats_and_needs_no_scrolling(
    miniwob, task, monkeypatch
):
    env = miniwob.unwrapped
    monkeypatch.setattr(env, "list_offscreen", True)

    def roll_out(choose):
        miniwob.reset(seed=3, options={"task": task})
        pages = [env.page]
        while not env.outcome and len(pages) < 15:
            miniwob.step(choose())
            pages.append(env.page)
        return pages

    def roll_out_randomly(rng):
        return roll_out(lambda: rng.choice(list_actions(env.page)[1:]))

    assert roll_out_randomly(Random(0)) == roll_out_randomly(Random(0))
    *_, before_last, last = roll_out(env.oracle_action)
    assert env.outcome == "solved"
    assert {past.kind for past in last.history} <= {"click", "type"}
    assert any("offscreen" in element.state for element in before_last.elements)
    flights = [e for e in before_last.elements if e.name.startswith("Book flight")]
    assert all(flight.context.count("Duration") == 1 for flight in flights)
    assert bool(flights) == task.startswith("book")


def test_held_out_problems_never_occur_in_training(miniwob):
    def sample(first):
        seeds, task = range(first, first + 15), {"task": "use-spinner"}
        return {miniwob.reset(seed=s, options=task)[0]["text"] for s in seeds}

    assert not sample(0) & sample(FIRST_EVAL_SEED)  # the task has 20 problems


OWN_TASK = """
from browsergym.core.registration import register_task
from browsergym.core.task import AbstractBrowserTask

class Add(AbstractBrowserTask):
    def setup(self, page):
        page.set_content("<button onclick='document.title = +event.isTrusted'>Añadir")
        return "Añade uno.", {}

    def validate(self, page, chat_messages):
        return float(page.title() == "1"), page.title() == "1", "", {}

class Rename(Add):
    def setup(self, page):
        page.set_content("<iframe srcdoc='<input onkeyup=top.document.title=value>'>"
                         "</iframe>")
        return "Escribe 1.", {}

register_task("todo.add", Add)
register_task("todo.rename", Rename)
"""


@pytest.fixture
def own_task(tmp_path, monkeypatch):
    """Returns the name of a user's BrowserGym task, whose browsers are offline."""
    browser, offline = tmp_path / "browser", "'--host-resolver-rules=MAP * ~NOTFOUND'"
    browser.write_text(f'#!/bin/sh\nexec {chromium.find_browser()} {offline} "$@"\n')
    browser.chmod(0o755)
    monkeypatch.setenv("CHROMIUM", str(browser))
    monkeypatch.setenv("PLAYWRIGHT_BROWSERS_PATH", str(tmp_path))
    (tmp_path / "own_task.py").write_text(OWN_TASK)
    monkeypatch.syspath_prepend(tmp_path)
    return "own_task:browsergym/todo.add"


def browsergym_envs(task, **fields):
    arguments = {"slow_mo": 0, "pre_observation_delay": 0.0, "timeout": 60_000}
    options = {"hosts": 1, "slots": 2, "max_steps": 1, "step_timeout": 240.0}
    return Envs(
        "jaxlab/BrowserGym-v0", (task,), arguments=arguments, **options | fields
    )


@pytest.mark.requires("browsergym")
def test_own_browsergym_task_is_evaluated(own_task, tmp_path):
    envs = browsergym_envs(own_task, elements=True, screenshots="marked")
    config.save(RLRun(envs=envs), tmp_path / "config.json")
    report = rl.evaluate_run(tmp_path, (), [FIRST_EVAL_SEED], ["random"])
    assert report["success"]["random"]["mean"] == 1  # there is one button


@pytest.mark.requires("browsergym")
def test_browsergym_runs_in_several_threads(own_task):
    """One thread clicks, while the other types a span into a frame."""
    both_started = threading.Barrier(2, timeout=4 * TIMEOUT_S)

    def roll_out(task, action):
        with make_env(browsergym_envs(task, elements=True, screenshots="none")) as env:
            env.reset(seed=0)
            both_started.wait()
            return env.step(action)[1]

    tasks = own_task, own_task.replace("add", "rename")
    actions = ElementAction("click", 0), ElementAction("type", 0, span=(8, 9))
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(roll_out, tasks, actions)) == [1, 1]


@pytest.mark.requires("browsergym")
@pytest.mark.campaign
def test_own_browsergym_task_trains_in_several_threads(own_task, tmp_path):
    """Trains on the environments of `test_browsergym_runs_in_several_threads`."""
    run = RLRun(
        out=str(tmp_path / "run"),
        steps=1,
        groups=1,
        policy=ElementPolicy(text_encoder=None),
        envs=browsergym_envs(own_task, screenshots="none"),
        rollout=Rollout(workers=1, buckets=(1,)),
        curation=Curation(n_max=2, keep_uninformative=True),
    )
    rl.train(run)
    report = rl.evaluate_run(run.out, (), [FIRST_EVAL_SEED], ["policy"])
    assert report["step"] == 1 and report["seen"]["fraction"] == 1
