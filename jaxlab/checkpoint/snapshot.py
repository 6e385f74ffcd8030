"""Frequent, lightweight snapshots of the state, so that a fault loses only seconds.

Checkpoints are durable; snapshots only serve to resume after a fault. Each process
writes its part of the state in the background, without blocking on the disk:

    snapshots/<step>-<process>of<processes>.snapshot
    LOCAL/<run name>-<run id>/<step>-<process>of<processes>-<launch id>.snapshot

The sharding decides which process writes which shard. Replicated shards are written
once, so each of n processes writes about 1/n of the state. In a shared folder, a
snapshot is due every 2^k steps, with the largest k that fits into `seconds` at this
process's step time. Processes whose clocks disagree thus still write the same steps, or
every other one of them.

Host-local files are lost with their host, so there every shard is written in two
failure domains (see `replication`). That is a collective, so the processes agree on the
steps. File names include a launch id, as a returning host may have stale files.

Files are written atomically, and their headers list each shard's leaf, range and
SHA-256. A restore uses the latest step whose valid shards cover every leaf, on any mesh
and any number of processes.
"""

import contextlib
import functools
import json
import math
import os
import queue
import re
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, SupportsIndex

import jax
import numpy as np
from jax.experimental import multihost_utils

from jaxlab.checkpoint import arrays, layout, leaves, nnx_objects, replicas, replication
from jaxlab.checkpoint.manager import (
    check_step,
    check_target,
    summarize_error,
)
from jaxlab.checkpoint.shards import (
    Header,
    Range,
    SnapshotIndex,
    load_state,
    read_index,
    write_file,
)
from jaxlab.errors import UserError
from jaxlab.parallel.multihost import all_gather_text, broadcast_from_process_0
from jaxlab.storage import AnyPath, as_path, require_local, write_text
from jaxlab.system.logs import Sink

FILENAME_PATTERN = re.compile(r"(\d+)-(\d+)of(\d+)(?:-([0-9a-f]+))?\.snapshot")
_PARTIAL_FILES = (".*.snapshot.*", "*.part")
"""Patterns of the files that remain if a process dies while writing or receiving."""
STEP_TIME_WINDOW = 32
"""Number of recent steps over which the step time is averaged."""


class SnapshotKey(NamedTuple):
    """Identifies the files of one snapshot."""

    step: int
    processes: int
    start: str
    """Id of the launch that wrote them; "" in a shared folder."""


