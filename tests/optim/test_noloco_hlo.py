"""Tests NoLoCo's compiled collectives on 8 devices, and shard_map against vmap."""

import itertools
import json
import subprocess
import sys
from functools import partial

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.optim import (
    contraction,
    diloco,
    noloco,
    outer_step,
    partners,
    replica_axes,
    replica_specs,
    replicate,
)
from jaxlab.optim.pairing import MAX_ROWS, key_data, pairing_table, row_index
from jaxlab.overlap.analysis.hlo_collectives import branches, collectives
from tests.support.cases import campaign

REPLICAS = 8
WIDTHS = (16, 32, 8)


def make_mesh(*sizes, names=("replica", "fsdp")):
    names = names[: len(sizes)]
    devices = jax.devices()[: int(np.prod(sizes))]
    return jax.make_mesh(
        sizes, names, axis_types=(AxisType.Auto,) * len(sizes), devices=devices
    )


def init_params(rng, widths=WIDTHS):
    return {
        f"w{i}": jnp.asarray(rng.normal(size=shape) / 4, jnp.float32)
        for i, shape in enumerate(itertools.pairwise(widths))
    }


def loss(params, batch):
    hidden = batch
    for name in sorted(params):
        hidden = jnp.tanh(hidden @ params[name])
    return jnp.mean(jnp.square(hidden - 0.3))


def linear_loss(params, batch):
    """A loss whose gradient has no sums, so that reduction order cannot matter."""
    return batch[0, 0] * sum(jnp.sum(w) for w in jax.tree.leaves(params))


def replica_step(tx, params, state, batch, loss=loss, after=lambda p, s: (p, s)):
    """Runs one replica's train step."""
    value, grads = jax.value_and_grad(loss)(params, batch)
    updates, state = tx.update(grads, state, params)
    params, state = after(optax.apply_updates(params, updates), state)
    return params, state, value


def setup(tx, replicas=REPLICAS, widths=WIDTHS):
    params = init_params(np.random.default_rng(0), widths)
    return jax.jit(lambda params: replicate((params, tx.init(params)), replicas))(
        params
    )


def place(params, state, mesh):
    """Shards a step's inputs like its outputs, so that it is compiled only once."""
    specs = P("replica"), replica_specs(state)
    return jax.device_put(
        (params, state), jax.tree.map(partial(NamedSharding, mesh), specs)
    )


def batches(steps, replicas=REPLICAS):
    rng = np.random.default_rng(1)
    return np.float32(rng.normal(size=(steps, replicas, 4, WIDTHS[0])))


def vmapped_step(tx, state, **options):
    axes = replica_axes(state)
    return jax.jit(
        jax.vmap(
            partial(replica_step, tx, **options),
            in_axes=(0, axes, 0),
            out_axes=(0, axes, 0),
            axis_name="replica",
        )
    )


def shard_mapped_step(tx, state, mesh, *, donate=False, **options):
    specs, axes = replica_specs(state), replica_axes(state)
    # One replica per device: vmap removes the leading axis of length 1.
    local = jax.vmap(
        partial(replica_step, tx, **options),
        in_axes=(0, axes, 0),
        out_axes=(0, axes, 0),
    )
    step = jax.shard_map(
        local,
        mesh=mesh,
        in_specs=(P("replica"), specs, P("replica")),
        out_specs=(P("replica"), specs, P("replica")),
        axis_names={"replica"},
    )
    return jax.jit(step, donate_argnums=(0, 1) if donate else ())


def compiled_text(step, *args):
    return step.lower(*args).compile().as_text()


