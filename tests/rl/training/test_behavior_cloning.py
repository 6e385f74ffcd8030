"""Tests of behavior cloning: resuming, cache keys and a failing expert."""

import dataclasses
import sys

import chex
import jax
import pytest

from benchmarks.rl.support.cloning import clone_policy
from jaxlab.errors import UserError
from jaxlab.optimizers import AdamW
from jaxlab.rl.config import Cloning, Envs, RLRun
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster.local_rollout import (
    collect_demonstrations,
    plan_demonstrations,
)
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.training import behavior_cloning
from jaxlab.rl.training.update import select_demonstrations
from tests.rl.support.store import example

FAST = AdamW(lr=3e-2, schedule="constant", warmup=1, weight_decay=0.0)


def tiny(out) -> RLRun:
    return RLRun(
        out=str(out),
        envs=Envs(tasks=("color",), slots=2, max_steps=3),
        cloning=Cloning(12, 8, episodes=50, optimizer=FAST),
    )


class Recorder:
    """Records messages, and requests a stop after a number of progress reports."""

    def __init__(self, reports: int) -> None:
        self.left, self.messages = reports, []

    def send(self, kind, body):
        self.messages.append((kind, body))
        self.left -= kind == "trained"

    def stopped(self) -> bool:
        return self.left <= 0


def run_cloning(run, reports=10**9):
    policy = run.policy.build(PixEnv("color").observation_space)
    recorder = Recorder(reports)
    with Store(run.out) as store:
        params = policy.init(jax.random.key(0))
        return behavior_cloning.run_behavior_cloning(
            run, policy, params, store, recorder.send, recorder.stopped
        ), recorder


@pytest.mark.slow
def test_interrupted_cloning_resumes_to_same_weights(tmp_path, monkeypatch):
    monkeypatch.setattr(behavior_cloning, "REPORT_INTERVAL_S", 0.0)
    monkeypatch.setattr(behavior_cloning, "LOG_EVERY", 1)
    run = tiny(tmp_path / "run")
    # Reports: one at the start, one per episode, one when training starts, then
    # updates.
    for reports in (20, 1 + 50 + 1 + 5):
        with pytest.raises(SystemExit):
            run_cloning(run, reports)
    chunks = list((tmp_path / "run" / "imitation").glob("expert-*/*"))
    assert len(chunks) == 3
    got, recorder = run_cloning(run)
    [resumed_at] = [body["step"] for _, body in recorder.messages if "resumed" in body]
    assert resumed_at == -13 + 5

    policy = run.policy.build(PixEnv("color").observation_space)
    specs = plan_demonstrations(run, ("color",))
    assert (len(specs), specs[0].limit) == (50, 3)
    demos = list(collect_demonstrations(policy, [PixEnv("color")], specs))
    start = policy.init(jax.random.key(0))
    *_, (expected, _) = clone_policy(run.cloning, policy, start, demos, run.seed)
    chex.assert_trees_all_equal(got, expected)

    behavior_cloning.delete_artifacts(run)
    assert not (tmp_path / "run" / "imitation").exists()
    assert not list((tmp_path / "run" / "weights").iterdir())


def test_cache_keys_depend_only_on_relevant_fields(tmp_path):
    run = tiny(tmp_path)
    longer = dataclasses.replace(run.cloning, updates=99)
    other = dataclasses.replace(run.envs, max_steps=4)
    more = dataclasses.replace(run.envs, slots=9, hosts=3)
    keys = behavior_cloning._cache_keys(run)
    assert (
        behavior_cloning._cache_keys(dataclasses.replace(run, envs=more, steps=7))
        == keys
    )
    changed = behavior_cloning._cache_keys(dataclasses.replace(run, cloning=longer))
    assert changed[0] == keys[0] and changed[1] != keys[1]
    assert (
        behavior_cloning._cache_keys(dataclasses.replace(run, envs=other))[0] != keys[0]
    )


OWN_ENV = """
import own_rules
from jaxlab.rl.envs.pix.env import PixEnv

def make():
    return PixEnv("color")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "change, resumes",
    [("own_env.py", False), ("own_rules.py", False), ("notes.py", True), ("0.9", True)],
)
def test_cloning_starts_over_if_the_environments_code_has_changed(
    change, resumes, tmp_path, monkeypatch
):
    monkeypatch.setattr(behavior_cloning, "REPORT_INTERVAL_S", 0.0)
    monkeypatch.setattr(behavior_cloning, "LOG_EVERY", 1)
    (tmp_path / "own_env.py").write_text(OWN_ENV)
    (tmp_path / "own_rules.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "own_env", raising=False)
    run = tiny(tmp_path / "run")
    run = dataclasses.replace(
        run, envs=dataclasses.replace(run.envs, id="own_env:make")
    )
    with pytest.raises(SystemExit):
        run_cloning(run, 1 + 50 + 1 + 5)
    if change == "0.9":  # its folders' names had no hash of the code
        for folder in list((tmp_path / "run/imitation").iterdir()):
            folder.rename(folder.with_name(folder.name.rpartition("-")[0]))
    else:
        with (tmp_path / change).open("a") as file:
            file.write("LIMIT = 2\n")
    stale = example(1, task="earlier", reward=1.0)._replace(source="oracle")
    with Store(run.out) as store:
        store.add_experience(stale)
    _, recorder = run_cloning(run)
    [resumed_at] = [body["step"] for _, body in recorder.messages if "resumed" in body]
    assert resumed_at == -13 + 5 * resumes
    assert len(list(tmp_path.glob("run/imitation/expert-*"))) == 2 - resumes
    with Store(run.out) as store:
        assert store.experience("color")
        assert bool(store.experience("earlier")) == resumes


def test_failing_expert_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(PixEnv, "step", without_reward(PixEnv.step))
    with pytest.raises(UserError, match="solved none of its 50 episodes"):
        run_cloning(tiny(tmp_path))


def without_reward(step):
    """Wraps an `env.step` to give zero reward, and report no success."""

    def wrapper(self, action):
        observation, _, *ended, info = step(self, action)
        return observation, 0.0, *ended, info | {"success": False}

    return wrapper


def test_partial_rewards_are_cloned_only_for_a_task_without_a_success():
    rewards = [("a", 1.0), ("a", 0.5), ("b", 0.9), ("b", 0.0)]
    episodes = [example(1, task=task, reward=reward) for task, reward in rewards]
    selected = select_demonstrations(episodes)
    assert [(x.task, x.reward) for x in selected] == [("a", 1.0), ("b", 0.9)]
