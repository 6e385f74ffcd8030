"""A folder that orbax or Flax began stays readable by the calls that read it before.

The twin of each folder is one to which the same library saved the later steps too.
"""

import os
import random
import shutil
import warnings

import flax
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx, serialization
from flax.training import checkpoints
from flax.training.train_state import TrainState

from jaxlab import checkpoint, storage
from jaxlab.errors import CheckpointError, UserError
from tests.checkpoint.support.faults import copy_tree, read_tree
from tests.support.cases import campaign
from tests.support.runs import run_ranks

ADAM = optax.adam(0.1)


def make_state(step):
    params = {"dense": {"w": jnp.full((2, 3), step, jnp.bfloat16)}}
    state = TrainState.create(apply_fn=None, params=params, tx=ADAM)
    return state.replace(step=step)


def describe(tree):
    """Returns the structure, and each leaf's class, dtype, sharding and values."""

    def describe_leaf(x):
        kind = type(x), getattr(x, "dtype", None), getattr(x, "sharding", None)
        if isinstance(x, jax.Array) and jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            x = jax.random.key_data(x)
        return kind, np.asarray(x).tolist()

    values, structure = jax.tree.flatten(tree)
    return structure, list(map(describe_leaf, values))


def continue_loop(folder, make, start, steps, custom_metadata=None):
    """Resumes from `start`, and saves the steps."""
    state, step, save = checkpoint.resume(folder, make(0), log=len)
    assert step == start
    assert describe(state) == describe(make(start))
    for step in steps:
        save(step, make(step), custom_metadata=custom_metadata)
    save.wait()


def list_names(folder):
    return {x.split("/")[0] for x in read_tree(folder)} - {"metadata", "lock"}


def save_with_flax(folder, state, step, use_orbax=True, **options):
    with (
        flax.config.temp_flip_flag("use_orbax_checkpointing", use_orbax),
        warnings.catch_warnings(action="ignore", category=DeprecationWarning),
    ):
        checkpoints.save_checkpoint(folder, state, step, keep=9, **options)


def save_with_orbax(folder, step, args, metrics=None, **options):
    options = ocp.CheckpointManagerOptions(**options)
    with ocp.CheckpointManager(folder, options=options) as manager:
        manager.save(step, args=args, metrics=metrics)


def read_with_orbax(folder, args=None, **options):
    options = ocp.CheckpointManagerOptions(**options)
    with ocp.CheckpointManager(folder, options=options) as manager:
        return manager.restore(manager.latest_step(), args=args)


# orbax warns of each restore that takes its shardings from the checkpoint.
pytestmark = pytest.mark.filterwarnings("ignore:.*[Ss]harding info:UserWarning")


@pytest.mark.parametrize(
    ("use_orbax", "prefix"),
    [(True, "checkpoint_"), (False, "model"), campaign(True, "run1_")],
)
def test_flax_reads_the_latest_step(tmp_path, use_orbax, prefix):
    ours, twin = tmp_path / "ours", tmp_path / "twin"
    save_with_flax(ours, make_state(8), 8, use_orbax, prefix=prefix)
    save_with_flax(twin, make_state(12), 12, use_orbax, prefix=prefix)
    files = read_tree(ours)
    continue_loop(ours, make_state, 8, [9, 10])
    continue_loop(ours, make_state, 10, [11, 12])
    assert list_names(ours) == {f"{prefix}{x}" for x in (8, 11, 12)}
    assert files.items() <= read_tree(ours).items()
    for target in make_state(0), None:
        actual, expected = (
            checkpoints.restore_checkpoint(x, target, prefix=prefix)
            for x in (ours, twin)
        )
        if use_orbax:
            assert describe(actual) == describe(expected)
        else:  # one is read by orbax, and the other from msgpack
            np.testing.assert_equal(*map(jax.tree.leaves, (actual, expected)))