def flatten(tree):
    leaves = jax.tree.leaves(tree)
    return np.concatenate([np.asarray(x).reshape(len(x), -1) for x in leaves], axis=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        campaign({}),
        campaign(dict(wire_dtype="int8")),
        campaign(dict(wire_dtype="bfloat16", error_feedback=True)),
        campaign(dict(exchange="pair", nesterov=True)),
        dict(group_size=4),
    ],
)
def test_vmap_equals_shard_map_bit_for_bit(settings):
    # Not Adam: XLA on CPU rounds its bias correction differently in the two programs.
    inner = optax.sgd(1e-2, momentum=0.9)
    tx = noloco(inner, axis_size=REPLICAS, inner_steps=3, **settings)
    params, state = setup(tx)
    simulated = vmapped_step(tx, state, loss=linear_loss)
    sharded = shard_mapped_step(tx, state, make_mesh(8), loss=linear_loss)
    a, b = (params, state), place(params, state, make_mesh(8))
    for batch in batches(13):
        *a, _ = simulated(*a, batch)
        *b, _ = sharded(*b, batch)
    # It comes from a sum of squares, whose reduction order differs between programs.
    std_a, std_b = a[1].replica_std, b[1].replica_std
    np.testing.assert_allclose(std_a, std_b, rtol=1e-5)
    a[1], b[1] = (x._replace(replica_std=std_a) for x in (a[1], b[1]))
    chex.assert_trees_all_equal(a, b)
    assert np.isfinite(flatten(a[0])).all() and np.ptp(flatten(a[0]), axis=0).max() > 0


@pytest.mark.slow
@pytest.mark.parametrize("wire", [campaign(None), "int8"])
def test_diloco_agrees_between_vmap_and_shard_map(wire):
    """They agree up to the order of the sum over replicas."""
    inner = optax.sgd(1e-2, momentum=0.9)
    tx = diloco(inner, axis_size=REPLICAS, inner_steps=3, wire_dtype=wire)
    params, state = setup(tx)
    a, b = (params, state), place(params, state, make_mesh(8))
    simulated, sharded = (
        vmapped_step(tx, state),
        shard_mapped_step(tx, state, make_mesh(8)),
    )
    for batch in batches(13):
        *a, _ = simulated(*a, batch)
        *b, _ = sharded(*b, batch)
    error = 1e-6 if wire is None else 1e-3  # a sum may quantize to the next level
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-5, atol=error), a, b)


