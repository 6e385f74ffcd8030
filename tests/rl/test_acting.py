"""Trains a tiny agent on a page without a server, and uses it with `jaxlab act`."""

import functools
import http.server
import io
import json
import shutil
import stat
import sys
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest
from gymnasium.wrappers import RecordEpisodeStatistics
from PIL import Image

from jaxlab import config, rl
from jaxlab.commands import act as act_command
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl import acting
from jaxlab.rl.config import (
    Cloning,
    ElementPolicy,
    Envs,
    RLRun,
    Rollout,
    resolve_defaults,
)
from jaxlab.rl.envs import WebAppEnv, WebProblem
from jaxlab.rl.envs.api import expert_action, parse_action
from jaxlab.rl.envs.elements import DECLINE
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.stored_settings import adopt_stored_settings
from tests.rl.support.requirements import needs_browser

PAGE = """<!doctype html><meta charset=utf-8>
<input id=item aria-label=Item><button id=order>Order</button>
<script>
order.onclick = () => {
  localStorage.orders = (localStorage.orders ?? '') + item.value + ';';
  localStorage.by = document.cookie;
  localStorage.width = innerWidth;
};
</script>"""


def make(url):
    def reset(task, rng):
        words = rng.sample("red big old nut bolt pin cap".split(), rng.randint(1, 3))
        item = " ".join(words)
        return WebProblem(
            rng.choice(['Order "{}".', "Please order {} for me"]).format(item),
            f"localStorage.orders == '{item};'",
            [("type", "Item", item), ("click", "Order")],
        )

    return WebAppEnv(url, reset, size=(300, 600), exclusive=False)


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    (folder / "index.html").write_text(PAGE)
    (folder / "login.html").write_text("<input title=Password><button>Log in</button>")
    expiring = (
        PAGE + "<script>item.oninput = () => { location = 'login.html' }</script>"
    )
    (folder / "expiring.html").write_text(expiring)
    handler = functools.partial(QuietHandler, directory=folder)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture(scope="module")
def folder(url, tmp_path_factory):
    """Returns a run whose environment no longer exists."""
    # The environment's host imports this file, and needs no JAX.
    from tests.rl.support.runs import train_forked

    out = tmp_path_factory.mktemp("run")
    envs = Envs(
        id=f"{__name__}:make",
        arguments={"url": url},
        tasks=("order",),
        hosts=1,
        slots=1,
        max_steps=4,
        screenshots="none",
        max_actions=12,
    )
    run = RLRun(
        out=str(out),
        steps=0,
        envs=envs,
        policy=ElementPolicy(text_encoder=None, hidden_size=16),
        cloning=Cloning(updates=150, batch_size=16, episodes=12),
        rollout=Rollout(workers=1, buckets=(1,)),
        loggers=("jsonl",),
    )
    train_forked(run)
    path = out / "config.json"
    path.write_text(path.read_text().replace(__name__, "no_such_module"))
    return out


def read_items(storage_state):
    origins = storage_state["origins"]
    return {x["name"]: x["value"] for entry in origins for x in entry["localStorage"]}


@pytest.mark.slow
@needs_browser
def test_the_agent_types_a_span_and_stops_by_itself(folder, url):
    lines = []
    instruction = "Please order blue washer for me"
    result = rl.act(folder, url, instruction, log_fn=lines.append, yes=True)
    assert result.outcome == "finished"
    assert result.url == f"{url}/"
    assert lines[0] == '1. type "blue washer" in [0] textbox "Item"'
    assert lines[1].endswith('button "Order"')
    assert lines[2:] == ["3. finish"]
    items = read_items(result.storage_state)
    assert items == {"orders": "blue washer;", "by": "", "width": "600"}


