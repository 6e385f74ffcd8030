"""What a folder that nobody cleans up could restore, jaxlab's can, but for retention.

Two state machines draw actions and faults. Their oracle is a record of what was saved,
and a comparison of the files before and after each action.

A crash is an operation from which on all operations fail, and the second process is a
second open folder. TensorStore's own reads and writes never fail here.
"""

import contextlib
import errno
import itertools
import json
import math
import random
from pathlib import Path

import numpy as np
import orbax.checkpoint as ocp
import pytest

from jaxlab import checkpoint, storage
from jaxlab.checkpoint import layout, records
from jaxlab.checkpoint.manager import record_metrics
from jaxlab.errors import CheckpointError, UserError
from tests.checkpoint.support.faults import (
    FOREVER,
    copy_tree,
    corrupt,
    fail_operations,
    read_tree,
)
from tests.support.cases import slow_after

TARGET = {"w": np.zeros(2)}


def make_state(value):
    return {"w": np.full(2, float(value))}


def restore_value(manager, step=None):
    restored = checkpoint.restore(manager, TARGET, log=len, step=step)
    return restored and (restored[1], restored[0]["w"][0])


def save_steps(folder, *steps, **options):
    with checkpoint.open_checkpoints(folder, **options) as manager:
        for step in steps:
            assert checkpoint.save(manager, step, make_state(step))


def list_steps(folder):
    names = [x.partition("/") for x in read_tree(folder)]
    return sorted(int(x) for x, _, y in names if x.isdigit() and y == "manifest.json")


@pytest.fixture(scope="module")
def others(tmp_path_factory):
    """A checkpoint of orbax, one that it has not finished, and a user's files."""
    # Only a tree's first save runs orbax, whose operations would shift the faults.
    save_steps(tmp_path_factory.mktemp("first"), 1)
    folder = tmp_path_factory.mktemp("others")
    with ocp.CheckpointManager(folder) as manager:
        manager.save(1, args=ocp.args.StandardSave(make_state(-1)))
    for name in ("3.orbax-checkpoint-tmp/default/d", "2024/notes.txt", "best_5/a"):
        (folder / name).parent.mkdir(parents=True)
        (folder / name).write_text("not jaxlab's")
    return folder


class Machine:
    """Runs actions on a folder, some with a fault, and judges what they remove."""

    def __init__(self, folder, seed):
        self.folder = folder
        self.random = random.Random(seed)
        self.operations = 90 if isinstance(folder, Path) else 35
        self.files = self.others = read_tree(folder)
        self.serial = itertools.count(1)
        self.values = {}
        self.corrupt = set()
        self.step = 1
        self.has_crashed = True

    def attempt(self, action, operations):
        """Returns the action's result, or `UserError` if a fault has made it fail."""
        count = self.random.choice([0, 0, 0, 1, 3, FOREVER])
        code = self.random.choice([errno.EIO, errno.ESTALE, errno.EACCES])
        first = self.random.randrange(operations)
        with fail_operations(self.folder, first, count, code) as failed:
            try:
                return action()
            except UserError:
                if not failed:
                    raise
                return UserError
            finally:
                self.has_crashed |= count == FOREVER and bool(failed)

    def compare_files(self):
        """Returns the files that have gone since the last call."""
        before, self.files = self.files, read_tree(self.folder)
        assert self.others.items() <= self.files.items()
        return before.keys() - self.files.keys()

    def run(self, count):
        for _ in range(count):
            action = self.random.choice(self.ACTIONS)
            getattr(self, "start" if self.has_crashed else action)()


