"""Tests NoLoCo with unusual dtypes, inner optimizers and corrupt values."""

from functools import partial

import hypothesis
import hypothesis.extra.numpy as hnp
import hypothesis.strategies as st
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from optax import contrib

from jaxlab.optim import (
    compression,
    diloco,
    exchange_bytes,
    noloco,
    replica_axes,
    replicate,
)
from tests.support.cases import campaign, each_value_once, slow_after

REPLICAS = 4


def train(tx, initial, grads, replicas=REPLICAS):
    """Returns all replicas' parameters and state after one step per gradient."""
    params, state = jax.jit(lambda w: replicate((w, tx.init(w)), replicas))(initial)
    axes = replica_axes(state)

    def step(params, state, grads):
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    mapped = dict(in_axes=(0, axes, 0), out_axes=(0, axes), axis_name="replica")
    mapped = jax.jit(jax.vmap(step, **mapped))
    for grad in grads:
        params, state = mapped(params, state, grad)
    return params, state


@pytest.mark.parametrize(
    ("wire_dtype", "poison"),
    [
        *slow_after(
            1, [(None, np.nan), ("bfloat16", np.inf), ("int8", np.nan), ("int8", 1e30)]
        ),
        campaign(None, np.inf),
        campaign(None, 1e30),
        campaign("bfloat16", np.nan),
        campaign("bfloat16", 1e30),
        campaign("int8", np.inf),
    ],
)
def test_corrupt_replica_is_not_averaged(wire_dtype, poison):
    tx = noloco(optax.sgd(0.1), axis_size=8, inner_steps=1, wire_dtype=wire_dtype)
    bad = jnp.zeros((8, 6)).at[3, 0].set(poison)
    params, state = train(tx, jnp.ones(6), [bad, *[jnp.zeros((8, 6))] * 7], 8)
    others = np.arange(8) != 3
    np.testing.assert_allclose(params[others], 1, rtol=1e-2)
    assert np.isnan(state.replica_std[3]) and np.isnan(state.replica_std).sum() == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "wire_dtype"),
    each_value_once(
        ["float64", "complex128", "complex64", "bfloat16"], [None, "bfloat16", "int8"]
    ),
)
def test_parameters_keep_their_dtype_and_precision(dtype, wire_dtype):
    with jax.enable_x64(True):
        dtype = jnp.dtype(dtype)
        value = 1 + 1e-10 + (1j if dtype.kind == "c" else 0)
        initial = {"w": jnp.full(3, value, dtype), "steps": jnp.arange(2)}
        tx = noloco(optax.sgd(0.1), axis_size=2, inner_steps=1, wire_dtype=wire_dtype)
        zeros = jax.tree.map(jnp.zeros_like, replicate(initial, 2))
        params, _ = train(tx, initial, [zeros] * 2, 2)
    assert params["w"].dtype == dtype
    tolerance = 10 * float(jnp.finfo(dtype).eps)
    np.testing.assert_allclose(np.asarray(params["w"], complex), value, rtol=tolerance)
    np.testing.assert_array_equal(params["steps"], [[0, 1]] * 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "inner"),
    each_value_once(
        [noloco, diloco], [optax.adamw(0.1), optax.adamw(0.1, mu_dtype="f4")]
    ),
)
def test_gradient_dtype_may_differ_from_parameter_dtype(make, inner):
    initial, grads = jnp.ones((4, 3), jnp.bfloat16), jnp.ones((2, 4, 3), jnp.float32)
    params, _ = train(make(inner, axis_size=2, inner_steps=2), initial, [grads] * 2, 2)
    assert params.dtype == jnp.bfloat16 and (params < 1).all()


@pytest.mark.slow
@hypothesis.settings(max_examples=10)
@hypothesis.given(
    hnp.array_shapes(min_dims=0, max_dims=4, min_side=0, max_side=70), st.booleans()
)
def test_int8_is_compact_and_accurate_for_any_shape(shape, complex_):
    hypothesis.assume(np.prod(shape, dtype=float) < 1e5)
    rng = np.random.default_rng(0)
    x = rng.normal(size=(2, *shape)).astype(np.float32)
    x = jnp.asarray(x[0] + 1j * x[1] if complex_ else x[0])
    message = jax.jit(lambda x: compression.encode(x, "int8"))(x)
    size = sum(part.nbytes for part in message)
    assert size == compression.message_bytes(x.shape, "int8", x.dtype)
    assert size <= 0.35 * x.nbytes or x.size < compression.SMALL_ARRAY_SIZE
    actual = jax.jit(lambda m: compression.decode(m, "int8", x.dtype))(message)
    assert actual.shape == x.shape and actual.dtype == x.dtype
    step = float(np.asarray(message[1]).max(initial=0))
    np.testing.assert_allclose(actual, x, atol=step)


