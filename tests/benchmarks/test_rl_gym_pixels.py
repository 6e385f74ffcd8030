"""Tests that the benchmark measures the guide's settings, and is fair to PPO."""

import numpy as np
import pytest

from benchmarks.rl import gym_pixels
from jaxlab import config
from jaxlab.rl.config import validate
from jaxlab.rl.env_cluster.factory import make_env
from tests.training.support.documented import write_programs


def test_arms_are_valid_and_include_the_guides_config(tmp_path):
    write_programs(tmp_path)
    arms = gym_pixels.make_dart_arms()
    assert config.load(tmp_path / "train_grid.py") == arms["dart"]
    for run in arms.values():
        validate(run)


@pytest.mark.slow
@pytest.mark.requires("minigrid")
def test_ppo_sees_the_same_pixels():
    with make_env(gym_pixels.GUIDE.envs) as env:
        screen = env.reset(seed=5)[0]["image"]
    with gym_pixels.make_pixel_env("empty") as env:
        np.testing.assert_array_equal(env.reset(seed=5)[0], screen[:-16])


@pytest.mark.slow
@pytest.mark.campaign
@pytest.mark.requires("minigrid")
def test_guide_learns_minigrid(tmp_path):
    run = gym_pixels.GUIDE
    out = tmp_path / "run"
    result = gym_pixels.measure_dart(run, out, "empty", 1, run.max_env_steps)
    assert result["greedy"] >= 45
