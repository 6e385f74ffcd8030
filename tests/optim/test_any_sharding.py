"""Each outer optimizer trains on each kind of mesh axis as it does on one device."""

import contextlib
import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab import optim
from jaxlab.optim import compressed_exchange
from jaxlab.system.replicas import unbox
from tests.optim.support.replicas import make_mesh
from tests.support.cases import campaign, campaign_except

pytestmark = pytest.mark.slow

REPLICAS = 2
STEPS = 6
KINDS = "auto", "explicit", "manual"
NOLOCO = functools.partial(optim.noloco, inner_steps=2)
DILOCO = functools.partial(optim.diloco, inner_steps=2)
OPTIMIZERS = {
    "noloco": NOLOCO,
    "noloco-bfloat16": functools.partial(NOLOCO, wire_dtype="bfloat16"),
    "noloco-int8": functools.partial(NOLOCO, wire_dtype="int8", error_feedback=True),
    "diloco": DILOCO,
    "diloco-bfloat16": functools.partial(DILOCO, wire_dtype="bfloat16"),
    "diloco-int8": functools.partial(DILOCO, wire_dtype="int8", error_feedback=True),
    "diloco-1": functools.partial(DILOCO, bits=1),
    **{
        f"gossip-{bits}": functools.partial(optim.compressed_gossip, bits=bits)
        for bits in (1, 2, 4, 8)
    },
    "gossip-local": functools.partial(optim.compressed_gossip, bits=4, inner_steps=2),
}
# FSDP and tensor parallelism at once. The rows of `down` are too short for a block or
# a scale of their own, and `bias` is replicated.
SPECS = {"up": P("fsdp", "tensor"), "down": P("tensor", None), "bias": P()}
SHAPES = {"up": (16, 512), "down": (512, 10), "bias": (10,)}


def make_params(dtype):
    rng = np.random.default_rng(0)
    return {k: jnp.asarray(rng.normal(size=s) / 16, dtype) for k, s in SHAPES.items()}


def make_batches():
    rng = np.random.default_rng(1)
    return np.float32(rng.normal(size=(STEPS, 8, 26)))


def make_step(tx, kind):
    """Returns a user's step. On manual axes, its optimizer sees only shards."""

    def compute_loss(params, batch):
        x, y = batch[:, :16], batch[:, 16:]
        if kind == "explicit":
            hidden = jnp.dot(x, params["up"], out_sharding=P("fsdp", "tensor"))
            out = jnp.dot(jnp.tanh(hidden), params["down"], out_sharding=P("fsdp"))
        else:
            out = jnp.tanh(x @ params["up"]) @ params["down"]
        return jnp.mean((out + params["bias"][None] - y) ** 2)

    def apply(params, state, grads):
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    def step(params, state, batch):
        grads = jax.grad(compute_loss)(params, batch)
        if kind != "manual":
            return apply(params, state, grads)
        state_specs = jax.tree.map_with_path(
            lambda path, _: SPECS.get(getattr(path[-1], "key", None), P()), state
        )
        return jax.shard_map(
            apply,
            in_specs=(SPECS, state_specs, SPECS),
            out_specs=(SPECS, state_specs),
            axis_names={"fsdp", "tensor"},
        )(params, state, grads)

    return step


@functools.cache
def train_on_one_device(name, dtype):
    tx = OPTIMIZERS[name](optax.sgd(0.1), axis_size=REPLICAS)
    params = make_params(dtype)
    state = jax.jit(lambda w: optim.replicate((w, tx.init(w)), REPLICAS))(params)
    axes = optim.replica_axes(state)
    step = jax.jit(jax.vmap(make_step(tx, "auto"), (*axes, 0), axes, "replica"))
    for batch in make_batches():
        state = step(*state, batch.reshape(REPLICAS, -1, 26))
    return jax.device_get(state)


def check_against_one_device(name, kind, dtype, stacked):
    axis_type = AxisType.Explicit if kind == "explicit" else AxisType.Auto
    mesh = make_mesh(axis_type, replica=REPLICAS, fsdp=2, tensor=2)
    tx = OPTIMIZERS[name](optax.sgd(0.1), axis_size=REPLICAS)
    shardings = {k: NamedSharding(mesh, spec) for k, spec in SPECS.items()}
    start = make_params(dtype)
    with jax.set_mesh(mesh) if kind != "auto" else contextlib.nullcontext():
        params = jax.device_put(start, shardings)
        state = params, tx.init(params)
        state = optim.replicate_state(state, mesh) if stacked else state
        step = optim.replicate_step(make_step(tx, kind), mesh)
        for batch in make_batches():
            state = step(*state, jax.device_put(batch, NamedSharding(mesh, P("fsdp"))))
        params, opt_state = unbox(state)

    expected, expected_state = train_on_one_device(name, dtype)
    for key, x in params.items():
        spec = P("replica", *SPECS[key])
        assert x.sharding.is_equivalent_to(NamedSharding(mesh, spec), x.ndim)
        assert x.dtype == dtype
        error = np.float32(x) - np.float32(expected[key])
        moved = np.float32(expected[key]) - np.float32(start[key])[None]
        limit = find_tolerance(name, kind, dtype)
        assert np.linalg.norm(error) < limit * np.linalg.norm(moved), key
    np.testing.assert_allclose(
        opt_state.replica_std, expected_state.replica_std, rtol=0.3
    )


def find_tolerance(name, kind, dtype):
    """Returns the allowed error, as a fraction of the distance that weights move."""
    if dtype == jnp.bfloat16:
        return 0.2  # one bit of such a weight is a tenth of that distance
    if name in ("noloco", "diloco"):
        return 1e-4
    if kind == "manual":
        return 0.1  # each shard is quantized with scales of its own
    return 0.02  # a sum in another order changes a few quantized values


@pytest.mark.parametrize(
    ("name", "kind"),
    campaign_except(
        itertools.product(OPTIMIZERS, KINDS),
        ("noloco-int8", "manual"),
        ("diloco-int8", "explicit"),
        ("gossip-2", "manual"),
        ("gossip-local", "explicit"),
    ),
)
def test_sharded_replicas_match_one_device(name, kind):
    check_against_one_device(name, kind, jnp.float32, stacked=False)


@pytest.mark.parametrize(
    ("name", "kind"),
    campaign_except(
        itertools.product(["noloco-int8", "diloco-int8", "gossip-2"], KINDS),
        ("gossip-2", "auto"),
    ),
)
def test_stacked_bfloat16_weights_match_one_device(name, kind):
    check_against_one_device(name, kind, jnp.bfloat16, stacked=True)


@pytest.mark.parametrize("kind", [campaign("auto"), "explicit"])
def test_gossip_of_a_large_model_matches_one_device(kind, monkeypatch):
    """Its arrays and its message stay sharded."""
    monkeypatch.setattr(compressed_exchange, "SMALL_ARRAY", 0)
    monkeypatch.setattr(compressed_exchange, "MAX_GATHERED", 0)
    check_against_one_device("gossip-2", kind, jnp.float32, stacked=False)