def make_varied_state(step):
    mesh = jax.make_mesh((2,), ("x",), axis_types=(jax.sharding.AxisType.Auto,))
    sharding = jax.NamedSharding(mesh, jax.P("x"))
    return {
        "train": make_state(step),
        "sharded": jax.device_put(jnp.full(4, step, jnp.int32), sharding),
        "key": jax.random.key(step),
        "host": [np.full(2, step), step / 2, None, {}, flax.core.FrozenDict()],
    }


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("Standard", {"step_prefix": "run"}),
        ("PyTree", {"step_format_fixed_length": 2}),
        campaign("Standard", {}),
        campaign("PyTree", {"step_prefix": "a", "step_format_fixed_length": 6}),
    ],
)
def test_manager_reads_the_latest_step(tmp_path, kind, options):
    save = getattr(ocp.args, f"{kind}Save")
    restore = getattr(ocp.args, f"{kind}Restore")
    ours, twin = tmp_path / "ours", tmp_path / "twin"
    save_with_orbax(ours, 7, save(make_varied_state(7)), **options)
    (original,) = list_names(ours)
    save_with_orbax(twin, 11, save(make_varied_state(11)), **options)
    continue_loop(ours, make_varied_state, 7, [8])
    shutil.rmtree(ours / original)  # the layout outlasts the user's cleaning up
    continue_loop(ours, make_varied_state, 8, [9, 10, 11])
    assert len(list_names(ours)) == 2 and list_names(twin) < list_names(ours)
    for args in None, restore(make_varied_state(0)):
        actual, expected = (read_with_orbax(x, args, **options) for x in (ours, twin))
        assert describe(actual) == describe(expected)
    save_with_orbax(ours, 12, save(make_varied_state(12)), **options)  # and back
    continue_loop(ours, make_varied_state, 12, [])


def test_empty_folder_gets_the_default_layout_of_orbax_on_request(tmp_path):
    ours, twin = tmp_path / "ours", tmp_path / "twin"
    extras = {"metrics": {"accuracy": 0.5}, "custom_metadata": {"epoch": 2}}
    with open_manager(twin, best_fn=len) as manager:
        manager.save(2, args=ocp.args.StandardSave(make_varied_state(2)), **extras)
    _, _, save = checkpoint.resume(ours, make_varied_state(0), orbax_layout=True)
    save(1, make_varied_state(1))
    save(2, make_varied_state(2), **extras)
    save.wait()
    for args in None, ocp.args.StandardRestore(make_varied_state(0)):
        actual, expected = (read_with_orbax(x, args) for x in (ours, twin))
        assert describe(actual) == describe(expected)
    with open_manager(ours, best_fn=lambda x: x["accuracy"]) as manager:
        metadata = manager.metadata(manager.best_step())
    assert {key: getattr(metadata, key) for key in extras} == extras
    continue_loop(ours, make_varied_state, 2, [3, 4], {})  # without the option
    assert list_names(ours) == {"3", "4"} and (ours / "4/default").is_dir()


def test_folder_of_jaxlab_keeps_its_layout(tmp_path, caplog):
    for step, orbax_layout in (1, False), (2, True):
        _, _, save = checkpoint.resume(tmp_path, [0], orbax_layout=orbax_layout)
        save(step, [step], custom_metadata={"epoch": step})
        save.wait()
    assert "orbax_layout has no effect" in caplog.text
    with open_manager(tmp_path) as manager:
        assert manager.restore(2)["state"] == [2]
        assert manager.metadata(2).custom_metadata == {"epoch": 2}


def test_composite_keeps_its_items(tmp_path):
    def make(step):
        return {
            "params": {"w": jnp.full(2, step, jnp.int32)},
            "ema": {"w": jnp.full(3, -step, jnp.int32)},
            "progress": {"seen": list(range(step))},
            "description": {"width": 2},
        }

    def to_args(step):
        state = make(step)
        return ocp.args.Composite(
            params=ocp.args.StandardSave(state["params"]),
            ema=ocp.args.PyTreeSave(state["ema"]),
            progress=ocp.args.JsonSave(state["progress"]),
            description=ocp.args.JsonSave(state["description"]),
        )

    ours, twin = tmp_path / "ours", tmp_path / "twin"
    save_with_orbax(ours, 1, to_args(1))
    save_with_orbax(twin, 4, to_args(4))
    continue_loop(ours, make, 1, [2, 3])
    continue_loop(ours, make, 3, [4])
    assert list_names(ours) == {"1", "3", "4"}
    actual, expected = (dict(read_with_orbax(x).items()) for x in (ours, twin))
    assert describe(actual) == describe(expected)
    _, _, save = checkpoint.resume(ours, make(0))
    with pytest.raises(UserError, match="state.progress must be JSON"):
        save(5, make(5) | {"progress": jnp.ones(2)})


