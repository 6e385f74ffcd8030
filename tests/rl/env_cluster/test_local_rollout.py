"""Tests of in-process rollouts of policies and experts."""

from random import Random

import gymnasium
import jax
import numpy as np
import pytest

from benchmarks.rl.support.rollouts import run_rollouts
from jaxlab.rl.algorithm.intervals import wilson_interval
from jaxlab.rl.config import Cloning, Envs, RLRun, TinyPolicy
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.local_rollout import (
    EpisodeSpec,
    collect_demonstrations,
    plan_demonstrations,
    run_expert,
)
from jaxlab.rl.envs.api import Action, Crash, Kind, action_space
from jaxlab.rl.envs.pix.env import PixEnv, start_episode, step_episode
from jaxlab.rl.evaluation.evaluate import evaluate
from jaxlab.rl.seeds import FIRST_EVAL_SEED

SPACE = PixEnv("color").observation_space


def setup():
    policy = TinyPolicy().build(SPACE)
    return policy, policy.init(jax.random.key(0))


def same(a: Trajectory, b: Trajectory) -> bool:
    return all(
        np.array_equal(x, y, equal_nan=True) if isinstance(x, np.ndarray) else x == y
        for x, y in zip(a, b, strict=True)
    )


def roll_out(order=1, **options):
    policy, params = setup()
    specs = [
        EpisodeSpec(10 + i, "color", i % 5, group=i // 2, limit=3) for i in range(11)
    ]
    trajectories = run_rollouts(
        policy, params, PixEnv("color"), specs[::order], jax.random.key(1), **options
    )
    return {traj.id: traj for traj in trajectories}, specs


@pytest.mark.slow
def test_each_episode_is_run_once_and_recorded_fully():
    trajectories, specs = roll_out()
    assert sorted(trajectories) == [spec.id for spec in specs]
    for spec in specs:
        traj = trajectories[spec.id]
        assert (traj.task, traj.seed, traj.group) == (spec.task, spec.seed, spec.group)
        assert 1 <= traj.length <= 3 and traj.version.tolist() == [0] * traj.length
        episode = start_episode(spec.task, spec.seed)
        assert traj.text == episode.instructed_goal.text
        policy, _ = setup()
        reward = 0.0
        for tokens in traj.tokens:
            reward = step_episode(episode, policy.action(tokens))
        assert reward == traj.reward
        assert traj.truncated == (episode.outcome == "")
        assert (traj.logp[traj.mask] < 0).all() and np.isfinite(traj.entropy).all()


@pytest.mark.slow
def test_sampling_depends_only_on_key_and_spec():
    one, _ = roll_out()
    two, _ = roll_out(order=-1)
    assert all(same(one[name], two[name]) for name in one)


@pytest.mark.slow
def test_the_temperature_reaches_the_policy():
    warm, _ = roll_out()
    cold, _ = roll_out(temperature=0.0)
    for name in warm:
        assert cold[name].entropy[0].sum() < warm[name].entropy[0].sum()


@pytest.mark.parametrize("task", ["click", "check", "enter", "drag", "form"])
def test_expert_actions_round_trip_through_policy_tokens(task):
    from jaxlab.rl.config import PointerPolicy

    policy = PointerPolicy().build(SPACE)
    specs = [EpisodeSpec(i, task, i) for i in range(6)]
    one = list(run_expert(policy, PixEnv(task), specs))
    two = list(run_expert(policy, PixEnv(task), specs))
    assert len(one) == 6
    for a, b in zip(one, two, strict=True):
        assert same(a, b)
        assert a.reward == 1.0 and not a.truncated
        assert a.source == "oracle" and a.id == -1
        assert np.isnan(a.logp).all() and (a.version == -1).all()
        for tokens in a.tokens:
            assert np.array_equal(policy.tokens(policy.action(tokens)), tokens)


def plan(tasks, count, seed):
    run = RLRun(seed=seed, cloning=Cloning(episodes=count), envs=Envs(max_steps=9))
    return plan_demonstrations(run, tasks)


@pytest.mark.slow
def test_demonstrations_do_not_depend_on_env_count():
    policy, tasks = setup()[0], ("click", "color")

    def collect(slots):
        envs = [PixEnv("color") for _ in range(slots)]
        return list(collect_demonstrations(policy, envs, plan(tasks, 50, seed=3)))

    one, four = collect(1), collect(4)
    assert all(same(a, b) for a, b in zip(one, four, strict=True))
    assert [a.task for a in one] == ["click"] * 25 + ["color"] * 25
    assert [a.seed for a in one] == Random(3).sample(range(1_000_000), 50)


def test_crashed_and_unstarted_demonstrations_are_skipped():
    class Fragile(PixEnv):
        def reset(self, *, seed=None, options=None):
            if seed % 3 == 0:
                raise Crash("the page died")
            return super().reset(seed=seed, options=options)

    policy, specs = setup()[0], plan(("color",), 12, seed=0)
    episode_seeds = [spec.seed for spec in specs]
    assert {seed % 3 == 0 for seed in episode_seeds} == {False, True}
    demos = collect_demonstrations(policy, [Fragile("color")], specs)
    assert [one.seed for one in demos] == [seed for seed in episode_seeds if seed % 3]
    stop_flags = iter([False] * 5)
    few = collect_demonstrations(
        policy,
        [PixEnv("color")],
        specs,
        stopped=lambda: next(stop_flags, True),
    )
    assert [one.seed for one in few] == episode_seeds[:5]


class TwoClickEnv(gymnasium.Env):
    """Rewards each of two clicks a little, and is scored when the episode ends."""

    observation_space, action_space = SPACE, action_space(4)

    def reset(self, *, seed=None, options=None):
        self.clicks = 0
        return self.look(), {}

    def look(self):
        return {k: v.sample() for k, v in self.observation_space.spaces.items()}

    def step(self, action):
        if action["kind"] == Kind.DONE:
            return self.look(), 0.5 * (self.clicks >= 2), True, False, {}
        self.clicks += 1
        return self.look(), 0.25 * (self.clicks <= 2), False, False, {}

    def oracle_action(self):
        return Action(Kind.CLICK).to_dict() if self.clicks < 2 else None


@pytest.mark.slow
def test_reward_includes_final_score_in_every_rollout_path():
    policy, params = setup()
    params["kind"] = np.array([50.0, 0.0], np.float32)  # it always clicks
    key, spec = jax.random.key(0), EpisodeSpec(1, "x", 0, limit=2)
    [one] = run_rollouts(policy, params, TwoClickEnv(), [spec], key)
    assert (one.length, one.reward, one.truncated) == (2, 1.0, True)
    [demos] = run_expert(policy, TwoClickEnv(), [EpisodeSpec(1, "x", 0)])
    assert (demos.length, demos.reward, demos.truncated) == (3, 1.0, False)
    assert policy.action(demos.tokens[-1]).kind is Kind.DONE
    episodes = evaluate(
        lambda task: TwoClickEnv(), None, ["x"], range(2), ["oracle", "random"], limit=3
    )
    assert [e.success for e in episodes] == [True] * 4
    assert [e.outcome for e in episodes] == ["solved"] * 4


def test_sampled_seeds_are_distinct_and_deterministic():
    def sample_seeds(seed):
        return [spec.seed for spec in plan(("color",), 100, seed)]

    sampled = sample_seeds(1)
    assert sampled == sample_seeds(1) != sample_seeds(2)
    assert len(set(sampled)) == 100 and max(sampled) < FIRST_EVAL_SEED


def test_wilson_interval_matches_published_values():
    # Newcombe 1998, table I: 81 of 263.
    assert wilson_interval(81, 263) == pytest.approx((0.2553, 0.3662), abs=1e-4)
    assert wilson_interval(0, 20)[0] == 0 and wilson_interval(0, 20)[
        1
    ] == pytest.approx(0.1611, abs=1e-4)
    assert wilson_interval(0, 0) == (0.0, 1.0)


@pytest.mark.parametrize("symptom", ["timed out", "had no action"])
def test_slow_page_costs_no_demonstration_unreported(symptom, caplog):
    class SlowPage(PixEnv):
        failures = 0

        def oracle_action(self, *arguments, **options):
            self.failures -= 1
            if self.failures < 0:
                return super().oracle_action(*arguments, **options)
            if symptom == "timed out":
                raise Crash(symptom)

    env, specs = SlowPage("color"), [EpisodeSpec(0, "color", 7)]
    policy = TinyPolicy().build(env.observation_space)
    [expected] = run_expert(policy, env, specs)
    env.failures = 2
    [retried] = run_expert(policy, env, specs)
    np.testing.assert_array_equal(retried.images, expected.images)
    assert retried.is_success and not caplog.text
    env.failures = 3
    assert not list(run_expert(policy, env, specs))
    assert "color, seed 7" in caplog.text and symptom in caplog.text
