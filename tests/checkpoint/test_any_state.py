"""Compares checkpoints and snapshots with plain orbax, on every kind of state."""

import enum
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from jaxlab import checkpoint
from jaxlab.errors import UserError
from tests.checkpoint.conftest import IN_BUCKET
from tests.checkpoint.support.leaves import (
    Tied,
    assert_same,
    blank,
    make_arrays,
    make_containers,
    make_explicit,
    make_host_values,
    make_nnx_state,
    make_sharded,
    make_strings,
    make_train_state,
)


@pytest.fixture(
    params=["checkpoint", "snapshot", pytest.param("bucket", marks=IN_BUCKET)]
)
def round_trip(request, tmp_path):
    """A function that saves a state, and restores it into a target."""
    steps = itertools.count(1)
    folder = (
        request.getfixturevalue("bucket") if "bucket" in request.param else tmp_path
    )

    def through_checkpoint(state, target):
        with checkpoint.open_checkpoints(folder) as manager:
            checkpoint.save(manager, next(steps), state)
            return checkpoint.restore(manager, target)[0]

    snapshots = checkpoint.open_snapshots(tmp_path / "snapshots", 1.0)

    def through_snapshot(state, target):
        snapshots.save(next(steps), state)
        snapshots.wait()
        return checkpoint.restore_snapshot(snapshots, target)[0]

    with snapshots:
        yield through_snapshot if request.param == "snapshot" else through_checkpoint


def through_orbax(folder, state, target):
    def to_args(x):
        if getattr(x, "sharding", None) is not None:
            return ocp.ArrayRestoreArgs(sharding=x.sharding, dtype=x.dtype)
        return ocp.RestoreArgs()

    if any(isinstance(x, str) for x in jax.tree.leaves(state)):
        with ocp.PyTreeCheckpointer() as orbax:  # the standard one takes no strings
            orbax.save(folder / "orbax", state)
            args = jax.tree.map(to_args, target)
            return orbax.restore(folder / "orbax", target, restore_args=args)
    with ocp.StandardCheckpointer() as orbax:
        orbax.save(folder / "orbax", state)
        return orbax.restore(folder / "orbax", target)


class Opaque(nnx.Module, pytree=False):
    def __init__(self, seed):
        self.weight = nnx.Param(jnp.full(2, seed))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        make_host_values,
        make_arrays,
        make_containers,
        make_strings,
        make_train_state,
        pytest.param(make_nnx_state, marks=pytest.mark.slow),
        pytest.param(make_sharded, marks=pytest.mark.slow),
        make_explicit,
    ],
)
def test_state_is_restored_as_by_orbax(round_trip, tmp_path, make):
    state = make()
    target = blank(state)
    restored = round_trip(state, target)
    assert_same(restored, state)
    assert_same(restored, through_orbax(tmp_path, state, target))


@pytest.mark.slow
def test_target_decides_the_kind_of_leaf_as_in_orbax(round_trip, tmp_path):
    on_device = jnp.zeros((), jnp.int32).sharding
    pairs = [
        (jnp.int32(3), 0),
        (jnp.float32(0.5), float("inf")),
        (3, jnp.int32(0)),
        (3, 0.0),
        (0.5, jax.ShapeDtypeStruct((), jnp.float32, sharding=on_device)),
        (jnp.ones(2), np.zeros(2)),
        (np.ones(2), jnp.zeros(2)),
        (np.full(2, 0.1), jax.ShapeDtypeStruct((2,), np.float64)),
    ]
    state, target = map(list, zip(*pairs, strict=True))
    assert_same(round_trip(state, target), through_orbax(tmp_path, state, target))


@pytest.mark.slow
def test_leaves_that_orbax_rejects_or_changes_are_exact(round_trip):
    state = {
        "scalars": [np.int64(2**40), np.float32(0.1), np.bool_(True), 1j],
        "empty": [np.zeros((0, 2)), jnp.zeros((3, 0))],
    }
    assert_same(round_trip(state, blank(state)), state)
    assert round_trip({"only": "text"}, {"only": ""}) == {"only": "text"}
    assert round_trip({"sum": 2.5}, {"sum": 0}) == {"sum": 2.5}
    restored = round_trip([np.arange(3, dtype=">i4")], [np.zeros(3, np.int32)])[0]
    restored += 1  # it is writable
    assert restored.tolist() == [1, 2, 3]


