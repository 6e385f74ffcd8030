"""Tests of the pointer policy: its tokenizer, probabilities and layers."""

import itertools
from dataclasses import replace
from functools import cache, partial

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import config
from jaxlab.core import state
from jaxlab.data import tokenizer as data_tokenizer
from jaxlab.errors import ConfigError
from jaxlab.models import gpt, hf
from jaxlab.rl import launch
from jaxlab.rl.config import (
    Curation,
    Envs,
    PointerPolicy,
    RLRun,
    Rollout,
    resolve_defaults,
)
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.api import (
    ARGUMENTS,
    KEYS,
    MAX_FIELDS,
    Action,
    Kind,
    observation_space,
    parse_action,
)
from jaxlab.rl.envs.pix.env import PixEnv
from jaxlab.rl.envs.wrappers.tokenize import TokenizeInstruction
from jaxlab.rl.evaluation.evaluate import evaluate_run, load_actor
from jaxlab.rl.policies.pointer import network
from jaxlab.rl.policies.pointer.action_tokens import MAX_ACTION_TOKENS, ActionTokens
from tests.models.support.gpt import make_model
from tests.rl.support.policies import draw_params

pytestmark = pytest.mark.slow

SMALL = PointerPolicy(cell=4, stride=2, patch=6, features=4, width=8, layers=1, heads=2)
WORDS = 12
SPACE = observation_space(16, 20, WORDS, 5, 64)
GRID = ActionTokens(4, 5, WORDS)
BATCH_SIZE = 64


@cache
def build_policy():
    policy = SMALL.build(SPACE)
    params = jax.device_get(jax.jit(policy.init)(jax.random.key(0)))
    # Scale up the parameters, so that no distribution is near uniform.
    params = jax.device_put(jax.tree.map(lambda x: x * 1.5, params))
    act, score = map(jax.jit, (policy.act, policy.score))
    return policy, params, in_batches(act), in_batches(score)


def in_batches(function):
    """Calls `function` on `BATCH_SIZE` examples at a time, so that it compiles once."""

    def call(params, *inputs):
        count = len(inputs[0])
        results = []
        for start in range(0, count, BATCH_SIZE):
            index = np.arange(start, start + BATCH_SIZE) % count
            batch = [x if isinstance(x, float) else x[index] for x in inputs]
            results.append(function(params, *batch))
        return jax.tree.map(lambda *x: np.concatenate(x)[:count], *results)

    return call


def random_inputs(rows, seed=0):
    rng = np.random.default_rng(seed)
    images = rng.integers(0, 256, (rows, 16, 20, 3), np.uint8)
    instruction = rng.integers(1, WORDS, (rows, 5)).astype(np.int32)
    instruction[:, 4] = 0
    return images, instruction


# ------------------------------------------------------------------------- tokens

ACTIONS = st.builds(
    Action,
    st.sampled_from(list(Kind)),
    st.tuples(st.floats(0, 1), st.floats(0, 1)),
    st.tuples(st.floats(0, 1), st.floats(0, 1)),
    st.integers(0, WORDS - 1),
    st.integers(0, MAX_FIELDS - 1),
    st.integers(0, len(KEYS) - 1),
)


@given(ACTIONS, st.integers(1, 9), st.integers(1, 9))
def test_action_tokens_round_trip(action, rows, columns):
    grid = ActionTokens(rows, columns, WORDS)
    tokens = grid.encode(action)
    assert tokens.shape == (MAX_ACTION_TOKENS,) and tokens.dtype == np.int32
    assert tokens.max() < grid.size
    names = ARGUMENTS[action.kind]
    assert list(tokens >= 0) == [
        place <= len(names) for place in range(MAX_ACTION_TOKENS)
    ]
    decoded = grid.decode(tokens)
    assert np.array_equal(grid.encode(decoded), tokens)
    assert decoded.kind == action.kind
    for name in names:
        if name not in ("xy", "to"):
            assert getattr(decoded, name) == getattr(action, name)
            continue
        for size, a, b in zip(
            (columns, rows), getattr(decoded, name), getattr(action, name), strict=True
        ):
            assert abs(a - b) <= 0.5 / size + 1e-9


def test_expert_clicks_at_cell_centers():
    grid = ActionTokens(16, 16, WORDS)
    env = PixEnv("form")
    for seed in range(5):
        env.reset(seed=seed)
        expected, _ = parse_action(env.oracle_action(), len(PixEnv.vocabulary))
        assert grid.decode(grid.encode(expected)).xy == pytest.approx(expected.xy)