@dataclass
class Snapshots:
    """An open snapshot folder, as returned by `open_snapshots`; a context manager.

    Attributes:
        folder: the folder that this process writes to.
        seconds: maximum time between snapshots; 0 disables writing.
        log: called when a snapshot cannot be written.
        checkpoints: the run's checkpoint folder.
        start: launch id in the file names on host-local disks; "" in a shared folder.
        domain: failure domain of each process; see `replication.detect_domains`.
        clock: returns the time in seconds.
        times: completion times of recent steps.
        following: on host-local disks, the step of the next snapshot.
        work: the writer thread's queue.
        busy: set while a write is pending.
        thread: the writer thread; None before the first save.
        parts: the shards that this process writes; None before the first save.
        permuted: sends shards to peers; see `replication.make_peer_permute`.
        write_cpu_seconds: the CPU time of the last write.
        planned: the shapes and shardings for which `parts` was planned.
    """

    folder: AnyPath
    seconds: float
    log: Sink = print
    checkpoints: AnyPath = Path()
    start: str = ""
    domain: tuple[int, ...] = (0,)
    clock: Callable[[], float] = time.monotonic
    times: deque = field(default_factory=lambda: deque(maxlen=STEP_TIME_WINDOW + 1))
    following: int = 0
    work: queue.SimpleQueue = field(default_factory=queue.SimpleQueue)
    busy: threading.Event = field(default_factory=threading.Event)
    thread: threading.Thread | None = None
    parts: replication.WritePlan | None = None
    permuted: Callable[..., list[jax.Array]] | None = None
    write_cpu_seconds: float = 0.0
    planned: list[Any] = field(default_factory=list)

    def __enter__(self) -> "Snapshots":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def is_leader(self) -> bool:
        """Whether this process deletes old files in its folder."""
        return self.domain[jax.process_index()] == jax.process_index()

    def due(self, step: int) -> bool:
        """Returns whether to save after this step; call it exactly once per step."""
        if self.seconds <= 0:
            return False
        self.times.append(self.clock())
        if len(self.times) < 3:
            return False  # the first steps include compilation
        if self.start:
            return step >= self.following
        every = snapshot_interval(self._step_time(), self.seconds)
        return step % every == 0 and not self.busy.is_set()

    def _step_time(self) -> float:
        if len(self.times) < 2:
            return 0.0
        return (self.times[-1] - self.times[0]) / (len(self.times) - 1)

    def save(
        self,
        step: SupportsIndex,
        state: Any,
        description: dict[str, Any] | None = None,
        before_commit: Callable[[], object] | None = None,
    ) -> None:
        """Copies the state to the host and returns; a background thread writes it.

        The arguments are those of `checkpoint.save`. Blocks until the state is computed
        and this process's shards are on the host; the state may then be donated. With
        host-local disks every process must call this, and the snapshot is skipped while
        any of them still has a pending write.
        """
        step = check_step(step)
        if self.start and not self._sync_schedule(step):
            return
        flat = replicas.stack(leaves.flatten(state), description)
        on_host = self._copy_to_host(flat.leaves)
        types = leaves.describe_types(flat)
        header = Header(description or {}, types, (), leaves.list_weak(flat))
        name = f"{step}-{jax.process_index()}of{jax.process_count()}"
        if self.start:
            name += f"-{self.start}"
        if self.thread is None:
            self.thread = threading.Thread(target=self._write_loop, daemon=True)
            self.thread.start()
        self.busy.set()
        self.work.put(
            (self.folder / f"{name}.snapshot", header, on_host, before_commit)
        )

    def _copy_to_host(
        self, stored: list[leaves.Leaf]
    ) -> list[tuple[int, Range, np.ndarray]]:
        """Returns the leaf index, range and values of each shard that is written."""
        pieces = []
        on_device = {}
        for index, leaf in enumerate(stored):
            x = leaves.to_stored(leaf)
            if isinstance(x, jax.Array):
                arrays.check_global(leaf.name, x)
                on_device[index] = x
            elif self.is_leader:  # so each failure domain has the host's values
                x = np.frombuffer(x.encode(), np.uint8) if isinstance(x, str) else x
                pieces.append((index, tuple((0, n) for n in x.shape), x))
        shards = self._select_shards(list(on_device.values()))
        for _, _, data in shards:
            data.copy_to_host_async()
        indices = list(on_device)
        # On CPU this is a view, so a step that donates the array allocates a new one.
        pieces += [(indices[i], bounds, np.asarray(x)) for i, bounds, x in shards]
        return pieces

    def _select_shards(
        self, values: list[jax.Array]
    ) -> list[tuple[int, Range, jax.Array]]:
        """Returns this process's shards, and those that it receives from a peer."""
        placement = [(x.shape, x.sharding) for x in values]
        if self.parts is None or placement != self.planned:
            self._plan_writes(values)
            self.planned = placement
        assert self.parts is not None
        shards = [
            (leaf, bounds, values[leaf].addressable_shards[index].data)
            for leaf, bounds, index in self.parts.own
        ]
        if self.permuted is not None:
            sent = self.permuted(*(values[leaf] for leaf in self.parts.sent_leaves))
            received = dict(zip(self.parts.sent_leaves, sent, strict=True))
            shards += [
                (leaf, bounds, received[leaf].addressable_shards[index].data)
                for leaf, bounds, index in self.parts.received
            ]
        return shards

    def _sync_schedule(self, step: int) -> bool:
        """Agrees on the next snapshot step; returns whether all writers are idle."""
        status = json.dumps([self._step_time(), self.busy.is_set()])
        step_times, busy = zip(*map(json.loads, all_gather_text(status)), strict=True)
        self.following = step + snapshot_interval(max(step_times), self.seconds)
        return not any(busy)

    def _plan_writes(self, values: list[jax.Array]) -> None:
        self.parts = replication.plan_writes(values, jax.process_index(), self.domain)
        self.permuted = None
        if self.parts.sent_leaves:
            to_send = [values[leaf] for leaf in self.parts.sent_leaves]
            self.permuted = replication.make_peer_permute(to_send, self.domain)
        if count := self.parts.num_unreplicated:
            self.log(
                f"snapshots: {count} arrays have no peer replica, as one host has more "
                "than half of the devices; if it is lost, the run resumes from the "
                "last checkpoint"
            )

    def _write_loop(self) -> None:
        for path, header, host_shards, before_commit in iter(self.work.get, None):
            start = time.thread_time()
            try:
                if before_commit is not None and jax.process_index() == 0:
                    before_commit()
                write_file(path, header, host_shards)
                if self.is_leader:
                    self._prune()
            except (OSError, UserError) as error:
                reason = getattr(error, "strerror", error)
                self.log(
                    f"snapshot {path} was not written: {reason}; training continues, "
                    "but a fault would lose more work"
                )
            finally:
                self.write_cpu_seconds = time.thread_time() - start
                self.busy.clear()

    def _prune(self, keep: int = 2) -> None:
        """Deletes files older than the latest `keep` snapshots that are complete here.

        On host-local disks a snapshot starts only after all processes have written the
        previous one, so of two that are complete here, one is complete everywhere.
        """
        num_local = self.domain.count(self.domain[jax.process_index()])
        complete = sorted(
            key.step
            for key, names in _group_by_snapshot(_list_files(self.folder)).items()
            if key.start == self.start
            and len(names) == (num_local if self.start else key.processes)
        )
        if len(complete) > keep:
            _delete_steps(self.folder, lambda step: step < complete[-keep])

    def wait(self) -> None:
        """Blocks until the pending snapshot is written."""
        while self.busy.is_set():
            time.sleep(0.01)

    def close(self) -> None:
        """Finishes writing, and deletes snapshots up to the last checkpoint."""
        if self.thread is not None:
            self.work.put(None)
            self.thread.join()
            self.thread = None
        if self.seconds > 0 and self.is_leader:
            with contextlib.suppress(OSError, UserError):
                last = max(layout.list_committed(self.checkpoints), default=-1)
                _delete_steps(self.folder, lambda step: step <= last)


