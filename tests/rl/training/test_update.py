"""Tests of the update functions against a float64 reference."""

from dataclasses import replace
from functools import cache, partial

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from benchmarks.rl.support.cloning import clone_policy
from jaxlab.core.state import init_state
from jaxlab.models import kernels
from jaxlab.optimizers import AdamW, Optax
from jaxlab.rl.config import Cloning, Curation, Objective, RLRun, TinyPolicy
from jaxlab.rl.data_manager.trajectory import Batch, collate
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.policies.api import ActionScores, Policy, ScoresWithBonus
from jaxlab.rl.training.minibatches import Minibatch, deal_minibatches
from jaxlab.rl.training.update import (
    LearnerState,
    build_learner,
    cloning_step,
    dart_gradient,
    padded_batch_size,
    precompute_batch,
    summarize_tallies,
)
from tests.rl.support import store
from tests.support.cases import slow_after

STEPS, TOKENS, CHOICES, KINDS = 13, 3, 5, 4
SGD = optax.sgd(0.5)
OPTIMIZER = Optax("sgd", lr=0.5, schedule="constant", warmup=0, clip=None)
TX = OPTIMIZER.build(1)
CURATION = Curation(entropy_quantile=0.4, importance_cap=1.0)
"""Tests with the same settings share their compiled programs."""


def score(params, images, instruction, tokens, mask, temperature=1.0):
    """Scores with a table of logits, by first instruction word and position."""
    del images, mask, temperature
    logits = params["table"][instruction[:, 0]]
    logs = jax.nn.log_softmax(logits)
    logp = jnp.take_along_axis(logs, tokens[..., None], 2)[..., 0]
    return ActionScores(logp, -jnp.sum(jnp.exp(logs) * logs, 2))


def weights(seed) -> dict:
    table = np.random.default_rng(seed).normal(size=(KINDS, TOKENS, CHOICES))
    return {"table": table.astype(np.float32)}


def example(seed=0) -> Batch:
    """Ragged steps of three groups, some demonstrated, two of padding."""
    rng = np.random.default_rng(seed)
    ends = rng.integers(1, TOKENS + 1, STEPS)
    mask = np.arange(TOKENS) < ends[:, None]
    mask[-2:] = False
    group = rng.integers(0, 3, STEPS).astype(np.int32)
    group[-2:] = -1
    logp = np.where(mask, -3 * rng.random((STEPS, TOKENS)), 0).astype(np.float32)
    logp[3] = logp[8] = np.nan
    entropy = rng.random(STEPS).astype(np.float32)
    entropy[3] = np.nan
    return Batch(
        images=np.zeros((STEPS, 2, 2, 3), np.uint8),
        instruction=rng.integers(0, KINDS, (STEPS, 1)).astype(np.int32),
        tokens=np.where(mask, rng.integers(0, CHOICES, mask.shape), 0).astype(np.int32),
        mask=mask,
        logp=logp,
        entropy=entropy,
        reward=rng.integers(0, 2, STEPS).astype(np.float32),
        group=group,
        lag=np.zeros(STEPS, np.int32),
    )


def reference(table, old, ref, batch: Batch, objective: Objective, curation: Curation):
    """-J of DART in float64, step by step and token by token."""

    def logp(weights, step, token):
        row = np.asarray(weights, np.float64)[batch.instruction[step, 0], token]
        return row[batch.tokens[step, token]] - np.log(np.exp(row).sum())

    valid = [s for s in range(STEPS) if batch.mask[s].any()]
    groups = {g: [s for s in valid if batch.group[s] == g] for g in range(3)}
    kept, advantage = set(), {}
    for members in groups.values():
        rewards = [float(batch.reward[s]) for s in members]
        entropies = [batch.entropy[s] for s in members]
        entropies = [np.inf if np.isnan(e) else e for e in entropies]
        drop = int(np.floor(curation.entropy_quantile * len(members)))
        threshold = sorted(entropies)[drop] if members else 0
        for s, e in zip(members, entropies, strict=True):
            std = np.std(rewards)
            deviation = float(batch.reward[s]) - np.mean(rewards)
            advantage[s] = deviation / (std + 1e-6) if std else 0.0
            if e >= threshold:
                kept.add(s)
    total = 0.0
    for s in kept:
        members = [t for t in range(TOKENS) if batch.mask[s, t]]
        for t in members:
            new_logp, old_logp = logp(table, s, t), logp(old, s, t)
            rollout_logp = float(batch.logp[s, t])
            weight = 1.0
            if not np.isnan(rollout_logp) and curation.importance_cap is not None:
                weight = min(np.exp(old_logp - rollout_logp), curation.importance_cap)
            rho, a = np.exp(new_logp - old_logp), advantage[s]
            clipped = np.clip(rho, 1 - objective.clip_low, 1 + objective.clip_high)
            d = logp(ref, s, t) - new_logp
            value = weight * min(rho * a, clipped * a)
            value -= objective.beta * (np.exp(d) - d - 1)
            total -= value / len(members) / len(kept)
            probs = np.exp(np.asarray(table, np.float64)[batch.instruction[s, 0], t])
            probs /= probs.sum()
            total += objective.entropy * (probs @ np.log(probs)) / len(kept)
    return total