@pytest.mark.slow
def test_restored_state_does_not_compile_the_step_again(round_trip):
    state = {"weak": jnp.asarray(2.0), "w": jnp.ones(2), "key": jax.random.key(0)}
    traces = []
    step = jax.jit(lambda state, batch: traces.append(1) or batch * state["weak"])
    mesh = jax.make_mesh((8,), ("x",), axis_types=(AxisType.Auto,))
    batch = jax.device_put(jnp.ones(8), NamedSharding(mesh, PartitionSpec("x")))
    step(state, batch)
    for target in (state, jax.eval_shape(lambda: state)):
        restored = round_trip(state, target)
        assert restored["weak"].weak_type
        step(restored, batch)  # fails if an array is committed to one device
    assert len(traces) == 1
    assert not round_trip([jnp.float32(1)], [jnp.asarray(0.0)])[0].weak_type


@pytest.mark.slow
def test_abstract_target_is_restored_on_the_current_mesh(round_trip):
    state = make_explicit()
    del state["elsewhere"]
    with jax.set_mesh(state["count"].sharding.mesh):
        state["weak"] = jnp.asarray(1.0)
        target = jax.eval_shape(lambda x: x, state)
        restored = round_trip(state, target)
    assert_same(restored, state)
    assert jax.tree.map(jax.typeof, restored) == jax.tree.map(jax.typeof, state)


@pytest.mark.slow
def test_nnx_objects_keep_shared_variables(round_trip):
    def build(seed):
        model = Tied(seed)
        return model, nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param), Opaque(seed)

    state = build(1)
    state[1].step[...] += 7
    target = build(2)
    restored = round_trip(state, target)
    assert_same(nnx.state(restored), nnx.state(state))
    assert restored[0].first is restored[0].second
    assert restored[0].count == 1
    assert target[0].first[0] == 2 and target[2].weight[0] == 2


@pytest.mark.requires("equinox")
def test_equinox_modules_keep_their_other_leaves(round_trip, tmp_path):
    import equinox as eqx

    class Model(eqx.Module):
        mlp: eqx.nn.MLP
        dropout: eqx.nn.Dropout
        options: object

    def build(seed):
        mlp = eqx.nn.MLP(2, 2, 2, 1, key=jax.random.key(seed))
        return Model(mlp, eqx.nn.Dropout(0.5), frozenset("ab"))

    model = build(1)
    for target in (build(2), eqx.filter_eval_shape(build, 2)):
        assert eqx.tree_equal(round_trip(model, target), model, typematch=True)
    weights = eqx.filter(model, eqx.is_array)
    target = blank(weights)
    assert_same(round_trip(weights, target), through_orbax(tmp_path, weights, target))


def test_code_comes_from_the_target(round_trip):
    mode = enum.Enum("Mode", "TRAIN").TRAIN
    state = [jax.nn.relu, 1, jnp.float32, {"mode": mode}, 2, jnp.add]
    assert round_trip(state, [jax.nn.relu, 0, *state[2:4], 0, jnp.add]) == state


@pytest.mark.parametrize(
    ("value", "target", "complaint"),
    [
        (np.random.default_rng(0), 0, "state.x is Generator.* convert it"),
        (2**70, 0, "state.x is 1180591620717411303424, but"),
        (np.array(["a"]), 0, "holds only numeric arrays"),
        (jax.ShapeDtypeStruct((), int), 0, "state.x is abstract"),
        (2**40, jax.ShapeDtypeStruct((), jnp.int32), "cannot hold its stored int64"),
        (np.ones(2), 0, r"state.x is int64\[\] here but float64\[2\]"),
        ("a", 0, r"state.x is int64\[\] here but str"),
    ],
)
def test_no_value_is_lost_silently(round_trip, value, target, complaint):
    with pytest.raises(UserError, match=complaint):
        round_trip({"x": value}, {"x": target})


def test_strings_and_arrays_return_under_keys_that_are_special_in_paths(tmp_path):
    state = {"a/b": "é", "a~1": "", "c d": np.arange(3), "e/f": np.float32(2)}
    with checkpoint.open_checkpoints(tmp_path / "100%25") as manager:
        checkpoint.save(manager, 1, state)
        restored, _ = checkpoint.restore(manager, state | {"a/b": "", "a~1": "x"})
    np.testing.assert_equal(restored, state)
