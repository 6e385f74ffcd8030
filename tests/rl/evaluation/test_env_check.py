"""Tests that `jaxlab env check` reports an environment's problems."""

import gymnasium
import numpy as np
import pytest
from PIL import Image

from jaxlab.commands import env as command
from jaxlab.errors import UserError
from jaxlab.rl.envs.api import action_space, encode_instruction, observation_space
from jaxlab.rl.envs.pix.tasks import TASKS
from tests.rl.support.envs import Coin

ENVS = "tests.rl.support.envs"


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_valid_env_passes(capsys):
    command.main(["check", f"{ENVS}:Coin", "--tasks", "coin"])
    lines = capsys.readouterr().out.splitlines()
    assert (
        lines[0] == "ok    screen: 32 x 48 pixels; actions: 2 buttons below the image"
    )
    assert "instruction 'choose " in lines[1]
    assert "the expert gets 1.00 in 1" in lines[3]
    assert all(line.startswith("ok") for line in lines)
    assert lines[3].endswith("; see runs/env_check/oracle/coin-solved.png")
    for line in lines[2:]:
        colors = np.asarray(Image.open(line.partition("; see ")[2])).reshape(-1, 3)
        assert (colors == 0).all(axis=1).mean() > 0.2  # the coin's screen is black


def test_unwritable_image_folder_is_reported(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(UserError, match="Not a directory; pass another --render-dir"):
        command.main(["check", f"{ENVS}:Coin", "--render-dir", "file"])


def test_instruction_is_optional(capsys, tmp_path):
    command.main(["check", f"{ENVS}:Easy", "--render-dir", ""])
    assert not [*tmp_path.iterdir()]
    assert "return it in info" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments, expected",
    [
        (("chance", "1"), "resets with the same seed differ"),
        (("worth", "-9"), "add up to -9, outside 0 to 1"),
    ],
)
def test_problems_are_reported(arguments, expected, capsys):
    argv = ["check", f"{ENVS}:Coin", "--envs.arguments", *arguments]
    with pytest.raises(UserError, match="would prevent learning"):
        command.main([arg.replace("envs.", "") for arg in argv])
    wrong = [t for t in capsys.readouterr().out.splitlines() if t.startswith("WRONG")]
    assert any(expected in line for line in wrong)


class Wordy(Coin):
    """Gives a long instruction after its first action, and pays -1 for each."""

    expert_action = None

    def step(self, action):
        info = {"goal": "please " * 39 + "stop", "is_success": 0.0}
        return self.look(), -1.0, False, False, info


class Arcade(Coin):
    """Pays 3 for any action, and has a score that stays 0."""

    expert_action = None

    def step(self, action):
        return self.look(), 3.0, True, False, {"score": 0}


class Native(gymnasium.Env):
    """Has jaxlab's spaces, one buffer, and the fault that its task names."""

    vocabulary = ("", "?", "go")
    observation_space = observation_space(16, 16, 3, words=2, characters=16)
    action_space = action_space(3)

    def __init__(self):
        self.image = np.zeros((16, 16, 3), np.uint8)

    def reset(self, *, seed=None, options=None):
        self.fault = options["task"]
        self.image += self.fault == "unseeded"
        image = self.image + 0.5 if self.fault == "float" else self.image
        ids = encode_instruction(text := f"go {self.fault}", {"go": 2}, 2)
        self.seen = {"image": image, "instruction": ids, "text": text}
        return self.seen, {}

    def step(self, action):
        if self.fault == "raise":
            raise OSError("no display")
        return self.seen, 0.0, True, False, {}


def check(capsys, env, *flags):
    """Returns whether the check passes, and its output."""
    try:
        command.main(["check", f"{__name__}:{env}", "--render-dir", "", *flags])
    except UserError:
        return False, capsys.readouterr().out
    return True, capsys.readouterr().out


def test_returns_below_one_are_shown_with_the_setting(capsys):
    flags = "--arguments", "worth", "0.93"
    passes, output = check(capsys, "Coin", *flags)
    assert passes and "0.93 to 0.93" in output and "set envs.returns" in output
    passes, output = check(capsys, "Coin", *flags, "--returns", "0", "0.5")
    assert passes and "the expert gets 1.00" in output
    assert "set envs.returns" not in output


def test_threshold_that_every_episode_passes_is_rejected(capsys):
    passes, output = check(capsys, "Coin", "--returns", "-2", "-1")
    assert not passes and "set envs.returns" in output


def test_score_that_replaces_the_rewards_is_named(capsys):
    passes, output = check(capsys, "Arcade")
    assert passes and "entry `score`, 0, and not by its rewards, 3 in all" in output


@pytest.mark.slow
def test_truncated_instruction_is_shown_as_the_policy_sees_it(capsys):
    passed, output = check(capsys, "Wordy")
    assert not passed and "set envs.tokens to at least 40" in output
    assert f": '{'please ' * 31}please'\n" in output
    passed, output = check(capsys, "Wordy", "--tokens", "40")
    assert passed and "please stop'" in output and "chance gets 0.00" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    "tasks, expected",
    [
        (["unseeded"], "two resets with the same seed differ"),
        (["float"], "the image is float64[16, 16, 3] from 0.5 to 0.5"),
        (["raise"], "action 1 raised OSError: no display"),
        (["up", "down"], "'go up' and 'go down' have the same token ids"),
        (["go go"], "sees only 2 of the 3 tokens"),
    ],
)
def test_faults_of_a_native_env_are_reported(tasks, expected, capsys):
    passed, output = check(capsys, "Native", "--tasks", *tasks)
    assert not passed and expected in output


def test_built_in_env_passes(capsys):
    command.main(
        [
            "check",
            "jaxlab/Pix-v0",
            "--render-dir",
            "",
            "--max-steps",
            "30",
            "--tasks",
            *TASKS,
        ]
    )
    assert "WRONG" not in capsys.readouterr().out
