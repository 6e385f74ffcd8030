"""A VLM policy skips the padding of its prompts, with the same results."""

import dataclasses
import math
from functools import partial

import chex
import gymnasium as gym
import jax
import numpy as np
import pytest

from benchmarks.rl import vlm_memory
from jaxlab import config
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.trajectory import Batch
from jaxlab.rl.policies.api import ObservationHistory
from jaxlab.rl.policies.vlm import buckets
from jaxlab.rl.policies.vlm import policy as vlm
from jaxlab.rl.training import update
from jaxlab.rl.training.minibatches import BatchConstants, Minibatch
from tests.rl.support.policies import SMALL, random_params

SPACE = {
    "image": gym.spaces.Box(0, 255, (128, 128, 3), np.uint8),
    "instruction": gym.spaces.Box(0, 9, (6,), np.int32),
}
STEPS = 4


def draw_episode():
    """Returns a batch of one episode's steps, and then a step of padding."""
    rng = np.random.default_rng(0)
    rows = STEPS + 1
    mask = np.arange(SMALL.max_new_tokens) < np.array([2, 8, 1, 5, 0])[:, None]
    seen = np.maximum(np.arange(rows)[:, None] + np.arange(-2, 1), -1)
    return Batch(
        images=rng.integers(256, size=(rows, 128, 128, 3), dtype=np.uint8),
        instruction=np.tile(np.int32([3, 1, 4, 0, 0, 0]), (rows, 1)),
        tokens=rng.integers(1, 9, mask.shape, np.int32) * mask,
        mask=mask,
        logp=np.full(mask.shape, np.nan, np.float32),
        entropy=np.ones(rows, np.float32),
        reward=np.ones(rows, np.float32),
        group=np.int32([0] * STEPS + [-1]),
        lag=np.zeros(rows, np.int32),
        seen=seen.astype(np.int32),
    )


@pytest.mark.slow
def test_buckets_give_the_gradient_of_whole_prompts(monkeypatch):
    for name, value in {"MIN_SAVED_TOKENS": 1, "MULTIPLE": 1, "RATIO": 1.8}.items():
        monkeypatch.setattr(buckets, name, value)
    monkeypatch.setattr(buckets, "MAX_BUCKETS", 3)
    policy = vlm.build(SMALL, SPACE)
    batch = draw_episode()
    steps = update.gather_history(batch, batch)
    inputs = steps.images, steps.instruction, steps.tokens, steps.mask
    find_index = jax.jit(lambda *step: policy.find_bucket(*step)[1])
    indices = [
        find_index(*jax.tree.map(lambda x, i=i: x[i : i + 1], inputs))
        for i in range(STEPS + 1)
    ]
    assert indices == [0, 2, 2, 2, 0] or indices == [0, 1, 2, 2, 0]
    valid = batch.mask.any(1)
    constants = BatchConstants(None, None, batch.reward, valid, np.zeros_like(valid))
    run = RLRun()
    run = dataclasses.replace(run, objective=dataclasses.replace(run.objective, beta=0))
    gradient = partial(update.dart_gradient, score=policy.score, run=run, size=1)
    arguments = random_params(policy), Minibatch(constants, batch)
    expected = jax.jit(gradient)(*arguments)
    found = jax.jit(partial(gradient, find_bucket=policy.find_bucket))(*arguments)
    assert max(np.abs(x).max() for x in jax.tree.leaves(expected[0])) > 0.01
    chex.assert_trees_all_close(found, expected, atol=1e-5, rtol=1e-4)


@pytest.mark.slow
def test_prefill_that_stops_early_samples_what_is_scored(monkeypatch):
    monkeypatch.setattr(vlm, "PREFILL_CHUNK", 8)
    policy = vlm.build(SMALL, SPACE)
    params = random_params(policy)
    batch = draw_episode()
    steps = update.gather_history(batch, batch)
    act = jax.jit(policy.act)
    score = jax.jit(policy.score)
    for rows in [0, 0], [0, 1], [3, 1]:
        rows = np.array(rows)
        inputs = jax.tree.map(lambda x, r=rows: x[r], (steps.images, steps.instruction))
        sampled = act(params, *inputs, jax.random.split(jax.random.key(0)), 1.0)
        mask = sampled.tokens >= 0
        scores = score(params, *inputs, sampled.tokens, mask)
        np.testing.assert_allclose(scores.logp[mask], sampled.logp[mask], atol=1e-4)


def count_flops(jaxpr):
    """Returns the FLOPs of the matmuls in a trace without dynamic loops."""
    total = 0
    for equation in jaxpr.eqns:
        if equation.primitive.name == "dot_general":
            (inner, _), _ = equation.params["dimension_numbers"]
            depth = math.prod(equation.invars[0].aval.shape[i] for i in inner)
            total += 2 * depth * equation.outvars[0].aval.size
        for value in equation.params.values():
            if hasattr(inner := getattr(value, "jaxpr", value), "eqns"):
                total += equation.params.get("length", 1) * count_flops(inner)
    return total


@pytest.mark.slow
def test_update_of_an_osworld_episode_computes_little_padding():
    """Its instruction has 300 tokens, and each of its 30 responses 100."""
    run = config.load("gui_osworld")
    policy = vlm_memory.build_policy(run.policy, 0, vlm_memory.Options())
    spec = policy.score.args[0]
    params = jax.eval_shape(policy.init, jax.random.key(0))
    instruction = np.int32(np.arange(run.envs.tokens) < 300)[None]
    response = np.where(np.arange(500) < 100, 1, -1)[None].astype(np.int32)

    def describe(step, screens):
        answers = np.where(np.arange(29)[:, None] >= 29 - step, response, -1)
        history = ObservationHistory(screens, answers[None])
        return history, instruction, response, response > 0

    @jax.jit
    def measure(*inputs):
        needed = vlm.build_prompts(spec, *inputs[:3]).length_b[0]
        return needed, policy.find_bucket(*inputs)[1]

    features = np.zeros((1, 5, 1, 1, 1), np.float32)  # lengths do not depend on them
    needed, indices = np.array([measure(*describe(i, features)) for i in range(30)]).T
    lengths, _ = policy.find_bucket(*describe(0, features))
    assert len(lengths) <= 8
    computed = np.array(lengths)[indices]
    assert (computed >= needed).all()
    assert computed.sum() <= 1.2 * needed.sum()

    inputs = describe(0, jax.ShapeDtypeStruct((1, 5, 1080, 1920, 3), np.uint8))
    flops = {
        length: count_flops(
            jax.make_jaxpr(partial(policy.score, length=length))(params, *inputs).jaxpr
        )
        for length in {*computed.tolist(), lengths[-1]}
    }
    share = np.mean([flops[length] for length in computed]) / flops[lengths[-1]]
    print(lengths, computed.sum() / needed.sum(), share)
    assert share <= 0.5