@pytest.mark.slow
def test_host_dispatched_exchange_is_bitwise_identical():
    """Uses inner steps that never exchange, and one small program per row."""
    hyper = dict(axis_size=REPLICAS, inner_steps=3, seed=4)
    tx = noloco(optax.adam(1e-2), axis_size=REPLICAS, seed=4, inner_steps=None)
    params, state = setup(tx)
    axes, specs, mesh = replica_axes(state), replica_specs(state), make_mesh(8)
    inner = shard_mapped_step(tx, state, mesh)
    combined = shard_mapped_step(tx, state, mesh, after=partial(outer_step, **hyper))

    def exchange(row):
        local = jax.vmap(
            partial(outer_step, row=row, **hyper), in_axes=(0, axes), out_axes=(0, axes)
        )
        specs_ps = (P("replica"), specs)
        return jax.jit(
            jax.shard_map(local, mesh=mesh, in_specs=specs_ps, out_specs=specs_ps)
        )

    a = b = place(params, state, mesh)
    for number, batch in enumerate(batches(12), 1):
        *a, _ = combined(*a, batch)
        *b, _ = inner(*b, batch)
        if number % 3 == 0:
            row = partners("round_robin", REPLICAS, 4, number // 3 - 1)
            exchange_row = exchange(row)
            b = exchange_row(*b)
            for p, slow in zip(
                jax.tree.leaves(b[0]), jax.tree.leaves(b[1].slow), strict=True
            ):
                np.testing.assert_array_equal(p, slow)  # theta is exactly phi
    chex.assert_trees_all_equal(tuple(a), tuple(b))
    one = compiled_text(exchange_row, *b)
    assert {c.kind for c in collectives(one)} == {"collective-permute"}
    assert len(collectives(one)) == len(WIDTHS) - 1
    assert not collectives(compiled_text(inner, *b, batch))


@pytest.mark.campaign
@pytest.mark.slow
def test_fsdp_within_a_replica_matches_and_sends_only_shards():
    """CI runs `test_other_mesh_axes_shard_each_replica`."""
    hyper = dict(axis_size=4, inner_steps=2)
    tx = noloco(optax.adam(1e-2), **hyper)
    params, state = setup(tx, 4)
    baseline = shard_mapped_step(tx, state, make_mesh(4, 1))
    mesh = make_mesh(4, 2)

    def put(x):  # matrices are sharded over fsdp
        spec = P("replica", "fsdp") if x.ndim == 3 else P("replica")
        shared = x.dtype == jnp.uint32 or not x.ndim  # key and count
        return jax.device_put(x, NamedSharding(mesh, P() if shared else spec))

    sharded_params, sharded_state = jax.tree.map(put, (params, state))
    data = batches(8, 4)
    sharded_data = jax.device_put(data, NamedSharding(mesh, P(None, "replica", "fsdp")))
    fsdp_step = shard_mapped_step(tx, state, mesh, donate=True)
    program = fsdp_step.lower(sharded_params, sharded_state, sharded_data[0]).compile()
    text = program.as_text()

    a, b = (params, state), (sharded_params, sharded_state)
    expected = [x.sharding for x in jax.tree.leaves(b)]
    for number in range(8):
        *a, _ = baseline(*a, data[number])
        *b, _ = fsdp_step(*b, sharded_data[number])
    jax.tree.map(partial(np.testing.assert_allclose, rtol=2e-5, atol=2e-6), a, b)
    # Donation requires that the state keeps its shardings.
    for x, sharding in zip(jax.tree.leaves(b), expected, strict=True):
        assert x.sharding.is_equivalent_to(sharding, x.ndim)
    leaves = len(jax.tree.leaves((params, state)))
    assert text.count("may-alias") + text.count("must-alias") >= leaves

    def replica_of(device):
        return device // 2

    ops = collectives(text)
    across = [
        c
        for c in ops
        if any(replica_of(a) != replica_of(b) for a, b in c.pairs)
        or any(len({replica_of(d) for d in g}) > 1 for g in c.groups)
        or not (c.pairs or c.groups)
    ]
    assert {c.kind for c in across} == {"collective-permute"}
    assert all(c.conditional for c in across)
    assert {c.bytes for c in across} == {16 * 32 * 4 // 2, 32 * 8 * 4 // 2}
    # Each shard is exchanged with the same shard of the partner.
    assert all(a % 2 == b % 2 for c in across for a, b in c.pairs)
    assert not [c for c in ops if c.kind == "all-gather" and c.conditional]


@pytest.mark.slow
def test_step_has_only_conditional_permutes():
    tx = noloco(optax.adam(1e-2), axis_size=REPLICAS, inner_steps=3)
    params, state = setup(tx)
    text = compiled_text(
        shard_mapped_step(tx, state, make_mesh(8)), params, state, batches(1)[0]
    )
    ops = collectives(text)
    assert {c.kind for c in ops} == {"collective-permute"}
    assert all(c.conditional for c in ops)

    table = pairing_table("round_robin", REPLICAS)[:, 0]
    switches = [b for b in branches(text) if len(b) == len(table)]
    assert len(switches) == 1
    for row, name in zip(table, switches[0], strict=True):
        expected = {(i, int(j)) for i, j in enumerate(row)}
        in_branch = [c for c in ops if c.computation == name]
        assert len(in_branch) == len(WIDTHS) - 1
        assert all(set(c.pairs) == expected for c in in_branch)
    for index in range(20):  # the branch taken is the row that the host computes
        sampled = int(row_index(key_data(0), index, len(table)))
        np.testing.assert_array_equal(
            table[sampled], partners("round_robin", REPLICAS, 0, index)
        )


@pytest.mark.parametrize(
    ("notation", "groups"),
    [
        ("{{0,2},{1,3}}", ((0, 2), (1, 3))),
        ("[2,2]<=[4]", ((0, 1), (2, 3))),
        ("[2,2]<=[2,2]T(1,0)", ((0, 2), (1, 3))),
        ("mesh['a'=2,'b'=1,'c'=2] {'c'}", ((0, 1), (2, 3))),
        ("mesh['a'=2,'b'=1,'c'=2] {'a','b'}", ((0, 2), (1, 3))),
        ("mesh['a'=2,'b'=1,'c'=2] {'a','c'}", ((0, 1, 2, 3),)),
        ("mesh['a'=2,'c'=2], device_ids=([2,2]T(1,0)) {'c'}", ((0, 2), (1, 3))),
        ("mesh['a'=4] {'a':(1)2}", ()),  # sub-axes are not parsed, so: all devices
    ],
)
def test_replica_groups_parse_in_every_notation(notation, groups):
    text = f"""ENTRY %main (p: f32[2]) -> f32[2] {{
  %sum = f32[2] all-reduce(%p), channel_id=1, replica_groups={notation}, to_apply=%add
}}"""
    assert [c.groups for c in collectives(text)] == [groups]


NUM_ELEMENTS = sum(a * b for a, b in itertools.pairwise(WIDTHS))
NUM_SCALES = sum(a for a, _ in itertools.pairwise(WIDTHS))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        campaign({}, 4 * NUM_ELEMENTS),
        campaign(dict(exchange="pair"), 8 * NUM_ELEMENTS),
        campaign(dict(wire_dtype="bfloat16"), 2 * NUM_ELEMENTS),
        (dict(wire_dtype=jnp.int8), NUM_ELEMENTS + 4 * NUM_SCALES),
        (dict(wire_dtype="bf16", exchange="pair"), 4 * NUM_ELEMENTS),
        (dict(group_size=4), 2 * 4 * NUM_ELEMENTS),
    ],
)
def test_exchange_bytes_matches_the_hlo(settings, expected):
    from jaxlab.optim import exchange_bytes

    tx = noloco(optax.sgd(1e-2), axis_size=REPLICAS, **settings)
    params, state = setup(tx)
    text = compiled_text(
        shard_mapped_step(tx, state, make_mesh(8)), params, state, batches(1)[0]
    )
    sums = {}
    for c in collectives(text):
        sums[c.computation] = sums.get(c.computation, 0) + c.bytes
    stages = 2 if settings.get("group_size") == 4 else 1
    assert set(sums.values()) == {expected // stages}
    one = jax.tree.map(lambda x: x[0], params)
    assert exchange_bytes(one, axis_size=REPLICAS, **settings) == expected


@pytest.mark.slow
def test_bytes_of_data_parallel_and_diloco():
    """Data parallel: an all-reduce every step; DiLoCo: one every H steps."""
    from jaxlab.optim import exchange_bytes

    mesh = make_mesh(8)
    tx = optax.sgd(1e-2)
    params = init_params(np.random.default_rng(0))

    def dp(params, batch):
        grads = jax.lax.pmean(
            jax.grad(loss)(jax.lax.pcast(params, "replica", to="varying"), batch[0]),
            "replica",
        )
        return optax.apply_updates(params, tx.update(grads, tx.init(params))[0])

    step = jax.jit(
        jax.shard_map(dp, mesh=mesh, in_specs=(P(), P("replica")), out_specs=P())
    )
    every = collectives(compiled_text(step, params, batches(1)[0]))
    assert {c.kind for c in every} == {"all-reduce"}
    assert not any(c.conditional for c in every)
    assert sum(c.bytes for c in every) == 4 * NUM_ELEMENTS

    tx = diloco(optax.sgd(1e-2), axis_size=REPLICAS)
    many, state = setup(tx)
    text = compiled_text(shard_mapped_step(tx, state, mesh), many, state, batches(1)[0])
    ops = collectives(text)
    assert {c.kind for c in ops} == {"all-reduce"}
    assert all(c.conditional for c in ops)
    assert sum(c.bytes for c in ops) == 4 * NUM_ELEMENTS
    ring = exchange_bytes(params, axis_size=REPLICAS, pairing="all")
    assert ring == 4 * NUM_ELEMENTS * 2 * 7 // 8


@pytest.mark.slow
def test_odd_replica_count_leaves_one_replica_unpaired():
    tx = noloco(optax.sgd(0.0), axis_size=7, inner_steps=1, momentum=0.0)
    params, state = setup(tx, 7)
    step = shard_mapped_step(tx, state, make_mesh(7))
    new, after, _ = step(params, state, batches(1, 7)[0])
    bye = int(np.flatnonzero(partners("round_robin", 7, 0, 0) == np.arange(7))[0])
    np.testing.assert_array_equal(new["w0"][bye], params["w0"][bye])
    assert np.isnan(after.replica_std[bye])
    assert np.isfinite(np.delete(after.replica_std, bye)).all()
    text = compiled_text(step, params, state, batches(1, 7)[0])
    assert all(len(c.pairs) == 7 for c in collectives(text))


@pytest.mark.slow
def test_varying_count_raises_at_trace_time():
    tx = noloco(optax.sgd(0.1), axis_size=REPLICAS)
    params, state = setup(tx)
    specs = replica_specs(state)

    def local(params, state, batch):
        count = state.count + 0 * jax.lax.axis_index("replica")
        state = state._replace(count=count)
        return tx.update(params, state, params)[0]

    step = jax.shard_map(
        local,
        mesh=make_mesh(8),
        in_specs=(P("replica"), specs, P("replica")),
        out_specs=P("replica"),
    )
    with pytest.raises(ValueError, match="state.count varies over 'replica'"):
        jax.eval_shape(step, params, state, batches(1)[0])
    # And one with a leading axis, as a wrong spec would give it.
    wrong = state._replace(count=jnp.zeros(8, jnp.int32))
    with pytest.raises(ValueError, match="state.count has shape"):
        tx.update(params, wrong, params)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [2, campaign(8)])