@pytest.mark.slow
def test_state_without_the_items_is_saved_with_a_warning(tmp_path, caplog):
    items = {x: ocp.args.StandardSave({"w": jnp.ones(2)}) for x in "ab"}
    save_with_orbax(tmp_path, 1, ocp.args.Composite(**items))
    with checkpoint.open_checkpoints(tmp_path) as manager:
        checkpoint.save(manager, 2, {"total": 5})
    assert "no dict of a, b" in caplog.text
    assert checkpoint.resume(tmp_path, {"total": 0})[:2] == ({"total": 5}, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "convert", [nnx.to_pure_dict, jax.device_get, campaign(lambda x: x)]
)
def test_nnx_module_is_saved_in_the_form_that_orbax_got(tmp_path, convert):
    def to_args(seed):
        model = nnx.Sequential(nnx.Linear(2, 2, rngs=nnx.Rngs(seed)))
        return model, ocp.args.StandardSave(convert(nnx.state(model)))

    save_with_orbax(tmp_path / "ours", 1, to_args(1)[1])
    save_with_orbax(tmp_path / "twin", 2, to_args(2)[1])
    _, _, save = checkpoint.resume(tmp_path / "ours", to_args(0)[0])
    save(2, to_args(2)[0])
    save.wait()
    actual, expected = (read_with_orbax(tmp_path / x) for x in ("ours", "twin"))
    assert describe(actual) == describe(expected)
    assert checkpoint.resume(tmp_path / "ours", to_args(0)[0]).step == 2


@pytest.mark.slow
def test_manager_ranks_new_steps_by_their_metrics(tmp_path):
    best = {"best_fn": lambda metrics: metrics["accuracy"]}
    save_with_orbax(tmp_path, 1, ocp.args.StandardSave([1]), {"accuracy": 0.5}, **best)
    for step, metrics in (2, {"other": 1}), (3, {"accuracy": 0.75}), (4, None):
        _, _, save = checkpoint.resume(tmp_path, [0])
        save(step, [step], metrics)
        save.wait()
    options = ocp.CheckpointManagerOptions(**best)
    with ocp.CheckpointManager(tmp_path, options=options) as manager:
        assert (manager.best_step(), manager.latest_step()) == (3, 4)


def open_manager(folder, **options):
    return ocp.CheckpointManager(
        folder, options=ocp.CheckpointManagerOptions(**options)
    )


@pytest.mark.seeds(0)
def test_manager_finds_every_step_that_it_would_have_kept(tmp_path, caplog, seed):
    rng = random.Random(seed)
    weight = rng.uniform(-1, 1)
    options = {
        "best_fn": lambda x: x["accuracy"] + weight * x["eval/loss"],
        "best_mode": rng.choice(["min", "max"]),
        "max_to_keep": rng.randint(1, 3),
    }
    ours, twin = tmp_path / "ours", tmp_path / "twin"
    scores = {
        x: {"accuracy": rng.random(), "eval/loss": rng.random()} for x in range(9)
    }
    unscored = {1, 5}  # among them the manager's own last step
    with open_manager(twin, **options) as manager:
        for step in range(9):
            metrics = None if step in unscored else scores[step]
            manager.save(step, args=ocp.args.StandardSave([step]), metrics=metrics)
            if step == 1:
                manager.wait_until_finished()
                shutil.copytree(twin, ours)
    for step in range(2, 9):
        if step == 2 or rng.random() < 0.3:
            _, _, save = checkpoint.resume(ours, [0], keep_last=1)
        metrics = {} if step in unscored else scores[step]
        stale = dict.fromkeys(metrics, 9.0)
        save(step, [step], rng.choice([None, stale, dict(list(metrics.items())[:1])]))
        save(step, [step], metrics)
        save.wait()
    assert "by the metrics accuracy, eval/loss" in caplog.text
    with (
        open_manager(ours, **options) as actual,
        open_manager(twin, **options) as other,
    ):
        assert actual.best_step() == other.best_step()
        assert 5 not in actual.all_steps()
        for step in set(other.all_steps()) - unscored:
            assert actual.metadata(step).metrics == other.metadata(step).metrics
            assert actual.restore(step) == [step]
    _, start, save = checkpoint.resume(ours, [0], keep_last=1, keep_best=0)
    assert start == 8  # later metrics have left it valid
    save(9, [9], scores[0])
    save.wait()
    assert list_names(ours) == {"0", "1", "9"}