@pytest.mark.slow
@needs_browser
def test_a_saved_state_continues_with_its_login(folder, url, tmp_path):
    state = tmp_path / "state.json"
    image = tmp_path / "steps.png"
    command = [str(folder), "--url", url, "--save-storage-state", str(state), "--yes"]
    act_command.main([*command, 'Order "tea".', "--cookie", "user=a=b"])
    options = ["--storage-state", str(state), "--image", str(image)]
    act_command.main([*command, 'Order "jam".', *options])
    items = read_items(json.loads(state.read_text()))
    assert (items["orders"], items["by"]) == ("tea;jam;", "user=a=b")
    assert stat.S_IMODE(state.stat().st_mode) == 0o600
    with Image.open(image) as steps:
        assert steps.width > 300


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize(
    "options, answers, message",
    [
        (["--confirm"], "y\nno\n", "action 2 was declined"),
        (["--confirm"], "", "action 1 was declined"),
        (["--max-steps", "1", "--yes"], "", "did not finish in 1 actions"),
    ],
)
def test_a_stopped_agent_fails_and_orders_nothing(
    options, answers, message, folder, url, tmp_path, monkeypatch
):
    monkeypatch.setattr(sys, "stdin", io.StringIO(answers))
    state = tmp_path / "state.json"
    command = [str(folder), "--url", url, "--save-storage-state", str(state)]
    with pytest.raises(UserError, match=message) as error:
        act_command.main([*command, 'Order "tea".', *options])
    assert error.value.exit_code == 1
    assert read_items(json.loads(state.read_text())) == {}


@pytest.mark.slow
@needs_browser
def test_a_declined_instruction_has_its_own_exit_code(
    folder, url, tmp_path, monkeypatch
):
    # This agent is too small to learn when to decline, so the choice is made for it.
    actor = SimpleNamespace(act=lambda _: DECLINE)
    monkeypatch.setattr(acting, "load_actor", lambda *_: (actor, None))
    state = tmp_path / "state.json"
    command = [str(folder), "--url", url, "--save-storage-state", str(state)]
    with pytest.raises(UserError, match="declined the instruction, and no") as error:
        act_command.main([*command, 'Do not order "tea".', "--yes"])
    assert error.value.exit_code == 3
    assert read_items(json.loads(state.read_text())) == {}


@pytest.mark.slow
@needs_browser
def test_a_run_that_never_learned_to_stop_is_reported(folder, url, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "run")
    stored = json.loads((copy / "config.json").read_text())
    del stored["envs"]["require_finish"]
    (copy / "config.json").write_text(json.dumps(stored))
    lines = []
    rl.act(copy, url, "Order it", confirm=lambda _: False, log_fn=lines.append)
    assert "may not stop when it is done" in lines[0]


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize("page, count", [("login", 0), ("expiring", 1)])
@pytest.mark.parametrize("instruction", ["order", 'Order "tea".'])
def test_the_agent_does_nothing_on_an_unfamiliar_page(
    instruction, page, count, folder, url, tmp_path
):
    code = tmp_path / "tasks.py"
    code.write_text(TASKS)
    lines = []
    arguments = {"item": "tea"} if instruction == "order" else {}
    options = {"code": code, "arguments": arguments, "log_fn": lines.append}
    with pytest.raises(UserError, match="login.html is unlike the pages in training"):
        rl.act(folder, f"{url}/{page}.html", instruction, yes=True, **options)
    assert sum("[" in line for line in lines) == count  # actions on elements


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize("answers, orders", [("y\ny\n", "tea;"), ("y\n\n", None)])
def test_free_text_asks_on_a_terminal(
    answers, orders, folder, url, monkeypatch, capsys
):
    monkeypatch.setattr(sys, "stdin", Terminal(answers))
    result = rl.act(folder, url, 'Order "tea".')
    assert read_items(result.storage_state).get("orders") == orders
    assert capsys.readouterr().err.count("? [y/N]") == 2


