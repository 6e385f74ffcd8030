"""Tests `overlap` inside and around `replicate_step`, against a single device.

A step's `shard_map` makes only the replica axis manual, and leaves the others to XLA.
"""

import functools
import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from jax import lax
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.optim import (
    noloco,
    replica_axes,
    replicate_state,
    replicate_step,
)
from jaxlab.overlap import explain, overlap
from tests.overlap.support.checks import RING, check_rewritten, with_rings
from tests.support.cases import campaign, campaign_except, each_value_once

RNG = np.random.default_rng(0)
UP = RNG.normal(size=(8, 16)).astype("float32") / 3
DOWN = RNG.normal(size=(16, 8)).astype("float32") / 4
BATCHES = RNG.normal(size=(3, 16, 8)).astype("float32")
SPECS = P(None, "tensor"), P("tensor", None)
TOKENS = P("tensor", None)
TX = noloco(optax.sgd(0.5), axis_size=2, inner_steps=2)


def make_mesh(kind=AxisType.Auto, replica_kind=None, **sizes: int) -> Mesh:
    sizes = {"replica": 2, "tensor": 2} | sizes
    kinds = (replica_kind or kind, *[kind] * (len(sizes) - 1))
    return jax.make_mesh(tuple(sizes.values()), tuple(sizes), axis_types=kinds)


def unsharded(weights, x):
    return jnp.tanh(x @ weights[0]) @ weights[1]


def automatic(weights, x):
    up, down = map(lax.with_sharding_constraint, weights, SPECS, strict=True)
    x = lax.with_sharding_constraint(lax.with_sharding_constraint(x, TOKENS), P())
    return lax.with_sharding_constraint(unsharded((up, down), x), TOKENS)


def explicit(weights, x):
    x = jax.reshard(jax.reshard(x, TOKENS), P())
    return jnp.matmul(jnp.tanh(x @ weights[0]), weights[1], out_sharding=TOKENS)


def manual(weights, x):
    @jax.shard_map(in_specs=(SPECS, TOKENS), out_specs=TOKENS, axis_names={"tensor"})
    def local(weights, x):
        y = unsharded(weights, lax.all_gather(x, "tensor", tiled=True))
        return lax.psum_scatter(y, "tensor", tiled=True)

    if "tensor" in jax.sharding.get_abstract_mesh().explicit_axes:
        x = jax.reshard(x, TOKENS)
    return local(weights, x)


def scanned(weights, x):
    """The same function, rematerialized in a scan."""

    def body(x, _):
        return jax.checkpoint(automatic)(weights, x), None

    return lax.scan(body, x, length=1)[0]


class Mlp(nnx.Module):
    """An NNX module whose only annotations are on its weights."""

    def __init__(self, weights):
        self.up = nnx.Param(weights[0], out_sharding=tuple(SPECS[0]))
        self.down = nnx.Param(weights[1], out_sharding=tuple(SPECS[1]))

    def __call__(self, x):
        return unsharded((self.up[...], self.down[...]), x)


class LinenMlp(linen.Module):
    """A Linen module whose only annotations are on its weights."""

    @linen.compact
    def __call__(self, x):
        weights = []
        for name, value, spec in zip("ab", (UP, DOWN), SPECS, strict=True):
            init = linen.with_partitioning(
                lambda key, w=value: jnp.asarray(w), (*spec,)
            )
            weights.append(self.param(name, init))
        return unsharded(weights, x)


def box(weights):
    boxes = map(linen.Partitioned, weights, map(tuple, SPECS), strict=True)
    return {"params": dict(zip("ab", boxes, strict=True))}


class Model(NamedTuple):
    """A way to write the same two matmuls."""

    apply: Callable[..., Any]
    kind: AxisType = AxisType.Auto
    build: Callable[..., Any] = tuple