def test_short_rows_share_a_scale_and_long_ones_have_their_own():
    for shape, scales in {
        (4096, 1): 64,
        (4096, 4): 256,
        (64, 64, 3, 3): 512,
        (8, 100): 8,
        (5,): 1,
        (): 1,
    }.items():
        sent = exchange_bytes(jnp.zeros(shape), axis_size=8, wire_dtype="int8")
        assert sent == np.prod(shape, dtype=int) + 4 * scales


@pytest.mark.slow
def test_step_skipping_wrappers_must_be_inside():
    initial, grads = jnp.ones(3), [jnp.ones((2, 3))] * 4
    settings = dict(axis_size=2, inner_steps=2)
    if_finite = partial(optax.apply_if_finite, max_consecutive_errors=3)
    with pytest.raises(ValueError, match=r"inside: noloco\("):
        train(if_finite(noloco(optax.sgd(0.1), **settings)), initial, grads, 2)
    multi_steps = optax.MultiSteps(optax.sgd(0.1), 2).gradient_transformation()
    for inner in if_finite(optax.sgd(0.1)), multi_steps:
        params, state = train(noloco(inner, **settings), initial, grads, 2)
        assert int(state.count) == 4 and (params < 1).all()


@pytest.mark.slow
def test_replica_axes_handles_nnx_state():
    model = nnx.Linear(2, 1, rngs=nnx.Rngs(0))
    for inner in optax.sgd(0.1), optax.adam(0.1):
        optimizer = nnx.Optimizer(model, noloco(inner, axis_size=4), wrt=nnx.Param)
        _, state = nnx.split(optimizer)
        axes = replica_axes(state)["opt_state"]
        assert axes["count"].get_value() is None is axes["key"].get_value()
        assert axes["slow"]["kernel"].get_value() == 0


@pytest.mark.slow
@pytest.mark.parametrize("make", [noloco, diloco])
def test_schedule_free_parameter_copies_are_exchanged(make):
    pull = jnp.asarray(np.random.default_rng(0).normal(size=(REPLICAS, 6)), jnp.float32)
    tx = make(contrib.schedule_free_sgd(0.05), axis_size=REPLICAS, inner_steps=10)
    params, state = train(tx, jnp.zeros(6), [pull] * 200)
    eval_params = jax.vmap(contrib.schedule_free_eval_params)(state.inner, params)
    spread, moved = eval_params.std(0).mean(), jnp.abs(eval_params.mean(0)).mean()
    assert spread < (1e-4 if make is diloco else 0.3) * moved


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", [campaign(None), campaign("bfloat16"), "int8"])
def test_moments_are_averaged_with_the_same_partner(wire_dtype):
    rng = np.random.default_rng(1)
    grads = [jnp.asarray(rng.normal(size=(REPLICAS, 80)) * 10.0**-k) for k in range(3)]
    inner, settings = optax.adam(0.1), dict(axis_size=REPLICAS, wire_dtype=wire_dtype)
    alone, _ = train(inner, jnp.ones(80), [])
    fields = "mu", "nu"
    tx = noloco(inner, inner_steps=3, exchange_inner=fields, **settings)
    _, state = train(tx, jnp.ones(80), grads)
    _, unexchanged = train(
        noloco(inner, inner_steps=None, **settings), jnp.ones(80), grads
    )
    tolerance = 1e-5 if wire_dtype is None else 2.0**-7
    for name in fields:
        own, actual = (
            np.asarray(getattr(s.inner[0], name)) for s in (unexchanged, state)
        )
        assert name != "nu" or (actual > 0).all()
        pairs = [(own[i] + own[j]) / 2 for i in range(4) for j in range(4) if i != j]
        for row in actual:
            off = min(np.abs(row - mean).max() for mean in pairs)
            assert off <= tolerance * np.abs(own).max()
    weights = exchange_bytes(alone, **settings)
    with_moments = exchange_bytes(alone, inner=inner, exchange_inner=fields, **settings)
    assert with_moments - weights == 2 * alone.size * (4 if wire_dtype is None else 2)


@pytest.mark.slow
def test_moments_are_averaged_over_a_whole_group():
    grads = [jnp.asarray(np.random.default_rng(1).normal(size=(REPLICAS, 80)))] * 3
    inner, settings = optax.adam(0.1), dict(axis_size=REPLICAS, group_size=REPLICAS)
    tx = noloco(inner, inner_steps=3, exchange_inner=("mu", "nu"), **settings)
    _, state = train(tx, jnp.ones(80), grads)
    _, unexchanged = train(
        noloco(inner, inner_steps=None, **settings), jnp.ones(80), grads
    )
    for name in ("mu", "nu"):
        own, actual = (
            np.asarray(getattr(s.inner[0], name)) for s in (unexchanged, state)
        )
        assert np.abs(actual - own.mean(0)).max() <= 1e-5 * np.abs(own).max()


def test_unknown_inner_field_raises():
    tx = noloco(optax.sgd(0.1), axis_size=2, exchange_inner=("nu",))
    with pytest.raises(ValueError, match="has no field nu"):
        train(tx, jnp.ones(3), [jnp.ones((2, 3))], 2)
