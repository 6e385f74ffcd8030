"""Tests that a user's own application starts and is operated as from a terminal."""

import os
import time

import pytest

from jaxlab.rl.config import Envs
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs import (
    Action,
    Click,
    Crash,
    Display,
    GestureEnv,
    Kind,
    Point,
    Press,
    Type,
    ends_episode,
    to_gesture,
)
from jaxlab.rl.envs.action_conversion import to_env_action
from jaxlab.rl.envs.desktop import display as display_module
from jaxlab.rl.envs.gestures import Ask, Done, Series
from jaxlab.rl.policies import parse_response
from jaxlab.system.process import read_state
from tests.rl.support.requirements import PROGRAMS
from tests.support import ROOT
from tests.support.markdown import blocks
from tests.support.waiting import FOREVER_S, wait_until

needs_display = pytest.mark.requires(*PROGRAMS)
GREEN_WINDOW = f"xterm -bg '#00ff00' -e sleep {FOREVER_S}"


@pytest.fixture
def display(tmp_path, monkeypatch):
    """A display of a user who works in `tmp_path`, which is not the home folder."""
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    with Display(200, 100) as display:
        yield display


def shows_green(image):
    return (image == (0, 255, 0)).all(2).any()


@pytest.mark.slow
@needs_display
def test_relative_files_are_in_the_working_folder(display, tmp_path):
    def find_folders(name, *arguments, **options):
        command = ["sh", "-c", f"touch {name}; exec {GREEN_WINDOW}"]
        display.launch(command, *arguments, **options)
        display.clear()
        wait_until(lambda: not shows_green(display.screenshot()))
        return [file.parent for file in tmp_path.rglob(name)]

    other = tmp_path / "other"
    other.mkdir()
    own_home = os.environ | {"HOME": str(other)}
    assert find_folders("default") == [tmp_path]
    assert find_folders("variables", os.environ | {"A": "1"}) == [tmp_path]
    assert find_folders("chosen", cwd=other) == [other]
    assert find_folders("both", own_home, cwd=".") == [tmp_path]
    assert find_folders("home", own_home) == [tmp_path]


@pytest.mark.slow
@needs_display
@pytest.mark.parametrize("fork", ["sh app &", "setsid -f sh app"])
def test_forked_application_is_awaited_and_killed(display, tmp_path, fork):
    (tmp_path / "app").write_text(f"echo $$ > pid; sleep 0.5; exec {GREEN_WINDOW}")
    display.launch(["sh", "-c", fork])
    assert shows_green(display.screenshot())
    pid = int((tmp_path / "pid").read_text())
    display.close()
    wait_until(lambda: read_state(pid)[0] in ("", "Z"))


@pytest.mark.slow
@needs_display
def test_settle_waits_for_a_busy_forked_process(display, tmp_path):
    # Shell builtins keep the process runnable, without drawing, until it is stopped.
    work = "while [ ! -e stop ]; do :; done"
    (tmp_path / "app").write_text(f"read _ < start; : > started; {work}")
    os.mkfifo("start")
    display.launch(["sh", "-c", f"sh app & {GREEN_WINDOW} &"])
    (tmp_path / "start").write_text("\n")
    wait_until((tmp_path / "started").exists)
    start = time.monotonic()
    display.settle(patience=0.5)
    assert time.monotonic() - start >= 0.5


@pytest.mark.slow
@needs_display
def test_launcher_that_leaves_no_window_is_reported(display, monkeypatch):
    with pytest.raises(Crash, match="sh did not start: its exit status is 3"):
        display.launch(["sh", "-c", "exit 3"])
    monkeypatch.setattr(display_module, "_HANG_TIMEOUT_S", 0.3)
    with pytest.raises(Crash, match="sh did not start: it drew no window"):
        display.launch(["sh", "-c", "false &"])


@pytest.mark.slow
@needs_display
def test_window_manager_leaves_ordinary_keys_to_the_application(display, tmp_path):
    terminal = ["xterm", "-bg", "#00ff00", "-xrm", "*metaSendsEscape: true"]
    display.launch([*terminal, "-e", "cat > typed"])
    for letter in "npdmc":
        display.act(Press(("Alt_L", letter)))
    display.act(Press(("F11",)))
    display.act(Type("\n"))
    typed = tmp_path / "typed"
    assert wait_until(typed.read_text) == "\033n\033p\033d\033m\033c\033[23~\n"
    display.act(Press(("Alt_L", "F4")))
    wait_until(lambda: not shows_green(display.screenshot()))


def test_every_form_of_an_action_becomes_a_gesture_on_the_screen():
    env = GestureEnv("task", None, None, (30, 40))
    env.text = 'Enter "oak".'

    def convert(output):
        return to_gesture(env, to_env_action(env, output, env.text), 120, 60)

    for gesture in Press(("Control_L", "s")), Press(("F2",)), Type("=SUM(A1:A3)"):
        assert convert(gesture) == gesture
    assert convert(Click(Point(10, 10), "right")) == Click(Point(31, 21), "right")
    assert to_gesture(env, Click(Point(10, 10)), 120, 60) == Click(Point(10, 10))
    assert convert(Action(Kind.CLICK, (0.5, 0.5))) == Click(Point(60, 30))
    assert convert(Action(Kind.TYPE_FIELD)) == Type("oak")
    for output in Action(Kind.DONE), Ask(), Series((Type("a"), Done(success=False))):
        assert ends_episode(convert(output))
    assert not ends_episode(Series((Type("a"), Type("b"))))


@pytest.mark.slow
@pytest.mark.requires(*PROGRAMS, "l3afpad")
def test_vlm_responses_solve_the_guides_environment(tmp_path, monkeypatch):
    guide = (ROOT / "docs/desktop.md").read_text()
    (code,) = [code for _, _, code in blocks(guide) if "class Notes" in code]
    (tmp_path / "notes.py").write_text(code.partition("\ntry:")[0])
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))

    def respond(action):
        response = parse_response(f"Action: {action}", "ui-tars-1.5", (640, 480))
        return env.step(to_env_action(env, response.gestures[0], ""))[1:3]

    with make_env(Envs(id="notes:Notes", tasks=("greet",))) as env:
        observation, _ = env.reset(seed=0)
        assert env.observation_space.contains(observation)
        assert respond("type(content='helloo')") == (0, False)
        assert respond("hotkey(key='left')") == (0, False)
        assert respond("hotkey(key='delete')") == (0, False)
        respond("hotkey(key='ctrl s')")
        wait_until(env.file.read_text)
        assert respond("finished()") == (1, True)