def test_state_survives_jit_eager_and_abstract_init(replicas):
    tx = noloco(optax.adam(1e-2), axis_size=replicas, inner_steps=2)
    widths = (WIDTHS[0],) * 3  # each eager operation is compiled for each shape
    params, state = setup(tx, replicas, widths)
    axes = replica_axes(state)
    eager = jax.vmap(
        partial(replica_step, tx),
        in_axes=(0, axes, 0),
        out_axes=(0, axes, 0),
        axis_name="replica",
    )
    a, b = (params, state), (params, state)
    with jax.disable_jit():
        for batch in batches(3, replicas):
            *a, _ = eager(*a, batch)
    jitted = vmapped_step(tx, state)
    for batch in batches(3, replicas):
        *b, _ = jitted(*b, batch)
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-6), a, b)
    abstract = jax.eval_shape(
        lambda p: replicate(tx.init(p), replicas),
        init_params(np.random.default_rng(0), widths),
    )
    chex.assert_trees_all_equal_shapes_and_dtypes(abstract, state)


SIXTY_FOUR = """
import jax, jax.numpy as jnp, optax
from jax.sharding import AxisType, PartitionSpec as P
jax.config.update("jax_platforms", "cpu")
jax.config.update("jax_num_cpu_devices", 64)
from jaxlab.optim import noloco, replica_axes, replica_specs, replicate
tx = noloco(optax.sgd(1e-2), axis_size=64)
params = {"w": jnp.ones((16, 16)), "b": jnp.ones(16)}
state = replicate(tx.init(params), 64)
params = replicate(params, 64)
specs, axes = (P("replica"), replica_specs(state)), (0, replica_axes(state))
def local(params, state):
    updates, state = tx.update(params, state, params)
    return optax.apply_updates(params, updates), state
mesh = jax.make_mesh((64,), ("replica",), axis_types=(AxisType.Auto,))
step = jax.shard_map(
    jax.vmap(local, in_axes=axes, out_axes=axes),
    mesh=mesh, in_specs=specs, out_specs=specs,
)
print(jax.jit(step).lower(params, state).compile().as_text())
"""