@pytest.mark.parametrize(
    ("metrics", "warning"),
    [({"a": 1, "b": 2}, "step 2 is not ranked yet"), (0.5, "metrics that are no dict")],
)
def test_step_that_the_manager_cannot_rank_is_reported(
    tmp_path, caplog, metrics, warning
):
    save_with_orbax(tmp_path, 1, ocp.args.StandardSave([1]), metrics, best_fn=bool)
    with checkpoint.open_checkpoints(tmp_path) as manager:
        checkpoint.save(manager, 2, [2], metrics={"a": 3})
    assert warning in caplog.text
    with open_manager(tmp_path, best_fn=bool) as manager:
        assert manager.best_step() == 1


def test_no_item_or_metadata_of_an_earlier_step_is_repeated(tmp_path):
    items = ocp.args.Composite(
        params=ocp.args.StandardSave([1]), data=ocp.args.JsonSave({"position": 1})
    )
    with open_manager(tmp_path) as manager:
        manager.save(1, args=items, custom_metadata={"epoch": 1})
    files = read_tree(tmp_path)
    _, _, save = checkpoint.resume(tmp_path, [0], keep_last=9, log=len)
    with pytest.raises(UserError, match="JSON item data, which the state lacks"):
        save(2, [2], custom_metadata={"epoch": 2})
    state = {"params": [2], "data": {"position": 2}}
    with pytest.raises(UserError, match="has custom_metadata; pass this step's"):
        save(2, state)
    with pytest.raises(UserError, match="custom_metadata must be a dict of JSON"):
        save(2, state, custom_metadata={"epoch": jnp.ones(1)})
    assert read_tree(tmp_path) == files | {"lock": f"pid {os.getpid()}".encode()}
    save(2, state, custom_metadata={"epoch": 2})
    save(3, state, custom_metadata={})
    save(4, state)
    save.wait()
    with open_manager(tmp_path) as manager:
        metadata = [manager.metadata(x).custom_metadata for x in (2, 3, 4)]
        assert metadata == [{"epoch": 2}, {}, {}]
        assert manager.restore(2).data == {"position": 2}


def test_item_that_only_orbax_can_write_is_not_repeated(tmp_path):
    items = ocp.args.Composite(
        params=ocp.args.StandardSave([1]),
        rng=ocp.args.NumpyRandomKeySave(np.random.RandomState(0).get_state()),
    )
    save_with_orbax(tmp_path, 1, items)
    state, _, save = checkpoint.resume(tmp_path, [0], log=len)
    assert state == [1]
    with pytest.raises(UserError, match="item rng, which only orbax can write"):
        save(2, state)


@pytest.mark.parametrize("use_orbax", [False, True])
def test_flax_reads_the_step_of_a_rollback(folder, tmp_path, use_orbax):
    for step in (1, 5):
        save_with_flax(tmp_path / "flax", make_state(step), step, use_orbax)
    run = folder / "run"
    copy_tree(tmp_path / "flax", run)
    files = read_tree(run)
    with checkpoint.open_checkpoints(run) as manager:
        checkpoint.restore(manager, make_state(0), step=1)
        assert checkpoint.save(manager, 2, make_state(2), force=True)
    moved = {k.removeprefix("rolled_back/"): x for k, x in read_tree(run).items()}
    assert files.items() <= moved.items()
    assert checkpoint.resume(run, make_state(0)).step == 2
    copy_tree(run, tmp_path / "copy")
    assert checkpoints.restore_checkpoint(tmp_path / "copy", None)["step"] == 2


