"""Tests the three calls on the usual steps of Flax Linen, Flax NNX and Equinox."""

from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training import train_state

from jaxlab.optim import (
    compressed_gossip,
    mean_params,
    merge_replicas,
    replicate,
    replicate_state,
    replicate_step,
    resize,
)
from tests.optim.support.regression import (
    FEATURES,
    INITIAL,
    OUTPUTS,
    make_batches,
    make_optimizer,
    make_step,
    squared_error,
    train_reference,
)
from tests.optim.support.replicas import (
    X,
    Y,
    check_collectives,
    count_distinct,
    make_mesh,
)

pytestmark = pytest.mark.slow

REPLICAS, DECAY = 4, 0.5
EXPECTED, LOSSES = train_reference(REPLICAS, make_batches())


def check_results(weights, running_mean, masks, losses):
    """Checks the replicas' results, of a model whose other layers only observe x."""
    np.testing.assert_allclose(weights, EXPECTED, atol=1e-5)
    np.testing.assert_allclose(losses, LOSSES, rtol=1e-5)
    np.testing.assert_allclose(running_mean, compute_running_means(), atol=1e-6)
    masks = np.reshape(masks, (-1, 64))
    assert count_distinct(masks) == len(masks)  # for every replica and step


def compute_running_means():
    mean = 0
    for x, _ in make_batches():
        mean = DECAY * mean + (1 - DECAY) * x.reshape(REPLICAS, -1, FEATURES).mean(1)
    return np.asarray(mean)


class LinenModel(nn.Module):
    @nn.compact
    def __call__(self, x):
        nn.BatchNorm(False, momentum=DECAY, use_bias=False, use_scale=False)(x)
        dense = nn.Dense(OUTPUTS, False, kernel_init=lambda *_: jnp.asarray(INITIAL))
        return dense(x), nn.Dropout(0.5, deterministic=False)(jnp.ones(64))


class TrainState(train_state.TrainState):
    batch_stats: Any
    key: jax.Array


def test_linen_train_state(compiled):
    @jax.jit
    def train_step(state, x, y):
        def loss_fn(params):
            (prediction, mask), updates = state.apply_fn(
                {"params": params, "batch_stats": state.batch_stats},
                x,
                rngs={"dropout": jax.random.fold_in(state.key, state.step)},
                mutable="batch_stats",
            )
            return squared_error(prediction, y), (mask, updates)

        (loss, (mask, updates)), grads = jax.value_and_grad(loss_fn, has_aux=True)(
            state.params
        )
        return state.apply_gradients(grads=grads, **updates), loss, mask

    model, key = LinenModel(), jax.random.PRNGKey(0)
    state = TrainState.create(
        apply_fn=model.apply,
        tx=make_optimizer(REPLICAS),
        key=key,
        **jax.jit(model.init)(key, X),
    )
    mesh, masks = make_mesh(replica=REPLICAS), []
    state, step = replicate_state(state, mesh), replicate_step(train_step, mesh)
    compiled.clear()
    for x, y in make_batches():
        state, loss, mask = step(state, x, y)
        masks.append(mask)
    assert len(compiled) == 1, compiled
    mean = state.batch_stats["BatchNorm_0"]["mean"]
    check_results(state.params["Dense_0"]["kernel"], mean, masks, loss)
    state = merge_replicas(state)
    assert state.step == state.opt_state.count == 7
    merged_mean = state.batch_stats["BatchNorm_0"]["mean"]
    np.testing.assert_allclose(merged_mean, compute_running_means().mean(0), atol=1e-6)


