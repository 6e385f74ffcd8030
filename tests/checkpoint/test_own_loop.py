"""Tests `resume`, and saves that a program leaves pending."""

import gc
import subprocess
import sys

import jax
import jax.numpy as jnp
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from flax.training.train_state import TrainState

from jaxlab import checkpoint, storage
from jaxlab.checkpoint import arrays as stored_arrays
from jaxlab.checkpoint import layout
from jaxlab.errors import ConfigError, UserError
from tests.checkpoint.support.leaves import assert_same
from tests.support import ROOT
from tests.support.runs import run_ranks


@pytest.mark.slow
def test_interrupted_loop_ends_like_an_uninterrupted_one(tmp_path):
    fresh = TrainState.create(
        apply_fn=None, params={"w": jnp.ones(2)}, tx=optax.adam(1)
    )
    train_step = jax.jit(lambda state: state.apply_gradients(grads=state.params))
    lines = []

    def train(folder, steps):
        state, start, save = checkpoint.resume(folder, fresh, every=2, log=lines.append)
        for _ in range(start, steps):
            state = train_step(state)
            save(state.step, state)
        save.wait()
        return state.params["w"].tolist(), checkpoint.list_steps(save.checkpoints)

    assert train(tmp_path / "a", 3)[1] == [2]
    assert train(tmp_path / "a", 7) == train(tmp_path / "b", 7)
    assert lines == [
        f"no checkpoint in {tmp_path / 'a'}; starting from step 0",
        f"resumed from step 2 in {tmp_path / 'a'}",
        f"no checkpoint in {tmp_path / 'b'}; starting from step 0",
    ]


def test_donated_state_is_freed_before_the_checkpoint_is_read(tmp_path, monkeypatch):
    def make(value):
        w = jax.device_put(jnp.full(2, value, jnp.int32), jax.devices()[1])
        return {"w": w, "again": w, "model": nnx.Linear(1, 1, rngs=nnx.Rngs(value))}

    saved, _, save = checkpoint.resume(tmp_path, make(1), donate=True)
    save(1, saved)
    save.wait()
    state = make(2)
    with pytest.raises(UserError, match="state.more"):
        checkpoint.resume(tmp_path, state | {"more": 0}, donate=True)
    checkpoint.resume(tmp_path, state)
    arrays = jax.tree.leaves(state)
    assert not any(x.is_deleted() for x in arrays)
    read = stored_arrays.read_leaves

    def check_and_read(*arguments):
        assert all(x.is_deleted() for x in arrays)
        return read(*arguments)

    monkeypatch.setattr(stored_arrays, "read_leaves", check_and_read)
    assert_same(checkpoint.resume(tmp_path, state, donate=True).state, saved)


@pytest.mark.slow
def test_nnx_objects_are_resumed_in_place(tmp_path):
    def start(seed):
        model = nnx.Linear(2, 2, rngs=nnx.Rngs(seed))
        optimizer = nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)
        return model, optimizer, checkpoint.resume(tmp_path, (model, optimizer))

    trained, optimizer, (_, _, save) = start(0)
    optimizer.update(trained, nnx.state(trained))
    assert save(1, (trained, optimizer))
    save.wait()
    model, optimizer, resumed = start(1)
    assert resumed.step == optimizer.step[...] == 1 and resumed.state[0] is model
    assert (model.kernel[...] == trained.kernel[...]).all()


def test_saves_are_due_after_each_multiple_and_never_go_back(tmp_path):
    _, _, save = checkpoint.resume(tmp_path, [0], every=10, keep_last=9)
    assert [x for x in range(3, 25, 3) if save(x, [x])] == [12, 21]
    assert save(24, [24], force=True)
    with pytest.raises(ConfigError, match="is at step 24; count on"):
        save(10, [10])
    with pytest.raises(ConfigError, match="must be one integer"):
        save(jnp.ones(2, int), [0])
    save.wait()
    with pytest.raises(UserError, match="state.0 is <object"):
        checkpoint.resume(tmp_path / "new", [object()])