@pytest.mark.slow
@needs_browser
def test_a_run_without_its_successes_is_refused(folder, url, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "run")
    shutil.rmtree(copy / "blobs")
    with pytest.raises(UserError, match="copy the whole run folder"):
        rl.act(copy, url, 'Order "tea".', yes=True)


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize("item", ['27" monitor', 'read "Dune"', "Zoë", "Order"])
def test_a_named_call_types_its_value_exactly(item, folder, url, tmp_path):
    code = tmp_path / "tasks.py"
    code.write_text(TASKS)
    result = rl.act(folder, url, "order", code=code, arguments={"item": item})
    assert result.outcome == "solved"
    assert result.actions[0] == f'type "{item}" in [0] textbox "Item"'


@pytest.mark.slow
@needs_browser
def test_a_named_call_stops_once_its_check_holds(folder, url, tmp_path):
    """Typing is all that this check asks for, but the agent would then order."""
    code = tmp_path / "tasks.py"
    code.write_text(
        "from jaxlab.rl.envs import WebProblem\n"
        "def order(item):\n"
        "    return WebProblem(f'Order \"{item}\".', '!!item.value')\n"
    )
    result = rl.act(folder, url, "order", code=code, arguments={"item": "tea"})
    assert (result.outcome, len(result.actions)) == ("solved", 1)
    assert "orders" not in read_items(result.storage_state)