@pytest.mark.slow
def test_program_for_64_replicas_stays_small():
    """Compile time is measured in benchmarks/noloco/hlo.py."""
    text = subprocess.run(
        [sys.executable, "-c", SIXTY_FOUR],
        capture_output=True,
        text=True,
        check=True,
        timeout=300,
    ).stdout
    assert len(text) < 1e6
    rows = max(len(b) for b in branches(text))
    assert rows == MAX_ROWS
    ops = collectives(text)
    assert len(ops) == 2 * MAX_ROWS and all(len(c.pairs) == 64 for c in ops)


DROP_OUT = """
import json, jax, jax.numpy as jnp, numpy as np, optax
from jax.sharding import AxisType, PartitionSpec as P
jax.config.update("jax_platforms", "cpu")
jax.config.update("jax_num_cpu_devices", 8)
from jaxlab.optim import noloco, replica_axes, replica_specs, replicate
tx = noloco(optax.sgd(0.0), axis_size=8, inner_steps=2)
params = jnp.asarray(np.random.default_rng(0).normal(size=(8, 64)), jnp.float32)
state = replicate(tx.init(params[0]), 8)._replace(slow=params)
axes, own, all_ = replica_axes(state), P("replica"), P()
def step(params, state, alive):
    updates, state = tx.update(params, state, params, alive=alive)
    return optax.apply_updates(params, updates), state
step = jax.jit(jax.shard_map(
    jax.vmap(step, in_axes=(0, axes, None), out_axes=(0, axes)),
    mesh=jax.make_mesh((8,), ("replica",), axis_types=(AxisType.Auto,)),
    in_specs=(own, replica_specs(state), all_), out_specs=(own, replica_specs(state)),
))
everyone = jnp.ones(8, bool)
path = [params]
for number in range(50):
    alive = everyone.at[3].set(False) if number < 10 else everyone
    params, state = step(params, state, alive)
    path.append(params)
print(json.dumps(np.asarray(path[::2], np.float64).tolist()))
"""