@partial(jax.jit, static_argnums=3)
def precompute(old, ref, batch, curation):
    state = LearnerState(init_state(old, SGD, ema=False), ref)
    run = RLRun(objective=Objective(passes=2), curation=curation)
    return precompute_batch(state, batch, score=score, run=run)


@cache
def jit_gradient(objective, curation, score=score):
    run = RLRun(objective=objective, curation=curation)
    function = jax.jit(partial(dart_gradient, score=score, run=run))

    def compute(params, constants, batch):
        gradient, tally = function(params, Minibatch(constants, batch))
        return gradient, summarize_tallies([tally])

    return compute


@pytest.mark.parametrize(
    ("cap", "entropy"), slow_after(1, [(1.0, 0.0), (2.0, 0.3), (None, 0.0)])
)
@pytest.mark.seeds(0, stop=3)
def test_gradient_matches_reference_objective(seed, cap, entropy):
    batch = example(seed)
    old, ref = weights(10), weights(11)
    # Near the old policy, so that some ratios are clipped and some are not.
    now = {"table": old["table"] + 0.3 * weights(12)["table"]}
    objective = Objective(beta=0.1, entropy=entropy)
    curation = Curation(entropy_quantile=0.4, importance_cap=cap)
    constants = precompute(old, ref, batch, curation)
    gradient, metrics = jit_gradient(objective, curation)(now, constants, batch)

    def value(table):
        return reference(table, old["table"], ref["table"], batch, objective, curation)

    centre = now["table"].astype(np.float64)
    assert float(metrics["loss"]) == pytest.approx(value(centre), rel=1e-5, abs=1e-6)
    assert 0 < constants.keep.sum() < batch.mask.any(1).sum()
    assert float(metrics["clipped_low"]) + float(metrics["clipped_high"]) > 0
    actual = np.asarray(gradient["table"], np.float64)
    step = 1e-6
    for index in np.ndindex(actual.shape):
        up, down = centre.copy(), centre.copy()
        up[index] += step
        down[index] -= step
        slope = (value(up) - value(down)) / (2 * step)
        assert actual[index] == pytest.approx(slope, rel=1e-3, abs=1e-6)


@pytest.mark.slow
def test_a_policys_own_bonus_replaces_the_entropy():
    def score_with_bonus(*inputs):
        scores = score(*inputs)
        return ScoresWithBonus(*scores, 3 * scores.entropy)

    batch, curation = example(), Curation(entropy_quantile=0.4, importance_cap=2.0)
    inputs = weights(0), precompute(weights(0), weights(1), batch, curation), batch
    expected, _ = jit_gradient(Objective(beta=0.1, entropy=0.3), curation)(*inputs)
    objective = Objective(beta=0.1, entropy=0.1)
    with_bonus = jit_gradient(objective, curation, score_with_bonus)
    chex.assert_trees_all_close(with_bonus(*inputs)[0], expected, atol=1e-6)


@cache
def build_update(objective, curation, on_cpu, cloning=Cloning()):  # noqa: B008
    """Returns the update, which is traced anew for each value of `on_cpu`."""
    run = RLRun(
        objective=objective, curation=curation, cloning=cloning, optimizer=OPTIMIZER
    )
    return build_learner(run, Policy(None, None, score, None, None)).update


def run_update(batch, objective, params=None):
    params = weights(0) if params is None else params
    state = LearnerState(init_state(params, TX, ema=False), weights(1))
    return build_update(objective, CURATION, kernels.on_cpu())(state, batch)