def snapshot_interval(step_time: float, seconds: float) -> int:
    """Returns the most steps of `step_time` seconds that fit into `seconds`, or 1.

    It is rounded down to a power of two, so that all processes' schedules nest.
    """
    return 2 ** max(math.floor(math.log2(max(seconds, 1e-9) / max(step_time, 1e-9))), 0)


def open_snapshots(
    folder: str | AnyPath, seconds: float, log: Sink = print, *, local: str = ""
) -> Snapshots:
    """Opens a run's snapshot folder.

    Args:
        folder: shared by all processes, and created if needed; it may be in a bucket.
            Its parent is the checkpoint folder; see `Snapshots.close`.
        seconds: maximum time between snapshots. With 0, none are written, but existing
            ones can be restored.
        log: receives warnings.
        local: if set, snapshots go to this folder on each host's own disk instead, and
            are replicated to a peer. `~` and environment variables are expanded.

    Raises:
        UserError: the folder cannot be created or written, or a variable is not set.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab import checkpoint
        >>> with checkpoint.open_snapshots("run/snapshots", seconds=5.0) as snapshots:
        ...     snapshots.save(3, {"w": jnp.ones(2)}, {})
        >>> checkpoint.latest_snapshot(snapshots)
        (3, 1, {})
    """
    folder = as_path(folder)
    if not local:
        if jax.process_index() == 0 and (seconds > 0 or folder.is_dir()):
            _prepare_folder(folder)
        one_domain = (0,) * jax.process_count()
        return Snapshots(folder, seconds, log, folder.parent, domain=one_domain)
    require_local(local, "checkpoint.snapshot_folder")
    launch_id, run_name = broadcast_from_process_0(
        lambda: [secrets.token_hex(4), _local_run_name(folder)]
    )
    local_folder = Path(local)
    failure = ""
    try:
        local_folder = Path(_expand_path(local)) / run_name
        _prepare_folder(local_folder)
        replication.write_marker(local_folder, launch_id)
    except UserError as error:
        failure = str(error)
    except OSError as error:
        failure = f"cannot write the snapshots in {local_folder}: {error.strerror}"
    failures = [text for text in all_gather_text(failure) if text]
    if failures:  # raise on every process, or the others would wait forever
        raise UserError(failures[0])
    domains = replication.detect_domains(local_folder, launch_id)
    return Snapshots(local_folder, seconds, log, folder.parent, launch_id, domains)