class CheckpointMachine(Machine):
    ACTIONS = [*["save"] * 6, "score", "score", "start", "start", "roll_back"]
    ACTIONS += ["damage", "second_process"]

    def __init__(self, folder, seed):
        super().__init__(folder, seed)
        self.last = self.random.randint(1, 3)
        self.best = self.random.randint(0, 2)
        self.losses = {}
        self.manager = None

    def open(self, **options):
        return checkpoint.open_checkpoints(
            self.folder, keep_last=self.last, keep_best=self.best, **options
        )

    def judge(self, current=None, value=None, loss=None):
        """Checks that each checkpoint that has gone was corrupt, or had expired."""
        self.compare_files()
        steps = set(list_steps(self.folder))
        if value is not None and current in steps - self.values.keys():
            self.values[current] = value
            with self.open(read_only=True) as reader:  # even if its save has failed
                assert restore_value(reader, current) == (current, value)
        if loss is not None and current in steps:
            folder = self.folder / str(current)
            if records.read_metrics(folder).get("eval/loss") == loss:
                self.losses[current] = loss
        for step in self.values.keys() - steps:
            if current is None:
                assert step in self.corrupt
                assert f"damaged/{step}/manifest.json" in self.files
            else:
                assert sum(step < x <= current for x in steps) >= self.last
                own = self.losses.get(step, math.inf)
                better = sum(self.losses.get(x, math.inf) < own for x in steps)
                assert own == math.inf or better >= self.best
            del self.values[step]
            self.losses.pop(step, None)
            self.corrupt.discard(step)

    def find_latest(self):
        valid = {1: -1} | {
            k: v for k, v in self.values.items() if k not in self.corrupt
        }
        return max(valid.items())

    def start(self):
        def resume():
            self.manager = self.open()
            return restore_value(self.manager)

        self.has_crashed = False
        restored = self.attempt(resume, self.operations)
        self.judge()
        if restored is UserError:
            self.has_crashed = True
        else:
            assert restored == self.find_latest()
            self.step = restored[0]

    def save(self):
        self.step += self.random.randint(1, 3)
        step, value = self.step, next(self.serial)
        loss = self.random.choice([None, self.random.random()])
        metrics = {} if loss is None else {"eval/loss": loss}
        latest = checkpoint.list_steps(self.manager)[-1]
        is_taken = step in self.values or step <= latest

        def save():
            state = make_state(value)
            started = checkpoint.save(self.manager, step, state, {}, metrics)
            self.manager.wait()
            return started

        if is_taken:  # by the second process
            with contextlib.suppress(UserError):
                assert not save()
            return self.judge()
        outcome = self.attempt(save, self.operations)
        self.judge(step, value, loss)
        if outcome is not UserError:
            assert outcome and self.values[step] == value
            assert self.losses.get(step) == loss

    def score(self, manager=None):
        if not (unscored := sorted(self.values.keys() - self.losses.keys())):
            return
        step, loss = self.random.choice(unscored), self.random.random()
        metrics = {"eval/loss": loss}
        outcome = self.attempt(
            lambda: record_metrics(manager or self.manager, step, metrics), 20
        )
        self.judge(step, loss=loss)
        assert outcome is UserError or self.losses[step] == loss

    def roll_back(self):
        known = {*checkpoint.list_steps(self.manager)} & self.values.keys()
        if steps := sorted(known - self.corrupt):
            self.step = step = self.random.choice(steps)
            self.manager = self.open()
            assert restore_value(self.manager, step) == (step, self.values[step])
            assert not checkpoint.save(self.manager, step, TARGET, force=True)
            for later in [x for x in self.values if x > step]:
                assert (self.folder / f"rolled_back/{later}/manifest.json").is_file()
                del self.values[later]
                self.losses.pop(later, None)
                self.corrupt.discard(later)
            self.judge()
            assert max(list_steps(self.folder)) == step

    def damage(self):
        if steps := sorted(self.values.keys() - self.corrupt):
            # After a checkpoint of orbax, the item has the name that orbax gave it.
            files = read_tree(self.folder / str(steps[-1]))
            (root,) = files.keys() & {
                f"{x}/manifest.ocdbt" for x in ("state", "default")
            }
            corrupt(self.folder / f"{steps[-1]}/{root}")
            self.corrupt.add(steps[-1])

    def second_process(self):
        """Restores, and then scores or saves, unknown to the first process."""
        first = self.manager, self.step
        self.manager = self.open()
        self.step, _ = restored = restore_value(self.manager)
        assert restored == self.find_latest()
        self.judge()
        self.random.choice([self.score, self.save])()
        self.manager, self.step = first

    def finish(self):
        """Checks that the next save cleans up after all of this."""
        steps = [*self.values, 1000]
        self.manager = self.open()
        checkpoint.save(self.manager, 1000, make_state(0))
        self.manager.wait()
        best = sorted(self.losses, key=self.losses.get)[: self.best]
        kept = {*sorted(steps)[-self.last :], *best}
        left = {x.split("/")[0] for x in read_tree(self.folder).keys() - self.others}
        assert left - {"damaged", "rolled_back"} == set(map(str, kept))


