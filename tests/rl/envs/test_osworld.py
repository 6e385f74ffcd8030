"""Tests of the OSWorld adapter against a fake, since the real one needs a large VM."""

import io
import json
import sys
from types import ModuleType

import numpy as np
import pytest

from jaxlab.errors import UserError
from jaxlab.rl.envs.api import Action, Kind
from jaxlab.rl.envs.desktop.osworld import OSWorldEnv
from jaxlab.rl.envs.desktop.pyautogui_code import to_pyautogui
from jaxlab.rl.envs.gestures import Click, Done, Drag, Point, Press, Scroll, Type


class DesktopEnv:
    """A fake of OSWorld's: no spaces, a 4-tuple from `step`, and its own evaluator."""

    def __init__(self, provider_name="vmware", action_space="computer_13", **kwargs):
        assert action_space == "pyautogui"
        self.calls = []

    def reset(self, task_config=None, seed=None, options=None):
        assert task_config is not None
        self.calls.append(task_config["id"])
        return self.observe()

    def step(self, action, pause=2):
        self.calls.append(action)
        return self.observe(), 0, action in ("DONE", "FAIL"), {}

    def observe(self):
        from PIL import Image

        file = io.BytesIO()
        Image.fromarray(np.full((108, 192, 3), 7, np.uint8)).save(file, "PNG")
        return {"screenshot": file.getvalue(), "instruction": "x"}

    def evaluate(self):
        return 0.5

    def close(self):
        self.calls.append("closed")


@pytest.fixture
def task(tmp_path):
    path = tmp_path / "task.json"
    path.write_text(json.dumps({"id": "one", "instruction": 'Type "oak" there.'}))
    return str(path)


@pytest.mark.requires("PIL")
def test_episode_sends_pyautogui_calls_and_is_evaluated(monkeypatch, task):
    module = ModuleType("desktop_env.desktop_env")
    module.__dict__["DesktopEnv"] = DesktopEnv
    monkeypatch.setitem(sys.modules, "desktop_env", ModuleType("desktop_env"))
    monkeypatch.setitem(sys.modules, "desktop_env.desktop_env", module)
    env = OSWorldEnv(task, size=(54, 96), max_steps=3)
    observation, _ = env.reset(seed=1)
    assert env.observation_space.contains(observation) and np.all(
        observation["image"] == 7
    )
    env.step(Action(Kind.CLICK, (0.5, 0.5)).to_dict())
    env.step(Action(Kind.TYPE_FIELD, field=0).to_dict())
    *_, reward, terminated, _, _ = env.step(Press(("Control_L", "s")))
    assert reward == 0.5 and terminated  # evaluated at the step limit
    env.reset()
    *_, reward, terminated, _, _ = env.step(Done(success=False))
    assert reward == 0.5 and terminated
    env.close()
    calls = env._inner.calls
    assert calls[:2] == ["one", to_pyautogui(Click(Point(96, 54)))]
    assert calls[2] == "pyautogui.write('oak', interval=0.02)"
    assert calls[-3:] == ["one", "FAIL", "closed"]


def test_missing_task_or_package_raises(task):
    with pytest.raises(UserError, match="cannot read the OSWorld task 'none.json'"):
        OSWorldEnv("none.json")
    with pytest.raises(UserError, match="pip install desktop-env"):
        OSWorldEnv(task)


def test_gestures_convert_to_pyautogui():
    assert to_pyautogui(Press(("Control_L", "Page_Up"))) == (
        "pyautogui.keyDown('ctrl'); pyautogui.keyDown('pageup'); "
        "pyautogui.keyUp('pageup'); pyautogui.keyUp('ctrl')"
    )
    assert to_pyautogui(Scroll(Point(1, 2), down=3)) == (
        "pyautogui.moveTo(1, 2); pyautogui.scroll(-3)"
    )
    for gesture in (Type("it's \"\\\n"), Drag((Point(1, 2), Point(3, 4)))):
        compile(to_pyautogui(gesture), "", "exec")
    with pytest.raises(ValueError, match="no button 'back'"):
        to_pyautogui(Click(button="back"))