class NnxModel(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.BatchNorm(FEATURES, momentum=DECAY, rngs=rngs)
        self.dropout = nnx.Dropout(0.5, rngs=rngs)
        self.kernel = nnx.Param(jnp.asarray(INITIAL))
        self.tied = self.kernel

    def __call__(self, x):
        self.norm(x)
        return x @ (self.kernel[...] + self.tied[...]) / 2, self.dropout(jnp.ones(64))


def test_nnx_objects_are_updated_in_place(compiled):
    @nnx.jit(donate_argnames=("model", "optimizer"))
    def train_step(model, optimizer, metrics, x, y):
        def loss_fn(model):
            prediction, mask = model(x)
            return squared_error(prediction, y), mask

        (loss, mask), grads = nnx.value_and_grad(loss_fn, has_aux=True)(model)
        optimizer.update(model, grads)
        metrics.update(values=loss)
        return mask

    original = NnxModel(nnx.Rngs(0))
    optimizer = nnx.Optimizer(original, make_optimizer(REPLICAS), wrt=nnx.Param)
    mesh, masks = make_mesh(replica=REPLICAS), []
    state = original, optimizer, nnx.metrics.Average()
    model, optimizer, metrics = replicate_state(state, mesh)
    step, donated = replicate_step(train_step, mesh), model.kernel[...]
    compiled.clear()
    for number, (x, y) in enumerate(make_batches()):
        if number == 6:
            assert len(compiled) == 1, compiled
            metrics.reset()
        masks.append(step(model, optimizer, metrics, x, y=y))
    check_results(model.kernel[...], model.norm.mean[...], masks, metrics.compute())
    check_collectives(step.lower(model, optimizer, metrics, X, Y), 1)
    assert donated.is_deleted() and original.kernel.shape == INITIAL.shape

    model = merge_replicas(model)
    model.eval()
    prediction, mask = model(X)
    np.testing.assert_allclose(prediction, X @ EXPECTED.mean(0), atol=1e-5)
    assert model.tied is model.kernel and np.all(mask == 1)


def test_nnx_functional_state_and_a_shared_module():
    model, teacher = NnxModel(nnx.Rngs(0)), NnxModel(nnx.Rngs(1))
    optimizer = nnx.Optimizer(model, make_optimizer(2), wrt=nnx.Param)
    graphdef, state = nnx.split((model, optimizer))
    np.testing.assert_array_equal(
        mean_params(replicate(state, 2))[0]["kernel"][...], model.kernel[...]
    )

    @jax.jit
    def train_step(graphdef, state, teacher, x, y):
        model, optimizer = nnx.merge(graphdef, state)
        y = y + x @ teacher.kernel[...] - x @ INITIAL
        optimizer.update(model, nnx.grad(lambda m: squared_error(m(x)[0], y))(model))
        return nnx.state((model, optimizer))

    mesh = make_mesh(replica=2)
    state = replicate_state(state, mesh)
    step = replicate_step(train_step, mesh, shared_args=["teacher"])
    for x, y in make_batches():
        state = step(graphdef, state, teacher, x, y)
    nnx.update((model, optimizer), merge_replicas(state))
    expected, _ = train_reference(2, make_batches())
    np.testing.assert_allclose(model.kernel[...], expected.mean(0), atol=1e-5)
    assert teacher.kernel.shape == INITIAL.shape


@pytest.mark.requires("equinox")
def test_equinox_module_with_state(compiled):
    import equinox as eqx

    class Model(eqx.Module):
        kernel: jax.Array
        order: jax.Array
        norm: eqx.nn.BatchNorm
        dropout: eqx.nn.Dropout
        activation: Any
        width: int

        def __init__(self):
            self.kernel, self.order = jnp.asarray(INITIAL), jnp.arange(FEATURES)
            self.norm = eqx.nn.BatchNorm(
                FEATURES, "batch", momentum=DECAY, mode="batch"
            )
            self.dropout, self.activation, self.width = eqx.nn.Dropout(), jnp.abs, 64

        def __call__(self, x, state, key):
            _, state = jax.vmap(self.norm, (0, None), (0, None), "batch")(x, state)
            mask = self.activation(self.dropout(jnp.ones(self.width), key=key))
            return x[:, self.order] @ self.kernel, state, mask

    tx = make_optimizer(REPLICAS)

    @eqx.filter_jit(donate="all")
    def train_step(model, state, opt_state, x, y, key):
        def loss_fn(model):
            prediction, *rest = model(x, state, key)
            return squared_error(prediction, y), rest

        (loss, (state, mask)), grads = eqx.filter_value_and_grad(loss_fn, has_aux=True)(
            model
        )
        updates, opt_state = tx.update(grads, opt_state, model)
        return eqx.apply_updates(model, updates), state, opt_state, loss, mask

    model, state = eqx.nn.make_with_state(Model)()
    assert eqx.tree_equal(mean_params(replicate(model, 2)), model)
    opt_state = tx.init(eqx.filter(model, eqx.is_array))
    mesh, masks = make_mesh(replica=REPLICAS), []
    model, state, opt_state = replicate_state((model, state, opt_state), mesh)
    step, donated = replicate_step(train_step, mesh), model.kernel
    keys = list(jax.random.split(jax.random.key(0), 7))
    compiled.clear()
    for (x, y), key in zip(make_batches(), keys, strict=True):
        model, state, opt_state, loss, mask = step(model, state, opt_state, x, y, key)
        masks.append(mask)
    assert len(compiled) == 1, compiled
    mean, _ = state.get(model.norm.batch_state_index)
    check_results(model.kernel, mean, masks, loss)
    assert donated.is_deleted()

    model, state = merge_replicas((model, state))
    prediction, _, mask = eqx.nn.inference_mode(model)(X, state, None)
    np.testing.assert_allclose(prediction, X @ EXPECTED.mean(0), atol=1e-5)
    assert np.all(mask == 1)


def test_nnx_optimizer_that_skips_steps_around_noloco_is_rejected():
    model = nnx.Linear(2, 1, rngs=nnx.Rngs(0))
    tx = optax.apply_if_finite(make_optimizer(8), 3)
    state = replicate_state((model, nnx.Optimizer(model, tx, wrt=nnx.Param)), 8)

    def step(model, optimizer, x):
        optimizer.update(model, nnx.grad(lambda m: m(x).sum())(model))

    with pytest.raises(ValueError, match="would deadlock"):
        replicate_step(step, 8)(*state, np.ones((8, 2)))


def train_nnx(tx, mesh):
    def step(model, optimizer, x, y):
        optimizer.update(model, nnx.grad(lambda m: squared_error(m(x), y))(model))

    model = nnx.Linear(FEATURES, OUTPUTS, use_bias=False, rngs=nnx.Rngs(0))
    model.kernel[...] = INITIAL
    state = replicate_state((model, nnx.Optimizer(model, tx, wrt=nnx.Param)), mesh)
    step = replicate_step(step, mesh)
    for batch in make_batches():
        step(*state, *batch)
    return state[0].kernel[...]


def train_equinox(tx, mesh):
    import equinox as eqx

    class Model(eqx.Module):
        kernel: jax.Array
        loss: Any

    def step(model, opt_state, x, y):
        grads = eqx.filter_grad(lambda m: m.loss(x @ m.kernel, y))(model)
        updates, opt_state = tx.update(grads, opt_state, model)
        return eqx.apply_updates(model, updates), opt_state

    model = Model(jnp.asarray(INITIAL), squared_error)
    state = replicate_state((model, tx.init(eqx.filter(model, eqx.is_array))), mesh)
    step = replicate_step(step, mesh)
    for batch in make_batches():
        state = step(*state, *batch)
    return state[0].kernel


@pytest.mark.parametrize(
    "train",
    [train_nnx, pytest.param(train_equinox, marks=pytest.mark.requires("equinox"))],
)
def test_gossip_trains_a_module_as_it_trains_an_array(train):
    tx, mesh = compressed_gossip(optax.sgd(0.1), axis_size=2), make_mesh(replica=2)
    initial = jnp.asarray(INITIAL)
    state = replicate_state((initial, tx.init(initial)), mesh)
    step = replicate_step(make_step(tx), mesh)
    for batch in make_batches():
        *state, _ = step(*state, *batch)
    np.testing.assert_allclose(train(tx, mesh), state[0], atol=1e-6)


@pytest.mark.parametrize("functional", [False, True])
def test_nnx_gossip_continues_on_more_replicas(functional):
    def build(replicas):
        model = NnxModel(nnx.Rngs(0))
        tx = compressed_gossip(optax.sgd(0.1), axis_size=replicas)
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    def step(model, optimizer, x, y):
        grads, mask = nnx.grad(
            lambda m: (squared_error(m(x)[0], y), m(x)[1]), has_aux=True
        )(model)
        optimizer.update(model, grads)
        return mask

    before = replicate_state(build(2), 2)
    replicate_step(step, 2)(*before, X, Y)
    resized = nnx.state(resize(before, 4))
    if functional:
        resized = resize(nnx.state(before), 4)
    after = replicate_state(build(4), 4)
    nnx.update(after, jax.device_get(resized))
    np.testing.assert_allclose(after[0].kernel[3], before[0].kernel[...].mean(0))
    assert count_distinct(replicate_step(step, 4)(*after, X, Y)) == 4
