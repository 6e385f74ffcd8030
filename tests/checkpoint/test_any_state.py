"""Compares checkpoints and snapshots with plain orbax, on every kind of state."""

import enum
import itertools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import linen, nnx
from flax.training.train_state import TrainState
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from jaxlab import checkpoint
from jaxlab.errors import UserError

IN_BUCKET = [pytest.mark.slow, pytest.mark.requires("weed", "obstore")]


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


def describe(x):
    """Returns a leaf's kind, dtype, shape and bits, and where its shards are."""
    if isinstance(x, jax.Array):
        is_key = jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
        data = np.asarray(jax.random.key_data(x) if is_key else x).tobytes()
        return "jax", x.dtype, x.shape, data, x.sharding.devices_indices_map(x.shape)
    if isinstance(x, np.ndarray | np.generic):
        return type(x), x.dtype, x.shape, x.tobytes()
    return type(x), repr(x)


def assert_same(actual, expected):
    assert jax.tree.structure(actual) == jax.tree.structure(expected)
    pairs = zip(
        jax.tree.leaves_with_path(actual), jax.tree.leaves(expected), strict=True
    )
    for (path, x), y in pairs:
        assert describe(x) == describe(y), path


def blank(state):
    """Returns a target that shares no value with the state."""

    def clear(x):
        if not isinstance(x, jax.Array):
            return np.zeros_like(x) if isinstance(x, np.ndarray) else type(x)()
        if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            data = jax.random.key_data(x) * 0
            return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
        return jax.device_put(np.zeros(x.shape, x.dtype), x.sharding)

    return jax.tree.map(clear, state)


class Pair(NamedTuple):
    first: object
    second: object


def make_host_values():
    return {
        "python": [3, -(2**62), 2**63 + 1, 0.1, float("nan"), float("inf"), True],
        "numpy": [np.arange(3) + 2**40, np.array(0.1), np.eye(2, dtype=bool)],
        "strided": np.arange(12.0).reshape(3, 4).T,
    }


def make_arrays():
    dtypes = (jnp.bfloat16, jnp.float8_e4m3fn, jnp.int4, jnp.complex64, bool)
    return {
        "dtypes": [np.arange(3).astype(x) for x in dtypes],
        "on_device": [jnp.asarray(np.arange(3).astype(x)) for x in dtypes],
        "keys": [jax.random.key(1), jax.random.PRNGKey(2)],
        "rbg": jax.random.split(jax.random.key(3, impl="rbg"), 2),
    }


def make_containers():
    x = jnp.arange(2.0)
    return {
        "empty": [None, (), [], {}, optax.EmptyState()],
        "pair": Pair(x, {3: x + 1}),
        "a/b": x + 2,
        "a": {"b": x + 3},
    }


def make_strings():
    return {"name": "héllo\n", "more": ["", "1"], "w": jnp.ones(2)}


def make_train_state():
    boxed = linen.Partitioned(jnp.ones((2, 2)), ("x", None))
    return TrainState.create(apply_fn=None, params={"w": boxed}, tx=optax.adam(0.1))


def make_nnx_state():
    return nnx.state(Tied(1))


def make_sharded(axis_type=AxisType.Auto):
    mesh = jax.make_mesh((2, 4), ("replica", "x"), axis_types=(axis_type,) * 2)

    def place(x, *spec):
        return jax.device_put(x, NamedSharding(mesh, PartitionSpec(*spec)))

    return {
        "stacked": place(np.arange(16, dtype=np.float32).reshape(2, 8), "replica", "x"),
        "count": place(np.int32(3)),
        "keys": place(jax.random.split(jax.random.key(0), 2), "replica"),
        "elsewhere": jax.device_put(jnp.ones(2), jax.devices()[3]),
    }


def make_explicit():
    return make_sharded(AxisType.Explicit)


class Tied(nnx.Module):
    def __init__(self, seed):
        rngs = nnx.Rngs(seed)
        self.first = nnx.Param(jnp.full(2, seed, jnp.float32))
        self.second = self.first
        self.dropout = nnx.Dropout(0.5, rngs=rngs)
        self.table = jnp.full(2, seed)
        self.count = nnx.data(seed)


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