def all_tokens():
    """Yields the tokens of every valid action."""
    first = len(Kind)
    after = first + GRID.cells
    ranges = {
        "xy": range(first, after),
        "to": range(first, after),
        "token": range(after, after + WORDS),
        "field": range(after + WORDS, after + WORDS + MAX_FIELDS),
        "key": range(
            after + WORDS + MAX_FIELDS, after + WORDS + MAX_FIELDS + len(KEYS)
        ),
    }
    for kind, names in ARGUMENTS.items():
        for rest in itertools.product(*(ranges[name] for name in names)):
            yield [int(kind), *rest] + [-1] * (2 - len(rest))


def test_invalid_tokens_are_rejected():
    assert GRID.size == len(Kind) + GRID.cells + WORDS + MAX_FIELDS + len(KEYS)
    valid = {tuple(tokens) for tokens in all_tokens()}
    for tokens in itertools.product(range(-1, GRID.size + 1, 3), repeat=2):
        full = (*tokens, -1)
        if full in valid:
            assert tuple(GRID.encode(GRID.decode(full))) == full
        elif tokens[0] not in (Kind.WAIT, Kind.DONE):  # these ignore later tokens
            with pytest.raises(ValueError, match="action token"):
                GRID.decode(full)


# ------------------------------------------------------------------ probabilities


def test_probabilities_of_all_actions_sum_to_one():
    policy, params, _, score = build_policy()
    tokens = np.array(list(all_tokens()), np.int32)
    images, instruction = (np.repeat(x, len(tokens), 0) for x in random_inputs(1))
    mask = tokens >= 0
    scores = score(params, images, instruction, np.where(mask, tokens, 0), mask)
    logp = np.where(mask, np.asarray(scores.logp, np.float64), 0)
    probability = np.exp(logp.sum(1))
    assert probability.sum() == pytest.approx(1, abs=1e-4)
    assert probability.max() < 0.9  # the distribution is not degenerate
    # The entropies match these probabilities, for the kind and for each argument.
    kinds = np.array([probability[tokens[:, 0] == k].sum() for k in Kind])
    entropy = -(kinds * np.log(kinds)).sum()
    assert np.asarray(scores.entropy)[:, 0] == pytest.approx(entropy, abs=1e-4)
    for kind in (Kind.CLICK, Kind.TYPE, Kind.KEY):
        rows = tokens[:, 0] == kind
        conditional = probability[rows] / kinds[kind]
        entropy = -(conditional * np.log(conditional)).sum()
        assert np.asarray(scores.entropy)[rows, 1] == pytest.approx(entropy, abs=1e-4)
    drags = tokens[:, 0] == Kind.DRAG
    first = tokens[drags][0, 1]
    rows = drags & (tokens[:, 1] == first)
    conditional = probability[rows] / probability[rows].sum()
    entropy = -(conditional * np.log(conditional)).sum()
    assert np.asarray(scores.entropy)[rows, 2] == pytest.approx(entropy, abs=1e-4)


def test_untrained_policy_points_everywhere_on_any_seed():
    """Each quarter of the screen's width is a button, as in `ScreenAdapter`."""
    space = observation_space(64, 64, WORDS, 32, 64)
    policy = PointerPolicy(cell=8, stride=4).build(space)
    score = jax.jit(policy.score)
    tiles = np.random.default_rng(0).integers(0, 256, (4, 4, 3), np.uint8)
    images = np.repeat(tiles.repeat(16, 0).repeat(16, 1)[None], 64, 0)
    cells = len(Kind) + np.arange(64)
    clicks = np.array([(Kind.CLICK, cell, -1) for cell in cells], np.int32)
    drags = np.array([(Kind.DRAG, cells[0], cell) for cell in cells], np.int32)
    for seed, words in itertools.product(range(6), (1, 32)):
        params = policy.init(jax.random.key(seed))
        instruction = np.zeros((64, 32), np.int32)
        instruction[:, :words] = 2 + np.arange(words) % (WORDS - 2)
        for position, tokens in (1, clicks), (2, drags):
            logp = score(params, images, instruction, tokens, tokens >= 0).logp
            quarters = np.exp(logp[:, position]).reshape(8, 4, 2).sum((0, 2))
            assert quarters.min() > 0.125, (seed, words, position, quarters)


