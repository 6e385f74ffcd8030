"""Tests of the long forms, and of the arms that the benchmark trains on them."""

import numpy as np
import pytest

from benchmarks.rl import forms
from benchmarks.rl.support.form_env import FINISH, FormEnv
from benchmarks.rl.support.form_policy import shuffle_rewards
from jaxlab.rl.config import validate
from jaxlab.rl.envs import Kind
from tests.rl.support.store import example


@pytest.mark.parametrize("dead_ends", [False, True])
def test_only_the_solution_is_rewarded(dead_ends):
    env = FormEnv(dead_ends)

    def run(mistake):
        env.reset(seed=3, options={"task": "form4"})
        for page, button in enumerate(env.form.solution):
            token = (button + 1) % FINISH if page == mistake else button
            result = env.step({"kind": Kind.TYPE, "token": token})
        return result[1:3]

    assert run(None) == (1.0, True)
    assert {run(page) for page in range(4)} == {(0.0, not dead_ends)}


def test_every_compared_arm_is_a_valid_run():
    runs = forms.make_replay_arms() | forms.make_curation_arms()
    assert set(runs) == set(forms.ARMS)
    for run in runs.values():
        validate(run)


def test_control_keeps_the_rewards_but_not_their_order():
    group = [example(reward=i / 8, id=i) for i in range(8)]
    shuffled = shuffle_rewards(group, np.random.default_rng(0))
    rewards = [trajectory.reward for trajectory in shuffled]
    assert [trajectory.id for trajectory in shuffled] == list(range(8))
    assert rewards != sorted(rewards) == [trajectory.reward for trajectory in group]