def test_best_step_by_another_metric_does_not_expire_unannounced(tmp_path, caplog):
    _, _, save = checkpoint.resume(tmp_path, [0], orbax_layout=True)
    save(1, [1], {"eval/loss": 1.0})
    assert "keep_best ranks" not in caplog.text
    save(2, [2], {"accuracy": 0.5})
    save.wait()
    assert "keep_best ranks by eval/loss, but step 2 has only" in caplog.text


@pytest.mark.parametrize(
    "state, remedy",
    [
        ({"a": [1], "b": [1], "metrics": {"loss": 0.0}}, "to `save` as metrics="),
        ({"a": [1], "b": [1, 2]}, "pass a state like the saved one"),
        ([1], "pass a dict of orbax's items a, b"),
    ],
)
def test_remedy_suits_the_state_that_was_passed(tmp_path, state, remedy):
    items = {name: ocp.args.StandardSave([1]) for name in "ab"}
    args = ocp.args.Composite(**items, metrics=ocp.args.JsonSave({"loss": 1.0}))
    with open_manager(tmp_path) as manager:
        manager.save(1, args=args)
    with pytest.raises(UserError, match=remedy):
        checkpoint.resume(tmp_path, state)


def test_corrupt_continuation_gives_way_to_the_previous(folder, tmp_path, caplog):
    save_with_flax(tmp_path / "flax", make_state(1), 1, use_orbax=False)
    run = folder / "run"
    copy_tree(tmp_path / "flax", run)
    continue_loop(run, make_state, 1, [2, 3, 4])
    storage.write_text(run / "checkpoint_4/jaxlab.json", "corrupt")
    continue_loop(run, make_state, 3, [5])
    assert list_names(run) == {f"checkpoint_{x}" for x in (1, 3, 5)} | {"damaged"}
    assert "does not read" not in caplog.text
    copy_tree(run, tmp_path / "copy")
    assert checkpoints.restore_checkpoint(tmp_path / "copy", None)["step"] == 5


def test_every_kind_of_leaf_comes_from_msgpack(tmp_path, monkeypatch):
    monkeypatch.setattr(serialization, "MAX_CHUNK_SIZE", 32)
    state = make_varied_state(3) | {"key": jax.random.PRNGKey(3)}
    state |= {"large": np.arange(30.0).reshape(5, 6), "rest": ("a", 1j, np.int8(3))}
    save_with_flax(tmp_path, state, 3, use_orbax=False)
    target = jax.tree.map(lambda x: x * 0, state)
    assert describe(checkpoint.resume(tmp_path, target).state) == describe(state)
    path = tmp_path / "checkpoint_3"
    path.write_bytes(path.read_bytes()[:-9])
    with pytest.raises(CheckpointError, match="checkpoint_3 is truncated"):
        checkpoint.resume(tmp_path, target)


@pytest.mark.slow
def test_folder_that_0_7_continued_gets_its_prefix_back(tmp_path):
    _, _, save = checkpoint.resume(tmp_path / "native", [0])
    save(5, [5])
    save.wait()
    save_with_orbax(tmp_path / "run", 2, ocp.args.StandardSave([2]), step_prefix="a")
    shutil.copytree(tmp_path / "native/5", tmp_path / "run/5")
    continue_loop(tmp_path / "run", lambda step: [step], 5, [6, 7])
    assert list_names(tmp_path / "run") == {"a_2", "a_6", "a_7"}
    assert read_with_orbax(tmp_path / "run", step_prefix="a") == [7]


@pytest.mark.parametrize(("prefix", "step"), [("checkpoint_", 7), ("best_", 0)])
def test_step_0_may_be_saved_after_jaxlab_has_begun(tmp_path, prefix, step):
    _, _, save = checkpoint.resume(tmp_path, make_state(0))
    save(5, make_state(5))
    save.wait()
    save_with_flax(tmp_path, make_state(0), 0, prefix=prefix)
    continue_loop(tmp_path, make_state, 5, [6, 7])
    assert checkpoints.restore_checkpoint(tmp_path, None, prefix=prefix)["step"] == step


def test_only_flaxs_default_prefix_is_chosen_among_several(tmp_path):
    save_with_flax(tmp_path, {"x": 5}, 5, use_orbax=False, prefix="best_")
    save_with_flax(tmp_path, {"x": 9}, 9, use_orbax=False, prefix="last_")
    with pytest.raises(CheckpointError, match="named best_STEP and last_STEP"):
        checkpoint.resume(tmp_path, {"x": 0})
    save_with_flax(tmp_path, {"x": 7}, 7, use_orbax=False)
    state, step, _ = checkpoint.resume(tmp_path, {"x": 0})
    assert (state, step) == ({"x": 7}, 7)


