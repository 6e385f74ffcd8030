"""A loop can switch from orbax's `CheckpointManager` to jaxlab, and back."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx

from jaxlab import checkpoint
from jaxlab.checkpoint import nnx_objects
from jaxlab.checkpoint.manager import latest_leaves
from jaxlab.errors import CheckpointError, UserError
from tests.checkpoint.support import leaves
from tests.checkpoint.support.faults import copy_tree, read_tree
from tests.checkpoint.support.leaves import Tied, assert_same, blank
from tests.support.cases import campaign, slow_after


@pytest.fixture
def write(tmp_path_factory):
    """A function that saves steps with orbax, and copies them to a folder."""

    def save(folder, steps, **options):
        local = tmp_path_factory.mktemp("orbax")
        options = ocp.CheckpointManagerOptions(**options)
        with ocp.CheckpointManager(local, options=options) as manager:
            for step, args in steps.items():
                manager.save(step, args=args)
        copy_tree(local, folder)
        return read_tree(folder)

    return save


def make_steps(*steps):
    return {x: ocp.args.StandardSave({"w": jnp.full(2, x)}) for x in steps}


@pytest.mark.parametrize(
    "options",
    [{}, {"step_prefix": "run_a"}, campaign({"step_format_fixed_length": 4})],
    ids=["plain", "prefix", "zeros"],
)
def test_loop_continues_and_leaves_the_checkpoints_of_orbax(folder, write, options):
    files = write(folder, make_steps(9, 10), **options)
    for start in (10, 13):
        state, step, save = checkpoint.resume(folder, {"w": jnp.full(2, 0)}, log=len)
        assert step == start and state["w"].tolist() == [start] * 2
        for step in range(start, start + 4):
            save(step, {"w": jnp.full(2, step)}, {"eval/loss": -step}, force=True)
        save.wait()
    after = read_tree(folder)
    assert files.items() <= after.items()
    stem = min(x for x in files if "10/" in x).partition("10/")[0]
    added = {x.split("/")[0] for x in after.keys() - files}
    assert added == {f"{stem}15", f"{stem}16", "lock"}


@pytest.mark.slow
def test_every_kind_of_leaf_comes_from_orbax(folder, write):
    state = {
        "host": leaves.make_host_values(),
        "arrays": leaves.make_arrays(),
        "containers": leaves.make_containers(),
        "strings": leaves.make_strings(),
        "train_state": leaves.make_train_state(),
        "sharded": leaves.make_sharded(),
    }
    write(folder, {1: ocp.args.PyTreeSave(state)})
    assert_same(checkpoint.resume(folder, blank(state)).state, state)


@pytest.mark.slow
@pytest.mark.parametrize("use_zarr3", [False, True])
@pytest.mark.parametrize("use_ocdbt", [False, True])
def test_every_format_of_orbax_is_read(tmp_path, use_ocdbt, use_zarr3):
    state = {"a": {"w": jnp.arange(3.0)}, "count": 3}
    handler = ocp.PyTreeCheckpointHandler(use_ocdbt=use_ocdbt, use_zarr3=use_zarr3)
    with ocp.Checkpointer(handler) as orbax:
        orbax.save(tmp_path / "5", state)  # without a manager, and so without items
    assert_same(checkpoint.resume(tmp_path, blank(state)).state, state)


def test_several_items_are_a_dict(tmp_path, write):
    state = {"params": {"w": jnp.ones(2)}, "ema": {"w": jnp.full(2, 2.0, jnp.float32)}}
    items = {name: ocp.args.StandardSave(x) for name, x in state.items()}
    write(tmp_path, {1: ocp.args.Composite(**items, data=ocp.args.JsonSave({}))})
    lines = []
    assert_same(checkpoint.resume(tmp_path, blank(state), log=lines.append)[0], state)
    assert "also has the item data, which is not restored" in lines[0]
    with pytest.raises(UserError, match="pass a dict of orbax's items ema, params"):
        checkpoint.resume(tmp_path, state["ema"])


def test_checkpoint_that_cannot_be_restored_stops_the_start(tmp_path, write):
    files = write(tmp_path, make_steps(1, 2))
    with pytest.raises(UserError, match=r"state.w is int32\[3\] here but int32\[2\]"):
        checkpoint.resume(tmp_path, {"w": jnp.full(3, 0)})
    (tmp_path / "2/default/manifest.ocdbt").write_text("corrupt")
    with pytest.raises(CheckpointError, match="2 could not be restored.*move it away"):
        checkpoint.resume(tmp_path, {"w": jnp.full(2, 0)})
    assert read_tree(tmp_path).keys() == files.keys()


@pytest.mark.slow
def test_two_series_of_orbax_are_not_guessed_between(tmp_path, write):
    write(tmp_path, make_steps(1), step_prefix="actor")
    write(tmp_path, make_steps(2), step_prefix="critic")
    with pytest.raises(CheckpointError, match="actor_STEP and critic_STEP"):
        checkpoint.resume(tmp_path, {"w": jnp.full(2, 0)})


def build(seed):
    model = Tied(seed)
    model.again = model.table  # one array under two names
    return model, nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)


@pytest.mark.parametrize("is_pure", [False, True])
def test_nnx_module_comes_from_orbax(tmp_path, write, is_pure):
    state = nnx.state(build(1)[0])
    stored = nnx.to_pure_dict(state) if is_pure else state
    write(tmp_path, {1: ocp.args.StandardSave(stored)})
    model, _ = build(2)
    checkpoint.resume(tmp_path, model)
    assert_same(nnx.state(model), state)


def test_orbax_restores_nnx_objects_into_their_states(tmp_path):
    objects = build(1)
    _, _, save = checkpoint.resume(tmp_path, objects)
    save(1, objects[0])
    save(2, objects)
    save.wait()
    states = tuple(map(nnx.state, objects))
    targets = tuple(map(nnx.state, build(2)))
    abstract = jax.tree.map(ocp.utils.to_shape_dtype_struct, targets[0])
    with ocp.StandardCheckpointer() as orbax:
        assert_same(orbax.restore(tmp_path / "1/state", targets[0]), states[0])
        assert_same(orbax.restore(tmp_path / "1/state", abstract), states[0])
    with ocp.CheckpointManager(tmp_path) as orbax:
        items = ocp.args.Composite(state=ocp.args.StandardRestore(targets))
        assert_same(orbax.restore(2, args=items).state, states)


@pytest.mark.slow
def test_shared_variable_that_0_6_stored_twice_is_restored(tmp_path, monkeypatch):
    objects = build(1)
    with monkeypatch.context() as patch:
        patch.setattr(nnx_objects, "has_objects", lambda state: False)
        with checkpoint.open_checkpoints(tmp_path) as manager:
            checkpoint.save(manager, 1, objects)
        with checkpoint.open_snapshots(tmp_path / "snapshots", 1.0) as snapshots:
            snapshots.save(2, objects)
    assert "0/second/value" in latest_leaves(manager)
    for restored, _ in (
        checkpoint.restore(manager, build(2)),
        checkpoint.restore_snapshot(snapshots, build(2)),
    ):
        assert_same(nnx.state(restored), nnx.state(objects))


@pytest.mark.slow
def test_shared_variable_is_restored_under_each_name(tmp_path):
    model, _ = build(1)
    with checkpoint.open_checkpoints(tmp_path) as manager:
        checkpoint.save(manager, 1, model)
    with checkpoint.open_snapshots(tmp_path / "snapshots", 1.0) as snapshots:
        snapshots.save(2, model)
    untied = jax.eval_shape(lambda x: x, build(2)[0])
    for restored, _ in (
        checkpoint.restore(manager, untied),
        checkpoint.restore_snapshot(snapshots, untied),
    ):
        assert restored.first[...].tolist() == restored.second[...].tolist() == [1, 1]
        assert restored.again.tolist() == [1, 1]


@pytest.mark.parametrize("source", slow_after(1, ["checkpoint", "snapshot", "orbax"]))
def test_memory_kinds_survive(tmp_path, write, source):
    mesh = jax.make_mesh((2,), ("x",), axis_types=(jax.sharding.AxisType.Auto,))
    split = jax.NamedSharding(mesh, jax.P("x"), memory_kind="pinned_host")
    whole = split.update(spec=jax.P())
    single = jax.sharding.SingleDeviceSharding(jax.devices()[1])
    state = {
        "split": jax.device_put(jnp.arange(4.0), split),
        "weak": jax.device_put(jnp.asarray(2.0), whole),
        "key": jax.device_put(jax.random.key(1), whole),
        "single": jax.device_put(jnp.ones(2), single.with_memory_kind("pinned_host")),
        "device": jax.device_put(jnp.ones(2), whole.with_memory_kind("device")),
    }

    def to_abstract(x):
        sharding = x.sharding
        if isinstance(sharding, jax.NamedSharding):
            sharding = sharding.update(mesh=mesh.abstract_mesh)
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

    if source == "snapshot":
        with checkpoint.open_snapshots(tmp_path, 1.0) as store:
            store.save(1, state)
    elif source == "orbax":
        write(tmp_path, {1: ocp.args.StandardSave(state)})
    else:
        with checkpoint.open_checkpoints(tmp_path) as store:
            checkpoint.save(store, 1, state)
    read = checkpoint.restore_snapshot if source == "snapshot" else checkpoint.restore
    store = store if source == "snapshot" else checkpoint.open_checkpoints(tmp_path)
    kinds = {name: x.sharding.memory_kind for name, x in state.items()}
    for target in (state, jax.tree.map(to_abstract, state)):
        with jax.set_mesh(mesh):
            restored, _ = read(store, target)
        assert {k: x.sharding.memory_kind for k, x in restored.items()} == kinds
        assert np.asarray(restored["split"]).tolist() == [0, 1, 2, 3]