@pytest.mark.slow
def test_single_pass_uses_current_params_as_old_policy():
    batch, objective = example(), Objective(beta=0.1)
    state, metrics = run_update(batch, objective)
    constants = precompute(weights(0), weights(1), batch, CURATION)
    gradient, _ = jit_gradient(objective, CURATION)(weights(0), constants, batch)
    np.testing.assert_allclose(
        state.params["table"],
        weights(0)["table"] - 0.5 * gradient["table"],
        atol=1e-6,
    )
    assert int(state.train.step) == 1
    assert float(metrics["ratio"]) == pytest.approx(1)
    valid = batch.mask.any(1)
    kept = float(constants.keep[valid].mean())
    expected = np.isnan(batch.logp).any(1)[valid].mean(), kept
    actual = metrics["demonstrated"], metrics["kept"]
    assert actual == pytest.approx(expected)


@pytest.mark.slow
def test_multiple_passes_keep_old_policy_fixed():
    batch = example()
    objective = Objective(beta=0.1, passes=3)
    state, metrics = run_update(batch, objective)
    params = weights(0)
    constants = precompute(params, weights(1), batch, CURATION)
    compute_gradient = jit_gradient(Objective(beta=0.1), CURATION)
    for _ in range(3):
        gradient, _ = compute_gradient(params, constants, batch)
        params = jax.tree.map(lambda p, g: p - 0.5 * g, params, gradient)
    np.testing.assert_allclose(state.params["table"], params["table"], atol=1e-5)
    assert int(state.train.step) == 3
    assert float(metrics["ratio_max"]) > 1.01


@pytest.mark.slow
def test_microbatching_matches_full_batch(monkeypatch):
    """Accelerators process the full batch; a CPU uses micro-batches."""
    objective = Objective(beta=0.1, passes=3)
    microbatched, metrics = run_update(example(), objective)
    monkeypatch.setattr(kernels, "on_cpu", lambda: False)
    full, full_metrics = run_update(example(), objective)
    np.testing.assert_allclose(
        microbatched.params["table"], full.params["table"], atol=1e-6
    )
    assert set(metrics) == set(full_metrics)
    for name in metrics:
        assert float(metrics[name]) == pytest.approx(
            float(full_metrics[name]), abs=1e-5
        )
    assert (padded_batch_size(33), padded_batch_size(500)) == (64, 512)


@pytest.mark.slow
def test_dropped_steps_and_padding_have_no_effect():
    batch, objective = example(), Objective(beta=0.1)
    constants = precompute(weights(0), weights(1), batch, CURATION)
    out = ~np.asarray(constants.keep)
    assert out.sum() > 3
    other = batch._replace(
        tokens=np.where(out[:, None], (batch.tokens + 1) % CHOICES, batch.tokens),
        logp=np.where(out[:, None], -9.0, batch.logp).astype(np.float32),
    )
    one, _ = run_update(batch, objective)
    two, _ = run_update(other, objective)
    np.testing.assert_array_equal(one.params["table"], two.params["table"])


@pytest.mark.slow
def test_equal_rewards_leave_params_unchanged():
    batch = example()._replace(reward=np.ones(STEPS, np.float32))
    state, _ = run_update(batch, Objective(beta=0.0))
    np.testing.assert_array_equal(state.params["table"], weights(0)["table"])


def test_non_finite_gradient_is_skipped_and_counted():
    broken = weights(0)
    broken["table"][1, 0, 0] = np.inf
    state, metrics = run_update(example(), Objective(beta=0.1), params=broken)
    np.testing.assert_array_equal(state.params["table"], broken["table"])
    assert int(metrics["skipped"]) == 1


@pytest.mark.slow
def test_sharded_update_matches_single_device():
    batch, objective = example(), Objective(beta=0.1, passes=3)
    single, metrics = run_update(batch, objective)
    pad = 16 - STEPS
    batch = jax.tree.map(
        lambda x: np.concatenate([x, np.repeat(x[-1:], pad, 0)]), batch
    )
    mesh = jax.make_mesh((8,), ("data",), axis_types=(AxisType.Auto,))
    by_step = NamedSharding(mesh, PartitionSpec("data"))
    replicated = NamedSharding(mesh, PartitionSpec())
    sharded, sharded_metrics = run_update(
        jax.device_put(batch, by_step),
        objective,
        params=jax.device_put(weights(0), replicated),
    )
    np.testing.assert_allclose(
        sharded.params["table"], single.params["table"], atol=1e-6
    )
    for name in metrics:
        assert float(sharded_metrics[name]) == pytest.approx(
            float(metrics[name]), abs=1e-5
        )