class SnapshotMachine(Machine):
    ACTIONS = [*["save"] * 5, "start", "start", "roll_back", "damage", "second_process"]

    def judge(self, current=None):
        for name in self.compare_files():
            if not name.endswith(".snapshot"):
                continue
            step = int(name.partition("-")[0])
            if current is None:
                assert step in self.corrupt
            else:
                steps = [x for x in self.values if f"{x}-0of1.snapshot" in self.files]
                assert sum(step < x <= current for x in steps) >= 2
            del self.values[step]
            self.corrupt.discard(step)

    def resume(self, seconds):
        snapshots = checkpoint.open_snapshots(self.folder, seconds, len)
        restored = checkpoint.restore_snapshot(snapshots, TARGET, log=len)
        return restored and (restored[1], restored[0]["w"][0])

    def find_latest(self):
        valid = [x for x in self.values.items() if x[0] not in self.corrupt]
        return max(valid, default=None)

    def start(self):
        self.has_crashed = False
        restored = self.attempt(lambda: self.resume(1.0), 10)
        self.judge()
        if restored is UserError:
            self.has_crashed = True
        else:
            assert restored == self.find_latest()
            self.step = restored[0] if restored else 1

    def save(self):
        self.step += self.random.randint(1, 3)
        if self.step in self.values:
            return
        value, failures = next(self.serial), []
        with checkpoint.open_snapshots(self.folder, 1.0, failures.append) as snapshots:
            snapshots.checkpoints = self.folder / "none"

            def save():
                snapshots.save(self.step, make_state(value))
                snapshots.wait()

            self.attempt(save, 6)
        if (self.folder / f"{self.step}-0of1.snapshot").exists():
            self.values[self.step] = value
        assert failures or self.step in self.values
        self.judge(self.step)

    def roll_back(self):
        self.step = self.random.randint(1, self.step)

    def damage(self):
        if latest := self.find_latest():
            corrupt(self.folder / f"{latest[0]}-0of1.snapshot")
            self.corrupt.add(latest[0])

    def second_process(self):
        assert self.resume(0.0) == self.find_latest()
        self.judge()


@pytest.fixture
def in_order(monkeypatch):
    """Runs the file operations one at a time, so that a seed fixes the failing one."""
    monkeypatch.setattr(layout, "map_threads", lambda work, xs: [work(x) for x in xs])


@pytest.mark.seeds(0)
def test_checkpoints_go_only_if_corrupt_or_expired(folder, others, in_order, seed):
    copy_tree(others, folder)
    machine = CheckpointMachine(folder, seed)
    machine.run(60 if isinstance(folder, Path) else 30)
    machine.finish()


@pytest.mark.seeds(0)
def test_snapshots_go_only_if_corrupt_or_expired(folder, in_order, seed):
    for name in ("film.part", ".notes.snapshot.swp", "old.snapshot"):
        storage.write_text(folder / name, "not jaxlab's")
    SnapshotMachine(folder, seed).run(80 if isinstance(folder, Path) else 30)


@pytest.mark.parametrize("has_manifest", slow_after(1, [True, False]))
def test_a_failed_read_stops_the_start_and_changes_nothing(tmp_path, has_manifest):
    save_steps(tmp_path, 1, 2)
    if not has_manifest:
        (tmp_path / "2/manifest.json").unlink()
    files = read_tree(tmp_path)
    for first in itertools.count():
        with fail_operations(tmp_path, first, code=errno.ESTALE) as failed:
            with contextlib.suppress(UserError):
                assert checkpoint.resume(tmp_path, TARGET, log=len).step == 2
        assert files.items() <= read_tree(tmp_path).items()
        if not failed:
            break
    assert first > 20


@pytest.mark.parametrize("name", ["manifest.json", "state/manifest.ocdbt"])
def test_a_listed_file_that_is_not_found_is_not_missing(tmp_path, monkeypatch, name):
    """A network file system answers so while its cache is stale."""
    save_steps(tmp_path, 1, 2)
    files = read_tree(tmp_path)

    def open_unless_stale(path, *args, open=Path.open, **options):
        if path == tmp_path / "2" / name:
            raise FileNotFoundError(errno.ENOENT, "No such file")
        return open(path, *args, **options)

    with monkeypatch.context() as patch, pytest.raises(UserError, match="start again"):
        patch.setattr(Path, "open", open_unless_stale)
        checkpoint.resume(tmp_path, TARGET)
    assert read_tree(tmp_path) == files


