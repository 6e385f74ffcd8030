"""Tests of the dashboard in Chromium, on a run of a to-do list without a trainer."""

import contextlib
import math
import time
from types import SimpleNamespace

import numpy as np
import pytest

from jaxlab.rl import messages
from jaxlab.rl.config import Curation, ElementPolicy, Envs, RLRun, resolve_defaults
from jaxlab.rl.dashboard import server, take_over
from jaxlab.rl.dashboard.metrics import RunStats, format_status
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster import host
from jaxlab.rl.env_cluster.host import EnvSlot, HostSpec
from jaxlab.rl.envs import WebAppEnv, WebProblem
from jaxlab.rl.envs.elements import Element, Page, encode_page
from jaxlab.rl.envs.marks import BLANK_SHAPE, to_display_image
from jaxlab.rl.runtime.coordinator import Coordinator
from jaxlab.rl.runtime.progress import LEARNING
from jaxlab.system import web
from jaxlab.training.signals import Stopped
from tests.rl.support import web_site
from tests.rl.support.browser import BrowserPage
from tests.rl.support.requirements import TIMEOUT_S
from tests.support.waiting import PATIENCE_S

HTML = """<input title=New><ul></ul><script>
for (const item of location.search.slice(1).split(',')) {
  const row = `<li><span>${item}</span> <button>Delete</button>`;
  document.querySelector('ul').insertAdjacentHTML('beforeend', row);
}
onclick = ({ target }) => target.matches('button') && target.parentNode.remove();
</script>"""
READ_PICTURE = """(() => {
  const canvas = document.createElement('canvas');
  canvas.getContext('2d').drawImage($('screen'), 0, 0);
  return canvas.toDataURL();
})()"""


def make_env(url):
    def reset(task, rng):
        items = [f"item{n}" for n in rng.sample(range(10_000), 4)]
        left = "[...document.querySelectorAll('span')].map((x) => x.innerText)"
        check = f"{left} == '{','.join(items[:2] + items[3:])}'"
        return WebProblem(f'Delete "{items[2]}".', check, path="?" + ",".join(items))

    return WebAppEnv(url, reset, size=(300, 640), exclusive=False, timeout=TIMEOUT_S)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Yields a run whose only environment waits for the user, as it has no worker."""
    out = tmp_path_factory.mktemp("run")
    keys = messages.new_keys()
    with contextlib.ExitStack() as stack:
        # A request that was left to the workers reaches the user when it is repeated.
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(host, "MAX_RESEND_INTERVAL_S", 0.1)
        site = stack.enter_context(web_site.serve())
        site.html = HTML
        envs = Envs(
            f"{__name__}:make_env",
            ("delete",),
            arguments={"url": site.url},
            hosts=1,
            slots=1,
            screenshots="none",
            require_finish=False,
        )
        config = RLRun(
            out=str(out),
            groups=50,
            dashboard_port=0,
            policy=ElementPolicy(text_encoder=None),
            envs=envs,
            curation=Curation(n_max=2, own_seeds=True, dynamic_length=False),
        )
        config = resolve_defaults(config)
        store = stack.enter_context(Store(out))
        store.publish(0, 0, "weights/0", "00")
        coordinator = Coordinator(config, stack.enter_context(messages.listen(keys)))
        writer = coordinator.store_writer
        writer.thread.start()
        stack.callback(writer.thread.join, PATIENCE_S)
        stack.callback(writer.inbox.put, ("stop", None))
        (out / "spool").mkdir()
        slot = EnvSlot(HostSpec("host0", keys, config.envs, str(out / "spool")), 0)
        stack.callback(slot.thread.join, PATIENCE_S)
        stack.callback(slot.abandoned.set)
        stats = RunStats(config)
        stats.record_progress({"step": 0})
        dashboard = stack.enter_context(server.serve(coordinator, stats))

        def tick():
            coordinator.step(0.02)
            stats.record_trajectories(coordinator.stored)
            coordinator.stored = []
            dashboard.tick()

        yield SimpleNamespace(
            coordinator=coordinator,
            stats=stats,
            store=store,
            tick=tick,
            address=dashboard.address,
        )


@pytest.fixture
def page(run, browser, monkeypatch):
    """Yields the dashboard's page; the run advances while a test waits for it."""
    monkeypatch.setattr(take_over, "IDLE_TIMEOUT_S", math.inf)
    monkeypatch.setattr(take_over, "ABSENCE_TIMEOUT_S", math.inf)
    page = BrowserPage(browser, run.address, run.tick)
    page.wait("document.querySelector('.take:enabled')")
    yield page
    page.assert_no_script_errors()


def take(page):
    """Takes over, and returns the item that the instruction names."""
    page.click(".take")
    return wait_for_turn(page)


def wait_for_turn(page):
    page.wait("state?.problem && !state.problem.outcome && !$('problem').inert")
    return page.find("#instruction").text.split('"')[1]