TASKS = """
from jaxlab.rl.envs import WebProblem

def order(item, expected=None, stock=1, url="", has_check=True):
    success = f"localStorage.orders == '{expected or item};' || '{item}' == 'nothing'"
    unchanged = "!localStorage.orders" if has_check else None
    instruction = f'Order "{item}{url}".'
    return WebProblem(instruction, success, unchanged=unchanged, feasible=stock > 0)
"""


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize(
    "options, exit_code, orders",
    [
        ("--item te -- --url=a --expected tea", 0, "tea;"),
        ("--item nothing", 0, None),
        ("--item tea --stock 0", 3, None),
        ("--item tea --max-steps 1", 4, None),
        ("--item tea --confirm", 4, None),
        ("--item tea --expected jam", 5, "tea;"),
        ("--item tea --expected jam --has-check false", 1, "tea;"),
    ],
)
def test_a_named_task_exits_with_the_result_of_its_checks(
    options, exit_code, orders, folder, url, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    (tmp_path / "tasks.py").write_text(TASKS)
    state = tmp_path / "state.json"
    state.write_text('{"origins": []}')
    command = [str(folder), "order", "--url", url, "--code", "tasks.py"]
    command += ["--save-storage-state", str(state), "--image", "steps.png"]
    try:
        act_command.main([*command, *options.split()])
    except UserError as error:
        assert error.exit_code == exit_code, error
    else:
        assert exit_code == 0
    assert read_items(json.loads(state.read_text())).get("orders") == orders


@pytest.mark.slow
@needs_browser
def test_an_interrupted_call_reports_the_state_of_the_data(folder, url, tmp_path):
    saved = tmp_path / "saved"
    code = tmp_path / "tasks.py"
    code.write_text(
        "from jaxlab.rl.envs import WebProblem\n"
        "def order(saved):\n"
        "    is_unchanged = lambda: not saved.exists()\n"
        "    return WebProblem('Order \"tea\".', saved.exists, unchanged=is_unchanged)"
    )
    lines = []

    def confirm(action):
        if action.startswith("type"):
            return True
        saved.touch()  # late, as by an autosave
        raise KeyboardInterrupt

    options = {"code": code, "confirm": confirm, "log_fn": lines.append}
    with pytest.raises(KeyboardInterrupt):
        rl.act(folder, url, "order", arguments={"saved": saved}, **options)
    assert lines[-1] == "stopped after 1 actions, with the task done"


@pytest.mark.parametrize(
    "arguments, message",
    [
        ("order --iten tea", "takes item, .* no argument 'iten'"),
        ("order", "missing a required argument: 'item'"),
        ("order --item", "--item needs a value"),
        ("order --item a --item b", "given twice"),
        ("order --item a --stock many", "stock is 'many', but must be of type int"),
        ("ordr --item tea", "the run has no task 'ordr'.*order"),
        ("cancel --item tea", "no function cancel .* define it in tasks.py"),
    ],
)
def test_bad_calls_are_rejected_before_any_action(
    arguments, message, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tasks.py").write_text(TASKS)
    config.save(RLRun(envs=Envs(tasks=("order", "cancel"))), tmp_path / "config.json")
    options = ["--url", "http://127.0.0.1:1", "--code", "tasks.py"]
    with pytest.raises(ConfigError, match=message):
        act_command.main([".", *options, *arguments.split()])


@pytest.mark.parametrize(
    "arguments, message",
    [
        (["missing", "Order"], "has no config.json"),
        (["run", "Order"], r"no terminal; call a task by name \(click\).*--yes"),
        (["run", " "], "the instruction is empty"),
        (["run", "order", "--item", "tea"], "--item.*arguments need --code"),
        (["run", "Order", "--max-steps", "0"], "at least 1"),
        (["run", "Order", "--cookie", "secret"], "^a --cookie has no name"),
        (["run", "Order", "--image", "missing/a.png"], "does not exist"),
        (["run", "Order", "--origin", "*.example.org"], "without wildcards"),
    ],
)
def test_bad_requests_are_rejected_before_any_action(
    arguments, message, url, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    (tmp_path / "run").mkdir()
    config.save(RLRun(), tmp_path / "run/config.json")
    with pytest.raises(ConfigError, match=message):
        act_command.main([*arguments, "--url", url])


@pytest.mark.parametrize("is_allowed", [True, False])
def test_only_a_confirmed_action_reaches_the_environment(is_allowed):
    env = RecordEpisodeStatistics(PixEnv("color"))
    observation, _ = env.reset(seed=0)
    words = len(env.unwrapped.vocabulary)
    expert = SimpleNamespace(act=lambda _: parse_action(expert_action(env), words)[0])
    steps_when_asked = []

    def confirm(line):
        steps_when_asked.append(env.episode_lengths)
        return is_allowed

    outcome = acting._run_agent(env, expert, observation, confirm, [], [])
    if is_allowed:
        assert outcome == "finished"
        assert steps_when_asked == list(range(env.episode_lengths))
    else:
        assert (outcome, env.episode_lengths) == ("declined", 0)


@pytest.mark.slow
def test_a_run_resumes_with_the_settings_that_it_began_with(tmp_path):
    run = RLRun(out=str(tmp_path), policy=ElementPolicy())
    assert adopt_stored_settings(run) == run
    stored = config.to_json(run)
    del stored["policy"]["version"], stored["envs"]["require_finish"]
    (tmp_path / "config.json").write_text(json.dumps(stored))
    resumed = adopt_stored_settings(run)
    assert (resumed.policy.version, resumed.envs.require_finish) == (1, False)
    explicit = replace(run, envs=replace(run.envs, require_finish=True))
    assert adopt_stored_settings(explicit).envs.require_finish


@pytest.mark.parametrize("release, expected", [("0.4.0", 1), ("0.5.0", 2)])
def test_a_stored_run_keeps_the_pages_of_its_release(release, expected, tmp_path):
    run = RLRun(out=str(tmp_path), policy=ElementPolicy(version=1))
    stored = config.to_json(resolve_defaults(run))
    del stored["envs"]["page_version"]
    if release == "0.4.0":
        del stored["envs"]["offscreen"]
    (tmp_path / "config.json").write_text(json.dumps(stored))
    assert config.load(tmp_path / "config.json").envs.page_version == expected
    assert adopt_stored_settings(run).envs.page_version == expected


def test_a_run_that_recorded_no_page_version_resumes_with_3(tmp_path):
    run = RLRun(out=str(tmp_path), policy=ElementPolicy())
    stored = config.to_json(resolve_defaults(run))
    assert stored["envs"]["page_version"] == 5
    stored["envs"]["page_version"] = None
    (tmp_path / "config.json").write_text(json.dumps(stored))
    assert resolve_defaults(adopt_stored_settings(run)).envs.page_version == 3
