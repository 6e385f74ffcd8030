"""Tests that evaluation reports the problems that occurred in training."""

from random import Random

import gymnasium
import numpy as np
import pytest

from jaxlab import config, rl
from jaxlab.rl.config import Cloning, Envs, RLRun
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs import action_space, observation_space
from jaxlab.rl.envs.elements import hash_problem
from jaxlab.rl.evaluation.report import verify_report
from jaxlab.rl.seeds import FIRST_EVAL_SEED

(TRAINED,) = Random(0).sample(range(FIRST_EVAL_SEED), 1)  # as all releases did


class FourScreens(gymnasium.Env):
    """Any action solves the problem of the seed `TRAINED`, and one other."""

    observation_space = observation_space(8, 8, 2, 1, 8)
    action_space = action_space(2)

    def reset(self, *, seed=None, options=None):
        image = np.full((8, 8, 3), (seed - TRAINED) % 4, np.uint8)
        self.first = {"image": image, "instruction": np.zeros(1, np.int32), "text": ""}
        return self.first, {}

    def step(self, action):
        return self.first, float(self.first["image"].max() < 2), True, False, {}


@pytest.mark.slow
@pytest.mark.parametrize("recorded", [True, False])
def test_report_separates_seen_problems(tmp_path, recorded):
    envs, cloning = Envs(f"{__name__}:FourScreens"), Cloning(1, episodes=1)
    config.save(RLRun(envs=envs, cloning=cloning), tmp_path / "config.json")
    digest = hash_problem("", make_env(envs).reset(seed=TRAINED)[0]["image"])
    with rl.Store(tmp_path) as store, store.database.transaction() as tx:
        if recorded:
            tx.execute("INSERT INTO problem VALUES ('click', ?, ?)", TRAINED, digest)
    seeds, lines = range(FIRST_EVAL_SEED, FIRST_EVAL_SEED + 8), []
    report = rl.evaluate_run(tmp_path, (), seeds, ["random"], log_fn=lines.append)
    assert report["success"]["random"]["mean"] == 0.5
    assert lines[-1] == (
        "25.0% of 8 problems occurred in training; success on the others: random 0.333"
    )
    assert verify_report(tmp_path)["seen"] == report["seen"]


def test_evaluation_has_the_configs_step_limit(tmp_path):
    config.save(RLRun(envs=Envs(max_steps=1)), tmp_path / "config.json")
    report = rl.evaluate_run(tmp_path, ["form"], [FIRST_EVAL_SEED], ["oracle"])
    assert report["success"]["oracle"]["all"]["steps"] == 1