@pytest.mark.slow
def test_solved_episode_is_the_users_and_the_next_has_its_own_picture(run, page):
    item = take(page)
    rows = [x.text for x in page.driver.find_elements("css selector", "#elements li")]
    assert len([row for row in rows if "Delete" in row and "item" in row]) == 4
    assert not page.find("#restart").is_displayed()
    picture = page.wait(READ_PICTURE)
    page.click(f".box[title*='Delete'][title*='{item}']")
    page.wait("$('message').textContent.startsWith('Solved')")
    assert not page.find("#screen").is_displayed()  # it would still have the item

    page.click("#next")
    assert wait_for_turn(page) != item
    assert page.wait(READ_PICTURE) != picture
    page.click("#finish")
    page.wait("$('message').textContent.startsWith('Not solved')")

    assert run.stats.stored >= 2 and run.stats.success_rates() == {}
    assert queries.recent_results(run.store.database, "delete", 9) == []
    assert queries.task_stats(run.store.database, "delete").rewards == []
    assert queries.success_history(run.store.database, "delete") == []
    page.click("#quit")
    page.wait("$('tasks').textContent.includes('no rollouts yet')")
    assert not run.coordinator.manual_slots
    page.click("#show-stored")
    page.wait("$('episodes').rows.length >= 3")
    assert "self" not in page.find("#episodes").text
    page.click("tr[data-episode='pool/1']")
    page.wait("$('replay-text').textContent.includes('human')")
    assert page.find("#replay .mark").is_displayed()
    assert "the end" not in page.find("#replay-actions").text


@pytest.mark.slow
def test_reload_keeps_control_and_a_closed_page_releases_it(run, page, monkeypatch):
    item = take(page)
    page.find("#text").send_keys("Bob\n")
    page.wait("$('error').textContent.includes('not a part of the instruction')")
    page.find("#text").clear()
    page.find("#text").send_keys(f" {item} \n")
    page.wait(f"""$('element-0').textContent.includes('= "{item}"')""")
    page.driver.refresh()
    assert wait_for_turn(page) == item
    assert page.find("#steps").text.startswith(f'type "{item}"')

    page.driver.back()
    page.wait("document.querySelector('.take')?.textContent == 'Continue'")
    monkeypatch.setattr(take_over, "ABSENCE_TIMEOUT_S", 0.0)
    page.wait("document.querySelector('.take').textContent == 'Take over'")
    assert not run.coordinator.manual_slots and not run.coordinator.watched


@pytest.mark.slow
def test_late_action_is_rejected_and_a_release_is_shown(page, monkeypatch):
    take(page)
    command = {"do": "act", "action": {"kind": "finish"}, "revision": "earlier"}
    script = """window.reply = null;
        fetch(urlOf('command'), { method: 'POST', body: JSON.stringify(arguments[0]) })
          .then(async (response) => { reply = await response.json(); });"""
    page.driver.execute_script(script, command)
    assert "had changed" in page.wait("reply?.error")
    monkeypatch.setattr(take_over, "IDLE_TIMEOUT_S", 0.0)
    page.wait("$('notice').innerText.includes('The policy controls')")
    assert not page.find("#problem").is_displayed()
    monkeypatch.setattr(take_over, "IDLE_TIMEOUT_S", math.inf)
    page.click("#take")
    page.wait("state.is_active")


@pytest.mark.slow
def test_pause_is_a_labelled_button_and_is_reported(run, page):
    assert page.find("#tasks button").text == "Pause"
    page.click("#tasks button")
    page.wait("$('note').innerText.includes('Every task is paused')")
    assert page.find("#tasks b").text == "delete (paused)"
    assert run.coordinator.log_lines[-1].startswith("paused tasks: delete")
    assert format_status(run.coordinator, run.stats).endswith("paused: delete")
    page.click("[aria-label='Resume delete']")
    page.wait("$('note').hidden")


@contextlib.contextmanager
def serve_until_killed(coordinator, stats):
    listener = web.listen(0)
    dashboard = server.Dashboard(coordinator, stats, listener.getsockname()[1])
    with web.serve_in_thread(dashboard.build_app(), listener):
        yield dashboard


@pytest.mark.slow
@pytest.mark.parametrize(
    ("serve", "error", "status"),
    [
        (server.serve, None, "finished"),
        (server.serve, Stopped(["SIGTERM"], "update 1"), "stopped"),
        (server.serve, ZeroDivisionError(), "failed"),
        (serve_until_killed, None, "disconnected"),
    ],
)
def test_page_shows_how_the_run_has_ended(run, page, serve, error, status):
    stats = RunStats(run.coordinator.run)
    for step in 0, 1:
        stats.progress.update(LEARNING, step, time.monotonic() + 100 * step)
    with contextlib.suppress(Stopped, ZeroDivisionError):
        with serve(run.coordinator, stats) as dashboard:
            page.driver.get(dashboard.address)
            page.wait("$('phases').textContent.includes('left')")
            if error is not None:
                raise error
    page.wait(f"$('state').textContent.startsWith('{status}')")
    assert "left" not in page.find("#phases").text
    assert not page.find(".take").is_enabled()
    assert not page.find("#tasks button").is_enabled()
    assert page.find("#live").value_of_css_property("opacity") != "1"


@pytest.mark.parametrize("left", [0.05, 0.8])
def test_wireframe_shows_the_rows_of_equal_buttons(left):
    def draw(*rows):
        boxes = [(left, y, left + 0.15, y + 0.2) for y in (0.1, 0.6)]
        buttons = [
            Element(i, "button", "Delete", context=row, box=boxes[i])
            for i, row in enumerate(rows)
        ]
        text = encode_page(Page("", tuple(buttons), size=(100, 480)))
        return to_display_image(np.zeros(BLANK_SHAPE, np.uint8), text)

    changed_lines = (draw("milk", "tea") != draw("milk", "eggs")).any(axis=(1, 2))
    assert changed_lines[50:].any() and not changed_lines[:50].any()