@pytest.mark.parametrize("temperature", [1.0, 0.5])
def test_act_and_score_agree(temperature):
    policy, params, act, score = build_policy()
    images, instruction = random_inputs(64)
    keys = jax.random.split(jax.random.key(1), 64)
    sampled = act(params, images, instruction, keys, temperature)
    tokens = np.asarray(sampled.tokens)
    mask = tokens >= 0
    assert len({policy.action(row).kind for row in tokens}) > 4
    scores = score(params, images, instruction, np.where(mask, tokens, 0), mask)
    if temperature == 1:
        for a, b in zip(sampled[1:], scores, strict=True):
            np.testing.assert_allclose(
                np.where(mask, a, 0), np.where(mask, b, 0), atol=2e-6
            )
    else:  # sharper: less entropy
        assert np.asarray(sampled.entropy)[:, 0].mean() < scores.entropy[:, 0].mean()


def test_sample_frequencies_match_log_probabilities():
    policy, params, act, _ = build_policy()
    images, instruction = (np.repeat(x, 512, 0) for x in random_inputs(1))
    keys = jax.random.split(jax.random.key(2), 512)
    sampled = act(params, images, instruction, keys, 1.0)
    kinds = np.asarray(sampled.tokens)[:, 0]
    for kind in set(kinds.tolist()):
        probability = float(np.exp(np.asarray(sampled.logp)[kinds == kind, 0][0]))
        deviation = (probability * (1 - probability) / 512) ** 0.5
        assert abs(np.mean(kinds == kind) - probability) < 4.5 * deviation + 1e-3


def test_samples_are_independent_of_batch_order():
    policy, params, act, _ = build_policy()
    images, instruction = random_inputs(64)
    keys = jax.random.split(jax.random.key(1), 64)
    original = act(params, images, instruction, keys, 1.0)
    order = np.random.default_rng(0).permutation(64)
    permuted = act(params, images[order], instruction[order], keys[order], 1.0)
    assert np.array_equal(np.asarray(original.tokens)[order], permuted.tokens)


def test_zero_temperature_is_deterministic():
    policy, params, act, _ = build_policy()
    images, instruction = random_inputs(64)
    first = act(
        params, images, instruction, jax.random.split(jax.random.key(1), 64), 0.0
    )
    second = act(
        params, images, instruction, jax.random.split(jax.random.key(9), 64), 0.0
    )
    assert np.array_equal(first.tokens, second.tokens)
    assert np.isfinite(first.logp).all() and np.isfinite(first.entropy).all()


def test_scores_depend_on_image_words_and_word_order():
    policy, params, _, score = build_policy()
    images, instruction = random_inputs(1)
    tokens = GRID.encode(Action(Kind.DRAG, (0.1, 0.1), (0.9, 0.9)))[None]

    def logp(images, instruction):
        return np.asarray(score(params, images, instruction, tokens, tokens >= 0).logp)[
            0
        ]

    base = logp(images, instruction)
    other = instruction.copy()
    other[0, 0] = other[0, 0] % (WORDS - 1) + 1
    swapped = instruction[:, [1, 0, 2, 3, 4]]
    assert instruction[0, 0] != instruction[0, 1]
    for changed in (
        logp(255 - images, instruction),
        logp(images, other),
        logp(images, swapped),
    ):
        assert (np.abs(changed - base) > 1e-4).all()


# ------------------------------------------------------------------------- layers


def test_blocks_and_patches_match_numpy():
    images, _ = random_inputs(2)
    rgb = images.astype(np.float64) / 64
    luma = rgb @ [0.299, 0.587, 0.114]
    luma -= luma.mean((1, 2), keepdims=True)
    coarse = np.stack([luma, rgb[..., 2] - luma, rgb[..., 0] - luma], -1)
    blocks = np.asarray(network.luma_chroma(jnp.asarray(images), 2))
    assert blocks.shape == (2, 8, 10, 7)
    for r, c in itertools.product(range(8), range(10)):
        square = (slice(None), slice(2 * r, 2 * r + 2), slice(2 * c, 2 * c + 2))
        expected = np.concatenate(
            [np.abs(luma[square]).reshape(2, 4), coarse[square].mean((1, 2))], 1
        )
        np.testing.assert_allclose(blocks[:, r, c], expected, atol=1e-5)
    large = np.asarray(network.extract_patches(jnp.asarray(blocks), 3))
    padded = np.pad(blocks, ((0, 0), (1, 1), (1, 1), (0, 0)))
    for r, c in itertools.product(range(8), range(10)):
        expected = padded[:, r : r + 3, c : c + 3].reshape(2, -1)
        np.testing.assert_array_equal(large[:, r, c], expected)