def _prepare_folder(folder: AnyPath) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for pattern in _PARTIAL_FILES:
            for leftover in folder.glob(pattern):
                leftover.unlink(missing_ok=True)
    except OSError as error:
        raise UserError(
            f"cannot write the snapshots in {folder}: {error.strerror}"
        ) from error


def _expand_path(path: str) -> str:
    expanded = os.path.expandvars(path)
    if "$" in expanded:
        raise UserError(
            f"checkpoint.snapshot_folder is {path!r}, and that variable is not set in "
            f"process {jax.process_index()}"
        )
    return str(require_local(expanded, "checkpoint.snapshot_folder"))


def _local_run_name(folder: AnyPath) -> str:
    """Returns the run's host-local folder name, unique even if its name is reused."""
    path = folder / "id"
    _prepare_folder(folder)
    try:
        run_id = path.read_text() if path.exists() else ""
        if not re.fullmatch(r"[0-9a-f]{8}", run_id):  # it becomes part of a path
            run_id = secrets.token_hex(4)
            write_text(path, run_id)
        return f"{folder.resolve().parent.parent.name}-{run_id}"
    except OSError as error:
        raise UserError(f"cannot use {path}: {error.strerror}") from error


def _list_files(folder: AnyPath) -> list[str]:
    return [path.name for path in folder.glob("*.snapshot")]


def _group_by_snapshot(names: Iterable[str]) -> dict[SnapshotKey, list[str]]:
    """Groups file names by snapshot, latest first."""
    groups: dict[SnapshotKey, list[str]] = {}
    for name in sorted(names):
        match = FILENAME_PATTERN.fullmatch(name)
        if match:
            key = SnapshotKey(int(match[1]), int(match[3]), match[4] or "")
            groups.setdefault(key, []).append(name)
    return dict(sorted(groups.items(), reverse=True))


def _delete_steps(folder: AnyPath, condition: Callable[[int], bool]) -> None:
    for key, names in _group_by_snapshot(_list_files(folder)).items():
        if condition(key.step):
            for name in names:
                (folder / name).unlink(missing_ok=True)


def _delete_everywhere(snapshots: Snapshots, condition: Callable[[int], bool]) -> None:
    """Deletes the matching steps in every folder, then waits for all processes."""
    if snapshots.is_leader:
        _delete_steps(snapshots.folder, condition)
    multihost_utils.sync_global_devices("snapshots are cleared")


def latest_snapshot(
    snapshots: Snapshots, after: int = -1, log: Sink = print
) -> tuple[int, int, dict[str, Any]] | None:
    """Returns the latest complete snapshot's step, process count and description.

    Returns None if there is none later than step `after`. The result is the same on all
    processes, and the files are copied to every host-local folder. Corrupt snapshots
    are reported to `log`.
    """
    latest = _find_latest(snapshots, after, log)
    return None if latest is None else (latest[0].step, latest[0].processes, latest[2])


def describe_latest(
    snapshots: Snapshots, after: int, log: Sink
) -> tuple[dict[str, Any], dict[str, str]]:
    """Returns the description and `leaf_types` of `latest_snapshot`, or two {}."""
    if (latest := _find_latest(snapshots, after, log)) is None:
        return {}, {}
    _, paths, description = latest
    return description, broadcast_from_process_0(lambda: read_index(paths).leaves)