def test_snapshots_outlast_a_start_that_fails(tmp_path):
    with checkpoint.open_snapshots(tmp_path / "snapshots", 1.0) as snapshots:
        snapshots.save(3, make_state(3))
    save_steps(tmp_path, 4)
    corrupt(tmp_path / "4/state/manifest.ocdbt")
    with pytest.raises(CheckpointError), snapshots:
        restore_value(checkpoint.open_checkpoints(tmp_path), 4)
    assert checkpoint.restore_snapshot(snapshots, TARGET)[1] == 3


def test_snapshot_of_a_later_format_is_kept(tmp_path):
    storage.write_bytes(
        tmp_path / "1-0of1.snapshot", b"jaxlab snapshot 3\n" + b" " * 99
    )
    snapshots = checkpoint.open_snapshots(tmp_path, 1.0)
    with pytest.raises(CheckpointError, match="upgrade jaxlab"):
        checkpoint.restore_snapshot(snapshots, TARGET)
    assert list(read_tree(tmp_path)) == ["1-0of1.snapshot"]


def test_second_process_never_makes_a_pending_save_incomplete(folder):
    def read():
        assert checkpoint.resume(folder, TARGET, log=len).step == 1

    save_steps(folder, 1)
    with checkpoint.open_checkpoints(folder, keep_last=1) as manager:
        checkpoint.save(manager, 2, make_state(2), before_commit=read)
        manager.wait()
        assert list_steps(folder) == [2]
        checkpoint.save(manager, 4, TARGET, before_commit=lambda: save_steps(folder, 3))
        with pytest.raises(UserError, match="4 was not written.*another job saves"):
            manager.wait()
    assert {x.split("/")[0] for x in read_tree(folder)} == {"2", "3"}


@pytest.mark.parametrize("read_only", [False, True])
def test_reader_follows_a_job_that_has_removed_its_checkpoint(folder, read_only):
    save_steps(folder, 1)
    reader = checkpoint.open_checkpoints(folder, read_only=read_only)
    save_steps(folder, 2, keep_last=1)
    assert restore_value(reader) == (2, 2)
    storage.remove_tree(folder)  # as if its disk were unmounted
    with pytest.raises(CheckpointError, match="has disappeared"):
        restore_value(reader)


def test_unrecognized_folder_is_neither_replaced_nor_counted(folder):
    layout.write_file(folder, "7/manifest.json", b'{"files": {}}')
    files = read_tree(folder)
    with pytest.raises(CheckpointError, match="7 is not recognized"):
        checkpoint.resume(folder, TARGET)
    save_steps(folder, 5, 6, keep_last=1)
    with pytest.raises(UserError, match="7 exists.*move it away"):
        save_steps(folder, 7)
    for read_only in (False, True):
        manager = checkpoint.open_checkpoints(folder, read_only=read_only)
        assert restore_value(manager) == (6, 6)
    save_steps(folder, 8, keep_last=1)
    assert list_steps(folder) == [7, 8] and files.items() <= read_tree(folder).items()


def test_half_removed_checkpoint_does_not_count_as_kept(folder):
    with checkpoint.open_checkpoints(folder) as manager:
        for step in (1, 2):
            checkpoint.save(manager, step, TARGET)
        manager.wait()
        # Another process is killed while it takes step 2 out of use.
        if isinstance(folder, Path):
            (folder / "2").rename(layout.staging_folder(folder, "2", "0"))
        else:
            for name in ("_CHECKPOINT_METADATA", "manifest.json"):
                (folder / "2" / name).unlink()
        checkpoint.save(manager, 3, TARGET)
    assert list_steps(folder) == checkpoint.list_steps(manager) == [1, 3]


def test_expired_link_leaves_its_target(tmp_path):
    save_steps(tmp_path / "base", 1)
    files = read_tree(tmp_path / "base")
    (tmp_path / "run").mkdir()
    (tmp_path / "run/1").symlink_to(tmp_path / "base/1")
    save_steps(tmp_path / "run", 2, keep_last=1)
    assert layout.list_names(tmp_path / "run") == ["2"]
    assert read_tree(tmp_path / "base") == files