@pytest.mark.parametrize("size", [1, 2, 3, 6])
def test_convolution_and_its_vjp_match_im2col(size):
    rng = np.random.default_rng(size)
    blocks = jnp.asarray(rng.normal(size=(2, 7, 5, 3)), jnp.float32)
    kernel = jnp.asarray(rng.normal(size=(size, size, 3, 4)), jnp.float32)
    cotangent = jnp.asarray(rng.normal(size=(2, 7, 5, 4)), jnp.float32)

    def reference(blocks, kernel):
        return network.extract_patches(blocks, size) @ kernel.reshape(-1, 4)

    @partial(jax.jit, static_argnums=0)
    def apply_with_vjp(function, blocks, kernel):
        output, vjp = jax.vjp(function, blocks, kernel)
        return output, vjp(cotangent)

    actual, gradients = apply_with_vjp(network.convolve, blocks, kernel)
    expected, expected_gradients = apply_with_vjp(reference, blocks, kernel)
    np.testing.assert_allclose(actual, expected, atol=1e-4)
    chex.assert_trees_all_close(gradients, expected_gradients, rtol=1e-7, atol=1e-4)


@given(st.integers(1, 5), st.integers(1, 5))
@settings(max_examples=6)  # each compiles
def test_neighborhood_and_row_column_maxima(rows, columns):
    cells = np.random.default_rng(1).normal(size=(2, rows * columns, 3))
    cells = cells.astype(np.float32)
    around, aligned = (
        jax.jit(f, static_argnums=(1, 2))
        for f in (network.neighborhood_max, network.stack_row_column_max)
    )
    near = np.asarray(around(np.abs(cells), rows, columns))
    lines = np.asarray(aligned(cells, rows, columns))
    grid = cells.reshape(2, rows, columns, 3)
    for r, c in itertools.product(range(rows), range(columns)):
        square = grid[:, max(r - 1, 0) : r + 2, max(c - 1, 0) : c + 2]
        here = r * columns + c
        np.testing.assert_array_equal(near[:, here], np.abs(square).max((1, 2)))
        maxima = (cells[:, here], grid[:, r].max(1), grid[:, :, c].max(1))
        np.testing.assert_array_equal(lines[:, :, here], np.stack(maxima, 1))


@given(st.integers(1, 5), st.integers(1, 5), st.integers(1, 3))
@settings(max_examples=6)  # each compiles
def test_pool_and_unpool_give_window_maxima(rows, columns, size):
    cells = np.random.default_rng(0).normal(size=(2, rows * columns, 3))
    cells = cells.astype(np.float32)

    @jax.jit
    def pool_and_unpool(x):
        pooled = network.pool(x, rows, columns, size)
        return network.unpool(pooled, rows, columns, size)

    back = np.asarray(pool_and_unpool(cells))
    grid = cells.reshape(2, rows, columns, 3)
    for r, c in itertools.product(range(rows), range(columns)):
        top, left = r - r % size, c - c % size
        square = grid[:, top : top + size, left : left + size]
        np.testing.assert_array_equal(back[:, r * columns + c], square.max((1, 2)))


@pytest.mark.parametrize(
    "change, message",
    [
        ({"cell": 5}, "height 16 is not a multiple of policy.cell 5"),
        ({"cell": 8}, "width 20 is not a multiple of policy.cell 8"),
        ({"stride": 3}, "policy.cell 4 is not a multiple of policy.stride 3"),
        ({"patch": 7}, "policy.patch 7 is not a multiple of policy.stride 2"),
        ({"heads": 3}, "policy.width 8 is not a multiple of policy.heads 3"),
        ({"heads": 8}, "is odd"),
    ],
)
def test_incompatible_sizes_are_rejected(change, message):
    with pytest.raises(ConfigError, match=message):
        replace(SMALL, **change).build(SPACE)