def test_saving_the_device_axis_of_pmap_is_reported(tmp_path, caplog):
    state, _, save = checkpoint.resume(tmp_path, {"w": jnp.ones(3)})
    save(1, flax.jax_utils.replicate(state))
    save.wait()
    assert "state.w" in caplog.text and "unreplicate" in caplog.text


def test_other_contents_of_the_folder_are_named(tmp_path, caplog):
    def start(folder):
        caplog.clear()
        lines = []
        checkpoint.resume(folder, {"x": 0}, log=lines.append)
        return lines, [x.message for x in caplog.records if "jaxlab" in x.name]

    run = tmp_path / "run"
    assert start(run) == ([f"no checkpoint in {run}; starting from step 0"], [])
    save_with_flax(run, {"x": 5}, 5)
    assert start(run) == ([f"resumed from step 5 in {run}"], [])
    (line,), (warning,) = start(tmp_path)
    assert "starting from step 0" in line and f"{tmp_path} holds run," in warning
    with pytest.raises(CheckpointError, match="is itself a checkpoint"):
        start(run / "checkpoint_5")
    shutil.copytree(run / "checkpoint_5", inner := tmp_path / "inner")
    save_with_flax(inner, {"x": 0}, 0)  # as a new run's loop does
    with pytest.raises(CheckpointError, match="is itself a checkpoint"):
        start(inner)
    continue_loop(run, lambda step: {"x": step}, 5, [6])
    shutil.copytree(run / "checkpoint_6", run / "backup_9")
    save_with_flax(run, {"x": 7}, 7, use_orbax=False, prefix="best_")
    save_with_flax(run, {"x": 7}, 7.5, use_orbax=False)
    (run / "checkpoint_8").write_text("text")
    (line,), (warning,) = start(run)
    assert "resumed from step 6" in line
    assert "holds backup_9, best_7, checkpoint_7.5, checkpoint_8," in warning


TWO_PROCESSES = """
    import sys
    import jax, numpy as np, orbax.checkpoint as ocp
    from jaxlab import checkpoint

    port, rank, folder = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
    # JAX caches for process 0 only, and 0.12 hangs if just one process compiles.
    jax.config.update("jax_enable_compilation_cache", False)
    jax.distributed.initialize(f"localhost:{port}", 2, rank)
    mesh = jax.make_mesh((2,), ("x",), axis_types=(jax.sharding.AxisType.Auto,))

    def make(step):
        w = np.arange(4.0, dtype=np.float32) + step
        sharding = jax.NamedSharding(mesh, jax.P("x"))
        item = {"w": jax.make_array_from_callback((4,), sharding, w.__getitem__)}
        return {"a": item, "b": item, "notes": {"step": step}}

    state, start, save = checkpoint.resume(folder, make(0), donate=True)
    assert start == state["notes"]["step"] == 1
    for step in 2, 3, 4:
        save(step, make(step))
    save.wait()
    assert checkpoint.resume(folder, make(0)).state["notes"] == {"step": 4}
    options = ocp.CheckpointManagerOptions(step_prefix="run")
    with ocp.CheckpointManager(folder, options=options) as manager:
        items = manager.restore(manager.latest_step())
    assert items.notes == {"step": 4}
    assert items.b["w"].addressable_data(0).tolist() == [4 + 2 * rank, 5 + 2 * rank]
"""


@pytest.mark.campaign
def test_two_processes_continue_a_composite(tmp_path):
    item = ocp.args.StandardSave({"w": jnp.ones(4)})
    items = ocp.args.Composite(a=item, b=item, notes=ocp.args.JsonSave({"step": 1}))
    save_with_orbax(tmp_path, 1, items, step_prefix="run")
    results = run_ranks(TWO_PROCESSES, 2, str(tmp_path))
    assert [code for code, _, _ in results] == [0, 0], results
    assert list_names(tmp_path) == {"run_1", "run_3", "run_4"}