def test_every_loss_of_a_loop_counts_for_the_best(tmp_path):
    losses = {20: 1.0, 25: 0.5, 35: 0.5, 40: 2.0, 45: math.nan}
    _, _, save = checkpoint.resume(tmp_path, TARGET, every=10, keep_best=2)
    saved = []
    for step in range(1, 61):
        save(step, make_state(step))
        if step in losses and save(step, make_state(step), {"eval/loss": losses[step]}):
            saved.append(step)
        if step == 30:
            save.wait()
            assert list_steps(tmp_path) == [20, 25, 30]
    save.wait()
    assert saved == [25, 35] and list_steps(tmp_path) == [25, 35, 50, 60]


def test_added_metrics_rank_like_saved_ones_and_change_no_file(folder):
    for step, loss in enumerate([3.0, 1.0, math.nan, 2.0, 0.5]):
        with checkpoint.open_checkpoints(folder / "at once", keep_last=1) as manager:
            checkpoint.save(manager, step, TARGET, {}, {"eval/loss": loss, "a": 1})
        with checkpoint.open_checkpoints(folder / "later", keep_last=1) as manager:
            checkpoint.save(manager, step, TARGET, {}, {"a": 1})
            manager.wait()
            files = read_tree(folder / f"later/{step}")
            record_metrics(manager, step, {"eval/loss": loss})
            assert checkpoint.list_steps(manager) == list_steps(folder / "at once")
        assert list_steps(folder / "later") == list_steps(folder / "at once")
        assert files.items() < read_tree(folder / f"later/{step}").items()
    assert records.read_metrics(folder / "later/4") == {"eval/loss": 0.5, "a": 1}
    with pytest.raises(CheckpointError, match="metrics of step 9"):
        record_metrics(manager, 9, {"a": 1})


def test_corrupt_metrics_cost_no_valid_checkpoint(tmp_path, caplog):
    with checkpoint.open_checkpoints(tmp_path, keep_last=3) as manager:
        checkpoint.save(manager, 1, TARGET, {}, {"eval/loss": 0.5})
        checkpoint.save(manager, 2, TARGET, {}, {"eval/loss": 0.75})
        checkpoint.save(manager, 3, TARGET)
        record_metrics(manager, 3, {"eval/loss": 0.25})
    for name, loss in (("2/description/metadata", "0.75"), ("3/metrics.json", "0.25")):
        text = (tmp_path / name).read_text().replace(loss, "0.15")
        (tmp_path / name).write_text(text)
        assert json.loads(text)["metrics"] == {"eval/loss": 0.15}
    save_steps(tmp_path, 4, keep_last=1)
    assert list_steps(tmp_path) == [1, 3, 4] and "may be the best" in caplog.text


def test_restart_after_a_rollback_resumes_the_new_run(folder, caplog):
    with checkpoint.open_checkpoints(folder, keep_last=3) as manager:
        for step, loss in ((100, 1.0), (200, 0.5), (900, 9.0)):
            checkpoint.save(manager, step, make_state(-step), {}, {"eval/loss": loss})
        restore_value(manager, 100)
        files = read_tree(folder)
        # This loss is that of another state than the stored one.
        assert not checkpoint.save(manager, 200, TARGET, {}, {"eval/loss": 0.1})
        assert "step 200 and its metrics were not saved" in caplog.text
        with pytest.raises(UserError, match="state.w is <object"):
            checkpoint.save(manager, 200, {"w": object()}, force=True)
        assert read_tree(folder) == files
        assert checkpoint.save(manager, 200, make_state(200), force=True)
        for step in (300, 400):
            assert checkpoint.save(manager, step, make_state(step))
    assert list_steps(folder) == [100, 200, 300, 400]  # 100 is the best again
    state, step, _ = checkpoint.resume(folder, TARGET)
    assert (step, state["w"][0]) == (400, 400) and "does not read" not in caplog.text
    aside = checkpoint.open_checkpoints(folder / "rolled_back", read_only=True)
    assert [restore_value(aside, x) for x in (200, 900)] == [(200, -200), (900, -900)]


def test_forced_save_of_the_restored_step_is_a_rollback(tmp_path):
    save_steps(tmp_path, 1)
    for _ in range(2):
        save_steps(tmp_path, 2)
        with checkpoint.open_checkpoints(tmp_path) as manager:
            restore_value(manager, 1)
            assert not checkpoint.save(manager, 1, make_state(1), force=True)
        assert checkpoint.resume(tmp_path, TARGET).step == 1
    assert layout.list_names(tmp_path / "rolled_back") == ["2", "2-2"]