MODELS = {
    "automatic": Model(automatic),
    "explicit": Model(explicit, AxisType.Explicit),
    "manual in automatic": Model(manual),
    "manual in explicit": Model(manual, AxisType.Explicit),
    "scan": Model(scanned),
    "nnx": Model(lambda module, x: module(x), build=Mlp),
    "linen": Model(lambda variables, x: LinenMlp().apply(variables, x), build=box),
}
PLACES = ("layer", "loss", "step", "around", "jit around")


def build_step(apply, replicas, place=None, wrap=with_rings):
    """Returns the replicated step, with `overlap` applied at `place`."""

    def at(name, fn):
        return wrap(fn) if name == place else fn

    def loss(model, x):
        return jnp.mean(at("layer", apply)(model, x) ** 2)

    def step(model, state, x):
        if not isinstance(model, nnx.Module):
            value, grads = jax.value_and_grad(at("loss", loss))(model, x)
            updates, state = TX.update(grads, state, model)
            return optax.apply_updates(model, updates), state, value
        value, grads = nnx.value_and_grad(at("loss", loss))(model, x)
        params = nnx.state(model)
        updates, state = TX.update(grads, state, params)
        nnx.update(model, optax.apply_updates(params, updates))
        return model, state, value

    replicated = replicate_step(at("step", step), replicas)
    if place == "jit around":
        return nnx.jit(wrap(replicated))
    return at("around", replicated)


def make_state(build, mesh):
    shardings = tuple(NamedSharding(mesh, spec) for spec in SPECS)
    model = build(jax.device_put((UP, DOWN), shardings))
    params = nnx.state(model) if isinstance(model, nnx.Module) else model
    return replicate_state((model, TX.init(params)), mesh)


def train(step, model, state):
    losses = []
    for x in BATCHES:
        model, state, loss = step(model, state, x)
        losses.append(loss)
    return [np.asarray(x) for x in jax.tree.leaves((model, losses))]


@functools.cache
def train_on_one_device():
    def step(weights, state, x):
        loss = lambda weights: jnp.mean(unsharded(weights, x) ** 2)  # noqa: E731
        value, grads = jax.value_and_grad(loss)(weights)
        updates, state = TX.update(grads, state, weights)
        return optax.apply_updates(weights, updates), state, value

    weights = jnp.asarray(UP), jnp.asarray(DOWN)
    state = weights, TX.init(weights)
    axes = replica_axes(state)
    state = jax.vmap(lambda: state, out_axes=axes, axis_size=2)()
    mapped = jax.jit(jax.vmap(step, (*axes, 0), (*axes, 0), axis_name="replica"))
    return train(lambda *args: mapped(*args[:2], args[2].reshape(2, 8, 8)), *state)


def count_permutes(step, *args) -> int:
    return nnx.jit(step).lower(*args).as_text().count("collective_permute")


def check_training(model: Model, place: str, mesh: Mesh) -> None:
    expected = train_on_one_device()
    with jax.set_mesh(mesh):
        state = make_state(model.build, mesh)
        step = build_step(model.apply, mesh, place)
        baseline = count_permutes(build_step(model.apply, mesh), *state, BATCHES[0])
        assert count_permutes(step, *state, BATCHES[0]) > baseline
        actual = train(step, *state)
    if model.build is Mlp:  # its leaves are sorted by name
        actual[:2] = actual[1::-1]
    for a, b in zip(actual, expected, strict=True):
        np.testing.assert_allclose(a, b, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "place"), each_value_once(MODELS, PLACES))
def test_replicated_step_has_rings_and_trains_as_on_one_device(name, place):
    check_training(MODELS[name], place, make_mesh(MODELS[name].kind))


OTHER_MESHES = [
    ("automatic", dict(tensor=4)),
    ("automatic", dict(data=2)),
    ("manual in automatic", dict(data=2)),
    ("automatic", dict(replica_kind=AxisType.Explicit)),
    ("explicit", dict(replica_kind=AxisType.Auto)),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mesh", "place"),
    campaign_except(
        itertools.product(OTHER_MESHES, ["loss", "around"]),
        (OTHER_MESHES[2], "loss"),
        (OTHER_MESHES[3], "around"),
    ),
    ids=str,
)
def test_other_meshes(mesh, place):
    name, options = mesh
    check_training(MODELS[name], place, make_mesh(MODELS[name].kind, **options))