def test_failed_save_is_raised_by_the_next_call_and_costs_no_other(
    tmp_path, monkeypatch
):
    commit = layout.commit

    def commit_unless_full(root, name, token):
        if name in ("10", "20"):
            raise OSError("No space left on device")
        commit(root, name, token)

    monkeypatch.setattr(layout, "commit", commit_unless_full)
    _, _, save = checkpoint.resume(tmp_path, [0], every=10)
    for failed, step in (10, 11), (20, 30):
        assert save(failed, [failed])
        save.checkpoints.pending[0].exception()  # waits
        with pytest.raises(UserError, match=f"checkpoint {failed} was not written"):
            save(step, [step])
    assert not save(31, [31])
    save.wait()
    assert checkpoint.resume(tmp_path, [0])[:2] == ([30], 30)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_diverged_states_do_not_expire_the_last_finite_one(tmp_path, dtype):
    def make_state(step):
        value = jnp.nan if 3 <= step <= 6 else step
        return {"w": jnp.full(3, value, dtype), "mask": jnp.array([0, -jnp.inf])}

    _, _, save = checkpoint.resume(tmp_path, make_state(0))
    for steps, kept in (range(1, 7), [2, 5, 6]), ([7], [6, 7]):
        for step in steps:
            save(step, make_state(step))
        save.wait()
        assert checkpoint.list_steps(save.checkpoints) == kept


def test_folder_is_locked_from_the_first_save_until_no_saver_is_left(tmp_path):
    savers = [checkpoint.resume(tmp_path, [0]).save for _ in range(2)]
    with storage.locked_folder(tmp_path):  # as another job holds it
        with pytest.raises(UserError, match="another process .* trains in"):
            savers[0](1, [1])
    for step in 1, 2:
        savers[step - 1](step, [step])
        savers[step - 1].wait()
    while savers:
        with pytest.raises(UserError, match="another"), storage.locked_folder(tmp_path):
            pass
        savers.pop()
        gc.collect()
    with storage.locked_folder(tmp_path):
        assert not checkpoint.resume(tmp_path, [0]).save.checkpoints.ignored


def test_every_nth_step_is_kept_as_by_orbax(tmp_path):
    options = ocp.CheckpointManagerOptions(max_to_keep=1, keep_period=4)
    with ocp.CheckpointManager(tmp_path / "twin", options=options) as twin:
        for step in range(2, 12, 2):
            twin.save(step, args=ocp.args.JsonSave({}))
            _, _, save = checkpoint.resume(
                tmp_path / "ours", [0], keep_last=1, keep_every=4
            )
            save(step, [step])
            save.wait()
    stored = checkpoint.open_checkpoints(tmp_path / "ours", read_only=True)
    assert checkpoint.list_steps(stored) == twin.all_steps() == [4, 8, 10]
    with pytest.raises(ConfigError, match="keep_every is -1"):
        checkpoint.resume(tmp_path, [0], keep_every=-1)


@pytest.mark.slow
def test_orbax_saves_of_the_program_run_at_the_same_time(tmp_path):
    state, _, save = checkpoint.resume(tmp_path / "ours", {"w": jnp.ones(2)})
    with ocp.StandardCheckpointer() as orbax:
        for step in (1, 2, 3):
            save(step, state)
            orbax.save(tmp_path / str(step), state)
        save.wait()
        for path in (tmp_path / "3", tmp_path / "ours/3/state"):
            assert orbax.restore(path, state)["w"].tolist() == [1, 1]


EXIT_WHILE_SAVING = """
import atexit, sys
atexit.register(print, "the program's own hook ran")
from jaxlab import checkpoint

unflushed = open(f"{sys.argv[1]}/log", "w")
unflushed.write("last line")

def fail():
    raise OSError("no metrics")

_, _, save = checkpoint.resume(f"{sys.argv[1]}/good", {"x": 0})
save(1, {"x": 5})
bad = checkpoint.open_checkpoints(f"{sys.argv[1]}/bad")
checkpoint.save(bad, 1, {"x": 5}, before_commit=fail)
"""


