"""Tests of the X11 display and the desktop tasks, on real programs."""

import os
import signal
import subprocess
import sys

import gymnasium
import numpy as np
import pytest

import jaxlab.rl.envs  # noqa: F401 (registers them)
from jaxlab.errors import UserError
from jaxlab.rl.envs.api import Crash, Kind, parse_action
from jaxlab.rl.envs.desktop.display import Display, require_programs, to_xdotool_args
from jaxlab.rl.envs.desktop.tasks import DESKTOP_TASKS, read_files, sample_scene
from jaxlab.rl.envs.gestures import (
    ButtonDown,
    Click,
    Done,
    Drag,
    Move,
    Point,
    Press,
    Scroll,
    Type,
)
from jaxlab.rl.policies.pointer.action_tokens import ActionTokens
from jaxlab.system.process_tree import find_marked
from tests.rl.support.requirements import PROGRAMS, TIMEOUT_S, programs
from tests.support.cases import campaign_except
from tests.support.waiting import wait_until

needs_display = pytest.mark.requires(*PROGRAMS)


def test_gestures_convert_to_xdotool_args():
    at = Point(3, 4)
    assert to_xdotool_args(Press(("Control_L", "s"))) == (
        "keydown Control_L keydown s keyup s keyup Control_L".split()
    )
    assert to_xdotool_args(Click(at, "right", 2, ("Shift_L",))) == (
        "keydown Shift_L mousemove 3 4 click --repeat 2 --delay 40 3 "
        "keyup Shift_L".split()
    )
    assert to_xdotool_args(Scroll(down=-2)) == "click --repeat 2 --delay 10 4".split()
    drag = to_xdotool_args(Drag((at, Point(13, 4))))
    assert drag[:5] == "mousemove 3 4 mousedown 1".split()
    assert drag[-7:] == "mousemove 13 4 sleep 0.01 mouseup 1".split()


def test_missing_program_error_names_its_package():
    with pytest.raises(UserError, match="no-such.*apt-get install .* its-package"):
        require_programs({"no-such": "its-package", "sh": "dash"})


@pytest.mark.slow
@needs_display
def test_display_types_any_character_and_requires_authorization(tmp_path):
    non_ascii = "".join(map(chr, range(0x3B1, 0x3CA))) + "".join(
        map(chr, range(0xC0, 0xFF))
    )
    text = f"-a 'b' \"$c\" \\ ñ€漢→ß\n{non_ascii}\n"
    variables = {"HOME": str(tmp_path), "PATH": os.defpath, "LANG": "C.UTF-8"}
    with Display(400, 300) as display:
        display.launch(["xterm", "-e", "cat > typed"], variables, cwd=tmp_path)
        before = display.screenshot()
        display.act(Type(text))
        display.act(Press(("Control_L", "d")))
        display.act(Move(Point(17, 30)))
        assert display.run_xdotool("getmouselocation").startswith("x:17 y:30 ")
        assert before.shape == (300, 400, 3) and before.dtype == np.uint8
        typed = tmp_path / "typed"
        wait_until(lambda: typed.read_text() == text, explain=typed.read_text)
        with pytest.raises(ValueError, match="no key 'Nokey'"):
            display.act(Press(("Nokey",)))
        unauthorized = os.environ | display.variables | {"XAUTHORITY": os.devnull}
        result = subprocess.run(
            ["xdotool", "getmouselocation"], env=unauthorized, capture_output=True
        )
        assert result.returncode
    assert (tmp_path / "typed").read_text() == text
    with pytest.raises(Crash):
        display.act(Press(("a",)))


@pytest.mark.parametrize("task", DESKTOP_TASKS)
def test_scenes_are_deterministic_and_start_unsolved(task):
    texts = {sample_scene(task, seed).text for seed in range(20)}
    assert len(texts) > 1 or task == "sheet-sum"
    for seed in range(20):
        scene = sample_scene(task, seed)
        assert scene.plan == sample_scene(task, seed).plan
        assert not scene.solved(scene.files)


@pytest.fixture(scope="module")
def env():
    desktop = gymnasium.make("jaxlab/DesktopSmall-v0", disable_env_checker=True)
    yield desktop
    desktop.close()


ONE_OF_EACH_PROGRAM = "editor-replace", "terminal-find", "files-rename", "sheet-sum"


@pytest.mark.slow
@programs
@pytest.mark.parametrize("task", campaign_except(DESKTOP_TASKS, *ONE_OF_EACH_PROGRAM))
def test_expert_solves_task(env, task):
    # Round-trip the expert's actions through a policy's tokenizer.
    tokenizer = ActionTokens(24, 32, len(env.unwrapped.vocabulary))
    observation, _ = env.reset(seed=5, options={"task": task})
    assert env.observation_space.contains(observation)
    reward = terminated = 0
    while not terminated:
        assert not reward
        expert_action, _ = parse_action(env.unwrapped.oracle_action(), tokenizer.words)
        action = tokenizer.decode(tokenizer.encode(expert_action)).to_dict()
        observation, reward, terminated, truncated, info = env.step(action)
        assert env.observation_space.contains(observation) and not truncated
    assert reward == 1 and info["success"] and env.unwrapped.judge()


@pytest.mark.slow
@programs
def test_shuffled_episode_shows_next_seeds_instruction(env):
    def instruction(seed, shuffled):
        options = {"task": "editor-add", "shuffled": shuffled}
        return env.reset(seed=seed, options=options)[0]["text"]

    assert instruction(4, False) == instruction(3, True) != env.unwrapped.scene.text


@pytest.mark.slow
@programs
def test_wrong_gestures_then_done_fail_the_episode(env):
    env.reset(seed=3, options={"task": "editor-add"})
    inner = env.unwrapped
    env.step(Type("wrong\n"))
    env.step(Press(("Control_L", "s")))
    notes = read_files(inner._home(inner._display))["notes.txt"]
    assert notes is not None and notes.startswith("wrong\n")
    *_, reward, terminated, _, info = env.step(Done())
    assert (reward, terminated, info["outcome"]) == (0, True, "failed")
    with pytest.raises(gymnasium.error.ResetNeeded):
        env.step({"kind": Kind.WAIT})


@pytest.mark.slow
@programs
def test_reset_restores_the_keyboard_and_the_mouse(env):
    def start():
        observation, _ = env.reset(seed=7, options={"task": "editor-add"})
        pointer = env.unwrapped._display.run_xdotool("getmouselocation").split()[:2]
        return observation["text"].split('"')[1], pointer

    first = start()
    env.step(Press(("Caps_Lock",)))
    env.step(ButtonDown(Point(50, 200)))
    assert start() == first
    env.step(Type(first[0] + "\n"))
    env.step(Press(("Control_L", "s")))
    assert env.unwrapped.judge(TIMEOUT_S)


@pytest.mark.slow
@needs_display
def test_killing_the_host_kills_all_programs():
    program = """
import os, time
from jaxlab.rl.envs.desktop.display import Display
display = Display(200, 100)
display.launch(["xterm", "-e", "setsid sleep 100 & sleep 100"])
print(display._display_marker, flush=True)
time.sleep(100)
"""
    host = subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, text=True
    )
    assert host.stdout is not None
    with host:
        marker = host.stdout.readline().strip()
        assert len(find_marked(marker)) > 3
        host.send_signal(signal.SIGKILL)
    wait_until(lambda: not find_marked(marker))