@pytest.mark.campaign
@pytest.mark.slow
def test_replica_rejoins_after_missing_rounds():
    """Runs 25 rounds without gradients; replica 3 of 8 is dead for the first 5.

    CI runs `test_dead_replica_gets_a_bye_and_the_survivors_mean_is_exact`.
    """
    result = subprocess.run(
        [sys.executable, "-c", DROP_OUT],
        capture_output=True,
        text=True,
        check=True,
        timeout=180,  # a hang fails
    )
    path = np.asarray(json.loads(result.stdout))  # [round, replica, element]
    others = [i for i in range(8) if i != 3]
    absent, returned = path[:6], path[5:]
    np.testing.assert_array_equal(absent[:, 3], np.tile(path[0, 3], (6, 1)))
    survivors = absent[:, others].mean(1)
    np.testing.assert_allclose(survivors, np.tile(survivors[0], (6, 1)), atol=1e-6)
    np.testing.assert_allclose(
        returned.mean(1), np.tile(path[0].mean(0), (21, 1)), atol=2e-6
    )
    rounds = 20
    rate = (returned[-1].var(0).mean() / returned[0].var(0).mean()) ** (1 / rounds)
    # The theory assumes independent rows; sampling without replacement mixes better.
    assert 0.6 * contraction(0.5, 0.7, 8) < rate < 1.1 * contraction(0.5, 0.7, 8)