@pytest.mark.slow
def test_learner_keeps_reference_and_does_not_donate_callers_params():
    space = PixEnv("color").observation_space
    run = RLRun(steps=3, optimizer=AdamW(lr=0.1, schedule="constant", warmup=0))
    policy = TinyPolicy().build(space)
    learner = build_learner(run, policy)
    params = policy.init(jax.random.key(0))
    state = learner.init(params)
    rng = np.random.default_rng(0)
    batch = Batch(
        images=rng.integers(0, 256, (4, 64, 64, 3), np.uint8),
        instruction=np.ones((4, 16), np.int32),
        tokens=np.array([[0, 5], [0, 9], [1, 0], [0, 0]], np.int32),
        mask=np.array([[1, 1], [1, 1], [1, 0], [0, 0]], bool),
        logp=np.zeros((4, 2), np.float32),
        entropy=np.ones(4, np.float32),
        reward=np.array([1, 0, 0, 0], np.float32),
        group=np.array([0, 0, 0, -1], np.int32),
        lag=np.zeros(4, np.int32),
    )
    state, _ = learner.update(state, batch)
    state, _ = learner.update(state, batch)
    change = jax.tree.map(lambda a, b: np.abs(a - b).max(), state.params, params)
    assert max(jax.tree.leaves(change)) > 0.01
    chex.assert_trees_all_equal(state.reference, params)
    none = build_learner(replace(run, objective=Objective(beta=0.0)), policy)
    assert none.init(params).reference is None


# ------------------------------------------------------------ problems and the pool


@pytest.mark.slow
def test_an_action_is_pushed_down_only_against_its_own_problem():
    def rollout(problem, seed, reward):
        return store.example(1, problem, reward=reward)._replace(seed=seed)

    groups = [
        [rollout(1, 1, 0.0), rollout(2, 1, 1.0)],  # one seed, on a page that varies
        [rollout(1, 1, 0.0), rollout(1, 2, 1.0)],  # two seeds of one problem
        [rollout(1, 1, 0.0), rollout(1, 1, 0.0), rollout(2, 2, 1.0)],  # an injection
        [rollout(1, 1, 0.0), rollout(1, 1, 0.1), rollout(2, 2, 1.0)],
    ]
    state = LearnerState(init_state(weights(0), SGD, ema=False), None)
    batch = collate(groups, 0, steps=11)
    advantage = precompute_batch(state, batch, score=score, run=RLRun()).advantage
    assert np.sign(advantage).tolist() == [-1, 1, -1, 1, 0, 0, 1, -1, 0, 1, 0]


def sample_pool(rng, count):
    """Returns steps with tokens, whose instruction is the last kind."""
    batch = jax.tree.map(lambda x: x[np.arange(count) % (STEPS - 2)], example(5))
    return batch._replace(instruction=np.full((count, 1), KINDS - 1, np.int32))


@pytest.mark.slow
def test_replay_alone_is_behavior_cloning():
    objective = Objective(beta=0.1, entropy=0.9, replay=3)
    cloning = Cloning(batch_size=8, entropy=0.25)
    state = LearnerState(init_state(weights(0), TX, ema=False), weights(1))
    update = build_update(objective, CURATION, kernels.on_cpu(), cloning)
    state, metrics = update(state, None, sample_pool)

    clone = jax.jit(partial(cloning_step, score=score, tx=SGD, entropy_coef=0.25))
    train, losses = init_state(weights(0), SGD, ema=False), []
    for _ in range(3):
        train, cloned = clone(train, sample_pool(None, 8))
        losses.append(cloned["loss"])
    chex.assert_trees_all_close(state.params, train.params, atol=1e-6)
    assert metrics["replay/loss"] == pytest.approx(np.mean(losses), rel=1e-5)
    assert not {"ratio", "ratio_max", "kept"} & set(metrics)


@pytest.mark.parametrize(("batch_size", "size"), [(8, 8), (1, 8)])
def test_minibatches_make_each_pass_over_the_groups(batch_size, size):
    objective = Objective(beta=0.1, passes=2, replay=4)
    run = RLRun(objective=objective, cloning=Cloning(batch_size=batch_size))
    batch = example()._replace(lag=np.arange(STEPS, dtype=np.int32))  # marks the steps
    constants = precompute(weights(0), weights(1), batch, CURATION)
    groups, rng = Minibatch(constants, batch), np.random.default_rng(0)
    minibatches = list(deal_minibatches(run, groups, sample_pool, rng))
    assert [len(x.batch.mask) for x in minibatches] == 6 * [size]
    assert all(x.constants.is_pooled.mean() >= 0.5 for x in minibatches)
    dealt = jax.tree.map(lambda *x: np.concatenate(x), *minibatches)
    is_fresh = ~dealt.constants.is_pooled
    steps = dealt.batch.lag[is_fresh]
    assert sorted(steps) == sorted(2 * np.flatnonzero(constants.keep).tolist())
    for got, whole in zip(dealt.constants, constants, strict=True):
        np.testing.assert_array_equal(got[is_fresh], np.asarray(whole)[steps])