def _find_latest(
    snapshots: Snapshots, after: int, log: Sink
) -> tuple[SnapshotKey, list[AnyPath], dict[str, Any]] | None:
    for key, names in _list_candidates(snapshots, after):
        finished = len(names) == key.processes
        if snapshots.start:
            assert isinstance(snapshots.folder, Path)
            replication.sync_files(snapshots.folder, names, snapshots.domain)
        paths = [snapshots.folder / name for name in names]
        read = functools.partial(_read_description, paths)
        problem, description = broadcast_from_process_0(read)
        if not problem:
            return key, paths, description
        if finished:
            log(f"snapshot {key.step} is corrupt: {problem}; using an older state")
            _delete_everywhere(snapshots, key.step.__eq__)
    return None


def _list_candidates(
    snapshots: Snapshots, after: int
) -> list[tuple[SnapshotKey, list[str]]]:
    """Lists possibly complete snapshots, latest first, identically on all processes."""
    local_names = _list_files(snapshots.folder)
    if snapshots.start:
        all_names = map(json.loads, all_gather_text(json.dumps(local_names)))
        groups = _group_by_snapshot(set().union(*all_names))
        return [(key, names) for key, names in groups.items() if key.step > after]
    complete = broadcast_from_process_0(
        lambda: [
            key
            for key, names in _group_by_snapshot(local_names).items()
            if key.step > after and len(names) == key.processes
        ]
    )
    keys = [SnapshotKey(*fields) for fields in complete]
    name = "{0.step}-{1}of{0.processes}.snapshot".format
    return [(key, [name(key, i) for i in range(key.processes)]) for key in keys]


def _read_description(paths: list[AnyPath]) -> tuple[str, dict[str, Any]]:
    """Returns ("", the snapshot's description), or (an error message, {})."""
    try:
        return "", read_index(paths).description
    except ValueError as error:
        return str(error), {}


def _read_leaves(index: SnapshotIndex, wanted: list[leaves.Leaf]) -> list[Any]:
    return load_state(index, [x.name for x in wanted], [x.value for x in wanted])


def restore_snapshot(
    snapshots: Snapshots,
    abstract_state: Any,
    *,
    description: dict[str, Any] | None = None,
    after: int = -1,
    log: Sink = print,
    partial: bool = False,
) -> tuple[Any, int] | None:
    """Restores the latest valid snapshot exactly, sharded like `abstract_state`.

    Corrupt snapshots are logged. All snapshots after the step that training resumes
    from are deleted, so that their files cannot be mixed with new ones.

    Args:
        snapshots: from `open_snapshots`.
        abstract_state: the target, as for `checkpoint.restore`.
        description: if given, its "model" must equal the snapshot's.
        after: step of the latest checkpoint; only later snapshots are considered.
        log: called for the restored snapshot and for each corrupt one.
        partial: `abstract_state` may omit leaves, which are then not read.

    Returns:
        The state and its step, or None.

    Raises:
        UserError: the snapshot's model, or its array names, shapes or dtypes, differ.
    """
    target = leaves.flatten(abstract_state)
    while latest := _find_latest(snapshots, after, log):
        (step, count, _), paths, _ = latest
        state = None
        problem = ""
        try:
            index = read_index(paths)
            path = snapshots.folder / f"{step}-*"
            read = functools.partial(_read_leaves, index)
            flat, stored, read = replicas.adapt(target, index.leaves, read, log)
            check_target(index.description, stored, description, flat, partial, path)
            state = leaves.load(flat, stored, index.weak, read)
        except ValueError as error:
            problem = str(error)
        except OSError as error:
            problem = summarize_error(error)
        problems = [text for text in all_gather_text(problem) if text]
        if not problems:
            log(f"snapshot {step} of {count} process(es) is newer than checkpoints")
            _delete_everywhere(snapshots, lambda other, step=step: other > step)
            return nnx_objects.merge(abstract_state, state, in_place=False), step
        log(f"snapshot {step} is corrupt: {problems[0]}; using an older state")
        _delete_everywhere(snapshots, lambda other, step=step: other >= step)
    _delete_everywhere(snapshots, lambda other: other > after)
    return None