def test_builds_for_browser_sized_screens():
    space = observation_space(210, 160, 300, 40, 64)
    policy = PointerPolicy(cell=5, stride=5, patch=20, pool=4).build(space)
    params = jax.eval_shape(policy.init, jax.random.key(0))
    images = jax.ShapeDtypeStruct((3, 210, 160, 3), jnp.uint8)
    instruction = jax.ShapeDtypeStruct((3, 40), jnp.int32)
    keys = jax.eval_shape(lambda: jax.random.split(jax.random.key(0), 3))
    sampled = jax.eval_shape(policy.act, params, images, instruction, keys, 1.0)
    chex.assert_shape(list(sampled), (3, 3))
    assert state.parameter_count(params) < 500_000


# ------------------------------------------------------------------- text encoder


@pytest.fixture
def checkpoint(tmp_path):
    """A language model in Hugging Face's format, with its tokenizer."""
    tokenizer = data_tokenizer.train_bpe(["PRESS THE RED BOX AND OPEN CAT"], 270)
    sizes = config.GPT(layers=1, width=16, heads=2)
    model, params = make_model(sizes.resolved(tokenizer.vocab_size))
    hf.save(tmp_path, model, params, tokenizer=tokenizer)
    tokenizer.save(tmp_path / "tokenizer.json")
    return tmp_path, model, params


@pytest.mark.campaign
def test_training_run_with_text_encoder(checkpoint, tmp_path):
    """Runs the encoder of `test_text_encoder_is_loaded_and_optionally_trained`."""
    folder, _, _ = checkpoint
    sizes = {"features": 4, "width": 8, "heads": 2, "stride": 4}
    run = RLRun(
        out=str(tmp_path / "run"),
        steps=1,
        groups=1,
        policy=PointerPolicy(
            **sizes, text_encoder=str(folder), typed=len(PixEnv.vocabulary)
        ),
        envs=Envs(
            tasks=("color",),
            hosts=1,
            slots=2,
            max_steps=2,
            tokens=12,
        ),
        rollout=Rollout(workers=1, buckets=(1,)),
        curation=Curation(n_max=2, keep_uninformative=True, experience=False),
        checkpoint=config.Checkpoint(every=1),
    )
    launch.train(run, print)
    space = make_env(resolve_defaults(run).envs).observation_space
    _, newest = load_actor(run.out, run, space)
    assert newest.step == 1
    report = evaluate_run(run.out, (), range(10**6, 10**6 + 2), ("policy",), workers=1)
    assert report["success"]


@pytest.mark.parametrize("train", [True, False])
def test_text_encoder_is_loaded_and_optionally_trained(checkpoint, train, monkeypatch):
    # Under `jit`, `policy.init` would load nothing, so its slow part is replaced.
    init_network = network.init_params
    monkeypatch.setattr(
        network, "init_params", lambda *args: draw_params(partial(init_network, *args))
    )
    folder, model, weights = checkpoint
    env = TokenizeInstruction(PixEnv("click"), folder, 12)
    typed = len(PixEnv.vocabulary)
    sizes = {"features": 4, "width": 8, "heads": 2, "stride": 4}
    policy = PointerPolicy(
        **sizes, text_encoder=str(folder), train_text_encoder=train, typed=typed
    ).build(env.observation_space)
    params = policy.init(jax.random.key(0))
    chex.assert_trees_all_equal(params["tower"], weights)
    observation, _ = env.reset(seed=0)
    ids = observation["instruction"]
    assert env.observation_space["instruction"].contains(ids)
    text = env.tokenizer.decode(ids[ids > 0] - 1)
    assert text == observation["text"]

    tokens = policy.tokens(Action(Kind.CLICK))[None]
    inputs = observation["image"][None], ids[None], tokens, tokens >= 0

    def total(params):
        return jnp.sum(jnp.where(inputs[3], policy.score(params, *inputs).logp, 0))

    gradient = jax.jit(lambda params: jax.grad(total)(params)["tower"])(params)
    size = float(sum(np.abs(x).sum() for x in jax.tree.leaves(gradient)))
    assert size > 0 if train else size == 0
    # The features that it reads are the language model's final hidden states.
    apply = jax.jit(gpt.GPT(model).apply, static_argnames="features")
    arguments = {"params": weights}, np.maximum(ids - 1, 0)[None]
    hidden = apply(*arguments, features=True)
    logits = apply(*arguments)
    np.testing.assert_allclose(
        logits, hidden @ weights["embedding"].T, rtol=1e-4, atol=1e-5
    )