@pytest.mark.parametrize("place", ["loss", "step", "jit around"])
def test_weights_without_annotations_are_reported(place):
    mesh = make_mesh()
    with jax.set_mesh(mesh), pytest.raises(ValueError, match="annotate the weights"):
        step = build_step(unsharded, mesh, place)
        step.lower(*make_state(tuple, mesh), BATCHES[0])


@pytest.mark.slow
def test_step_needs_no_annotations_if_overlap_is_outermost():
    mesh = make_mesh()
    expected = train_on_one_device()
    with jax.set_mesh(mesh):  # `with_rings` would report a step without any ring
        step = build_step(unsharded, mesh, "around")
        actual = train(step, *make_state(tuple, mesh))
    for a, b in zip(actual, expected, strict=True):
        np.testing.assert_allclose(a, b, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check_vma", "place"), each_value_once([False, True], ["inside", "around"])
)
def test_gradient_of_a_users_partly_manual_shard_map(place, check_vma):
    def use(wrap, weights, x):
        mapped = jax.shard_map(
            wrap(automatic) if place == "inside" else automatic,
            in_specs=(P(), P("replica")),
            out_specs=P("replica"),
            axis_names={"replica"},
            check_vma=check_vma,
        )
        mapped = wrap(mapped) if place == "around" else mapped
        return jax.value_and_grad(lambda w: jnp.sum(mapped(w, x) ** 2))(weights)

    wrap = functools.partial(overlap, policy=RING, on_skip="ignore")
    with jax.set_mesh(make_mesh()):
        check_rewritten(use, (UP, DOWN), BATCHES[0], wrap=wrap)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["loss", campaign("around")])
def test_closed_over_frozen_weights_in_bfloat16(place):
    mesh = make_mesh()
    with jax.set_mesh(mesh):
        frozen = jax.device_put(UP, SPECS[0])

        def apply(weights, x):
            half = jax.tree.map(jnp.bfloat16, ((frozen, weights[1]), x))
            return automatic(*half).astype(jnp.float32)

        actual, expected = (
            train(build_step(apply, mesh, where), *make_state(tuple, mesh))
            for where in (place, None)
        )
    for a, b in zip(actual, expected, strict=True):
        np.testing.assert_allclose(a, b, atol=5e-3)  # bfloat16 has 8 bits


def test_explain_lists_the_rings_of_a_replicated_step():
    mesh = make_mesh()
    with jax.set_mesh(mesh):
        args = *make_state(tuple, mesh), BATCHES[0]
        step = build_step(automatic, mesh)
        report = explain(step, *args, policy=RING, log=lambda text: None)
        assert len(report.rewritten) == 3 and not report.skipped


@pytest.mark.slow
def test_second_collective_of_a_matmul_is_logged_at_the_users_line(caplog):
    """Warnings are errors here, and the matmuls are in Flax's code."""
    mesh = jax.make_mesh((2, 2), ("data", "tensor"), axis_types=(AxisType.Auto,) * 2)
    dense = linen.Dense(8, use_bias=False)

    def compute_loss(kernels, x):
        for kernel in kernels:
            x = dense.apply({"params": {"kernel": kernel}}, x)
        return jnp.mean(x**2)

    kernel = jax.device_put(jnp.eye(8), jax.NamedSharding(mesh, jax.P(None, "tensor")))
    x = jax.device_put(jnp.ones((8, 4, 8)), jax.NamedSharding(mesh, jax.P("data")))
    caplog.set_level("INFO", logger="jaxlab.overlap")
    gradient = jax.jit(
        jax.grad(compute_loss), in_shardings=(kernel.sharding, x.sharding)
    )
    jax.jit(overlap(gradient, policy=RING))([kernel, kernel], x)
    (line, *_) = [text for text in caplog.messages if "already overlaps" in text]
    assert "test_partly_manual.py" in line