@pytest.mark.slow
def test_pending_save_is_finished_or_reported_at_exit(tmp_path):
    command = [sys.executable, "-c", EXIT_WHILE_SAVING, str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert f"{tmp_path}/bad/1 was not written: no metrics" in result.stderr
    assert checkpoint.resume(tmp_path / "good", {"x": 0})[:2] == ({"x": 5}, 1)
    assert result.returncode == 1
    assert result.stdout.endswith("the program's own hook ran\n")
    assert (tmp_path / "log").read_text() == "last line"


PREEMPTED = """
    import os, signal, sys
    import jax
    from jax.experimental import multihost_utils
    from jaxlab import checkpoint
    from jaxlab.system import preemption

    port, rank, folder = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
    jax.distributed.initialize(f"localhost:{port}", 2, rank)
    _, _, save = checkpoint.resume(folder, {"step": 0}, every=10**9, log=len)
    saved = []
    step = 0
    while not saved or step < saved[0] + 50:
        step += 10  # JAX's own function would wait for one more than a step
        multihost_utils.sync_global_devices("step")
        if save(step, {"step": step}):
            saved.append(step)
        if step == 30 and rank == 1:
            os.kill(os.getpid(), signal.SIGTERM)
        is_preempted = preemption.is_preempted(0)  # as a monitor polls too
        assert is_preempted or not saved
    print("saved", *saved)
"""


@pytest.mark.slow
def test_all_processes_save_one_step_when_one_is_preempted(tmp_path):
    results = run_ranks(PREEMPTED, 2, tmp_path)
    assert [code for code, _, _ in results] == [0, 0], results
    state, step, _ = checkpoint.resume(tmp_path, {"step": 0})
    assert state["step"] == step > 30
    assert [out.splitlines()[-1] for _, out, _ in results] == [f"saved {step}"] * 2


OWN_VALUES = """
    import sys
    import jax, ml_dtypes, numpy as np, pytest
    from jax.experimental.multihost_utils import process_allgather
    from jaxlab import checkpoint
    from jaxlab.errors import UserError

    port, rank, folder = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
    jax.config.update("jax_enable_preemption_service", False)
    jax.distributed.initialize(f"localhost:{port}", 2, rank)
    equal = [float("nan"), "", np.ones((2, 3), ml_dtypes.bfloat16).T, np.ones(0)]
    state = {"equal": equal, "own": process_allgather(np.int32(rank))}
    _, _, save = checkpoint.resume(folder, state)
    for own in rank, f"shard {rank}", np.full(2, rank), np.zeros(rank), [0] * rank:
        with pytest.raises(UserError, match="state.own.* differs between processes"):
            save(1, state | {"own": own})
    assert save(1, state)
    save.wait()
    assert checkpoint.resume(folder, state).state["own"][rank] == rank
"""


@pytest.mark.slow
def test_host_values_that_differ_by_process_are_rejected(tmp_path):
    results = run_ranks(OWN_VALUES, 2, tmp_path)
    assert [code for code, _, _ in results] == [0, 0], results


def test_orbax_adds_no_lines_to_a_log_at_level_info(tmp_path, caplog):
    caplog.set_level("INFO", logger="absl")
    _, _, save = checkpoint.resume(tmp_path, {"total": 1})
    save(1, {"total": 2})
    save.wait()
    assert checkpoint.resume(tmp_path, {"total": 1}).state == {"total": 2}
    assert [x.message for x in caplog.records if "orbax" in x.pathname] == []


def test_a_later_save_has_its_own_time_and_description_for_orbax(tmp_path):
    _, _, save = checkpoint.resume(tmp_path, {"total": 0})
    for step in (1, 2):
        save(step, {"total": step}, {"loss": step})
    save.wait()
    with ocp.CheckpointManager(tmp_path) as orbax:
        first, second = (orbax.metadata(x).commit_timestamp_nsecs for x in (1, 2))
        items = ocp.args.Composite(description=ocp.args.JsonRestore())
        assert orbax.restore(2, args=items).description["metrics"] == {"loss": 2}
    assert first < second


MONITORED = """
import logging, sys
from jaxlab import checkpoint, health

_, _, save = checkpoint.resume(sys.argv[1] + "/checkpoints", {"total": 0})
with health.monitor(sys.argv[1]) as monitor:
    add = monitor.wrap(lambda total: total + 1)
    for step in range(1, 6):
        save(step, {"total": add(step)})
save.wait()
checkpoint.resume(sys.argv[1] + "/checkpoints", {"total": 0})
assert not logging.root.handlers
"""


@pytest.mark.slow
def test_saves_are_pauses_of_the_monitor_and_leave_logging_unconfigured(tmp_path):
    subprocess.run([sys.executable, "-c", MONITORED, tmp_path], check=True, cwd=ROOT)
    assert '"checkpoint"' in (tmp_path / "steps.jsonl").read_text()