@pytest.mark.slow
def test_a_mixed_minibatch_has_the_gradients_of_its_parts():
    objective = Objective(beta=0.1, entropy=0.2, replay=1)
    cloning = Cloning(batch_size=16, entropy=0.25)
    run = RLRun(objective=objective, curation=CURATION, cloning=cloning)
    batch, rng = example(), np.random.default_rng(0)
    groups = Minibatch(precompute(weights(0), weights(1), batch, CURATION), batch)
    now = {"table": weights(0)["table"] + 0.3 * weights(12)["table"]}
    compute = jax.jit(partial(dart_gradient, score=score, run=run))
    results = [compute(now, x) for x in deal_minibatches(run, groups, sample_pool, rng)]
    actual = 16 * sum(gradient["table"] for gradient, _ in results)

    gradient, metrics = jit_gradient(objective, CURATION)(now, *groups)
    kept = int(groups.constants.keep.sum())
    expected = kept * gradient["table"]
    tx = optax.sgd(1.0)
    for count in 16 - (kept + 1) // 2, 16 - kept // 2:
        train, pooled = init_state(now, tx, ema=False), sample_pool(None, count)
        train, _ = cloning_step(train, pooled, score=score, tx=tx, entropy_coef=0.25)
        expected += count * (now["table"] - train.params["table"])
    np.testing.assert_allclose(actual, expected, atol=1e-4)
    mixed = summarize_tallies([tally for _, tally in results])
    for name in "kl", "ratio", "clipped_low", "weight", "entropy", "mismatch":
        assert mixed[name] == pytest.approx(metrics[name], abs=1e-5)


# --------------------------------------------------------------- behavior cloning


@pytest.mark.slow
@pytest.mark.parametrize("coef", [0.0, 0.25])
def test_cloning_step_matches_reference_likelihood(coef):
    batch, params = example(), weights(0)
    tx = optax.sgd(0.1)
    update = partial(cloning_step, score=score, tx=tx, entropy_coef=coef)
    train, metrics = jax.jit(update)(init_state(params, tx, ema=False), batch)
    table = params["table"].astype(np.float64)
    total, valid = 0.0, batch.mask.any(1).sum()
    gradient = np.zeros_like(table)
    for s, t in zip(*np.nonzero(batch.mask), strict=True):
        word, token = batch.instruction[s, 0], batch.tokens[s, t]
        probs = np.exp(table[word, t]) / np.exp(table[word, t]).sum()
        total -= np.log(probs[token]) / valid
        gradient[word, t] += (probs - (np.arange(CHOICES) == token)) / valid
        entropy = -probs @ np.log(probs)
        gradient[word, t] += coef * probs * (np.log(probs) + entropy) / valid
    assert float(metrics["loss"]) == pytest.approx(total, rel=1e-5)
    np.testing.assert_allclose(train.params["table"], table - 0.1 * gradient, atol=1e-6)


def expert_demos(policy, number=24):
    jobs = [EpisodeSpec(i, "color", i) for i in range(number)]
    return list(run_expert(policy, PixEnv("color"), jobs))


@pytest.mark.slow
def test_cloning_reduces_loss_deterministically():
    env = PixEnv("color")
    policy = TinyPolicy().build(env.observation_space)
    params = policy.init(jax.random.key(0))
    demonstrations = expert_demos(policy)
    run = Cloning(updates=60, batch_size=16, optimizer=AdamW(lr=0.05, weight_decay=0.0))

    def losses():
        return [
            float(metrics["loss"])
            for _, metrics in clone_policy(run, policy, params, demonstrations, seed=3)
        ]

    first = losses()
    assert np.mean(first[-10:]) < 0.6 * np.mean(first[:5])
    assert first == losses()
    with pytest.raises(ValueError, match="none of 1 demonstrations"):
        next(
            clone_policy(
                run, policy, params, [demonstrations[0]._replace(reward=0.0)], 0
            )
        )
