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
CRC-32. A restore uses the latest step whose valid shards cover every leaf, on any mesh
and any number of processes. It deletes a snapshot only if that is corrupt or was never
finished; a failed read is an error.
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

from jaxlab.checkpoint import (
    arrays,
    layout,
    leaves,
    matching,
    nnx_objects,
    records,
    replication,
    shared_variables,
)
from jaxlab.checkpoint.layout import CorruptionError
from jaxlab.checkpoint.manager import check_step, run_on_all_processes
from jaxlab.checkpoint.shards import (
    Header,
    Range,
    read_index,
    read_leaves,
    write_file,
)
from jaxlab.errors import UserError
from jaxlab.parallel.multihost import all_gather_text, broadcast_from_process_0
from jaxlab.storage import AnyPath, as_path, require_local, write_text
from jaxlab.system.logs import Sink

FILENAME_PATTERN = re.compile(r"(\d+)-(\d+)of(\d+)(?:-([0-9a-f]+))?\.snapshot")
_PARTIAL_FILE = re.compile(
    rf"\.{FILENAME_PATTERN.pattern}\.\w+|(\d+-\d+of[-0-9a-f]+|of-another-island)\.part"
)
"""A file that remains if a process dies while writing or receiving."""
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
        writing: the step of the snapshot that the writer thread began last.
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
    # A wait in SimpleQueue has no frame, so a supervisor would take it for a write.
    work: queue.Queue = field(default_factory=queue.Queue)
    busy: threading.Event = field(default_factory=threading.Event)
    thread: threading.Thread | None = None
    parts: replication.WritePlan | None = None
    permuted: Callable[..., list[jax.Array]] | None = None
    write_cpu_seconds: float = 0.0
    planned: list[Any] = field(default_factory=list)
    writing: int = -1

    def __enter__(self) -> Snapshots:
        return self

    def __exit__(self, _: object, error: object, *__: object) -> None:
        if isinstance(error, Exception):  # the last checkpoint may be what has failed
            self._stop_writer()
        else:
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
        flat = leaves.flatten(state)
        aliases = shared_variables.list_aliases(state, flat)
        copies = [x._replace(name=alias) for alias, x in aliases.items()]
        flat = flat._replace(leaves=flat.leaves + copies)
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
        path = self.folder / f"{name}.snapshot"
        self.work.put((step, path, header, on_host, before_commit))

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
        for step, path, header, host_shards, before_commit in iter(self.work.get, None):
            self.writing = step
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
                host_shards.clear()  # frees the host's copy of the state
                self.write_cpu_seconds = time.thread_time() - start
                self.busy.clear()

    def _prune(self, keep: int = 2) -> None:
        """Deletes the files that precede the latest `keep` complete snapshots.

        A snapshot counts as complete if this folder has the file of every process that
        writes to the folder. On host-local disks, the other hosts may still be writing
        the latest such snapshot. But a snapshot starts only after all processes have
        written the previous one, so keeping two ensures that one is complete on every
        host.

        After a rollback, snapshots of later steps are neither counted nor deleted.
        """
        num_local = self.domain.count(self.domain[jax.process_index()])
        complete = sorted(
            key.step
            for key, names in _list_snapshots(self.folder).items()
            if key.start == self.start
            and key.step <= self.writing
            and len(names) == (num_local if self.start else key.processes)
        )
        if len(complete) > keep:
            _delete_before(self.folder, complete[-keep])

    def wait(self) -> None:
        """Blocks until the pending snapshot is written."""
        while self.busy.is_set():
            time.sleep(0.01)

    def close(self) -> None:
        """Finishes writing, and deletes snapshots up to the last checkpoint."""
        self._stop_writer()
        self.delete_superseded()

    def delete_superseded(self) -> None:
        """Deletes the snapshots up to the last checkpoint."""
        if self.seconds > 0 and self.is_leader:
            with contextlib.suppress(OSError, UserError):  # they only take up space
                if _list_snapshots(self.folder):
                    _delete_before(self.folder, _find_last_step(self.checkpoints) + 1)

    def _stop_writer(self) -> None:
        if self.thread is not None:
            self.work.put(None)
            self.thread.join()
            self.thread = None


def _find_last_step(root: AnyPath) -> int:
    """Returns the step of the last checkpoint that jaxlab wrote, or -1."""
    for step in reversed(layout.list_committed(root)):
        if records.inspect_folder(root / str(step)).origin == records.Origin.JAXLAB:
            return step
    return -1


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
        if jax.process_index() == 0 and seconds > 0:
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
        _delete_files(
            folder, filter(_PARTIAL_FILE.fullmatch, layout.list_names(folder))
        )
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
        run_id = path.read_text() if layout.is_listed(path) else ""
        if not re.fullmatch(r"[0-9a-f]{8}", run_id):  # it becomes part of a path
            run_id = secrets.token_hex(4)
            write_text(path, run_id)
        return f"{folder.resolve().parent.parent.name}-{run_id}"
    except OSError as error:
        raise UserError(f"cannot use {path}: {error.strerror}") from error


def _list_snapshots(folder: AnyPath) -> dict[SnapshotKey, list[str]]:
    return _group_by_snapshot(layout.list_names(folder))


def _group_by_snapshot(names: Iterable[str]) -> dict[SnapshotKey, list[str]]:
    """Groups file names by snapshot, latest first."""
    groups: dict[SnapshotKey, list[str]] = {}
    for name in sorted(names):
        match = FILENAME_PATTERN.fullmatch(name)
        if match:
            key = SnapshotKey(int(match[1]), int(match[3]), match[4] or "")
            groups.setdefault(key, []).append(name)
    return dict(sorted(groups.items(), reverse=True))


def _delete_files(folder: AnyPath, names: Iterable[str]) -> None:
    for name in names:
        (folder / name).unlink(missing_ok=True)


def _delete_before(folder: AnyPath, step: int) -> None:
    for key, names in _list_snapshots(folder).items():
        if key.step < step:
            _delete_files(folder, names)


def _delete_everywhere(snapshots: Snapshots, names: list[str]) -> None:
    """Deletes these files in every folder, then waits for all processes."""

    def delete() -> None:
        with layout.report_unreachable(snapshots.folder):
            _delete_files(snapshots.folder, names if snapshots.is_leader else [])

    run_on_all_processes(delete, f"a snapshot in {snapshots.folder}")


def latest_snapshot(
    snapshots: Snapshots, after: int = -1, log: Sink = print
) -> tuple[int, int, dict[str, Any]] | None:
    """Returns the latest complete snapshot's step, process count and description.

    Returns None if there is none later than step `after`. The result is the same on all
    processes, and the files are copied to every host-local folder. Corrupt snapshots
    are reported to `log`, and a failed read raises `UserError`.
    """
    if (latest := _find_latest(snapshots, after, log)) is None:
        return None
    key, (description, _) = latest
    return key.step, key.processes, description


def describe_latest(
    snapshots: Snapshots, after: int, log: Sink
) -> tuple[dict[str, Any], dict[str, str]]:
    """Returns the description and `leaf_types` of `latest_snapshot`, or two {}."""
    latest = _find_latest(snapshots, after, log)
    return ({}, {}) if latest is None else latest[1]


def _find_latest(
    snapshots: Snapshots, after: int, log: Sink
) -> tuple[SnapshotKey, tuple[dict[str, Any], dict[str, str]]] | None:
    def describe(_: SnapshotKey, paths: list[AnyPath]) -> Any:
        return read_index(paths)[:2] if jax.process_index() == 0 else None

    latest = _read_latest(snapshots, _list_candidates(snapshots, after), describe, log)
    if latest is None:
        return None
    return latest[0], tuple(broadcast_from_process_0(lambda: latest[1]))


def _list_candidates(snapshots: Snapshots, after: int) -> dict[SnapshotKey, list[str]]:
    """Lists the snapshots after a step, latest first, identically on all processes."""

    def list_own() -> list[str]:
        with layout.report_unreachable(snapshots.folder):
            return layout.list_names(snapshots.folder) if snapshots.is_leader else []

    own = run_on_all_processes(list_own, f"a snapshot in {snapshots.folder}")
    names = set().union(*map(json.loads, all_gather_text(json.dumps(own))))
    return {k: v for k, v in _group_by_snapshot(names).items() if k.step > after}


def _read_latest(
    snapshots: Snapshots,
    candidates: dict[SnapshotKey, list[str]],
    read: Callable[[SnapshotKey, list[AnyPath]], Any],
    log: Sink,
) -> tuple[SnapshotKey, Any] | None:
    """Returns the first snapshot that `read` finds valid everywhere, and its result."""
    for key, names in candidates.items():
        is_finished = len(names) == key.processes
        if snapshots.start:  # the replicas may make up for a missing file
            assert isinstance(snapshots.folder, Path)
            replication.sync_files(snapshots.folder, names, snapshots.domain)
        elif not is_finished:
            continue
        work = functools.partial(read, key, [snapshots.folder / x for x in names])
        subject = f"snapshot {snapshots.folder / f'{key.step}-*'}"
        try:
            return key, run_on_all_processes(work, subject)
        except CorruptionError as error:
            if is_finished:
                log(f"snapshot {key.step} is corrupt: {error}; using an older state")
                _delete_everywhere(snapshots, names)
    return None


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

    Corrupt snapshots are logged and deleted. Unless writing is disabled, so are later
    unfinished ones, as their files could be mixed with new ones.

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
        UserError: the snapshot's model, or its array names, shapes or dtypes, differ;
            or a read failed.
    """
    target = matching.make_target(abstract_state)

    def load(key: SnapshotKey, paths: list[AnyPath]) -> Any:
        index = read_index(paths)
        read = functools.partial(read_leaves, index)
        flat, stored, read = matching.adapt(target, index.leaves, {}, read, log)
        path = snapshots.folder / f"{key.step}-*"
        matching.check_target(
            index.description, stored, description, flat, partial, path
        )
        return leaves.load(flat, stored, index.weak, read)

    candidates = _list_candidates(snapshots, after)
    latest = _read_latest(snapshots, candidates, load, log)
    # Only listed files are deleted, as a running job may have written others since.
    step = after if latest is None else latest[0].step
    failed = [x for key, names in candidates.items() if key.step > step for x in names]
    _delete_everywhere(snapshots, failed if snapshots.seconds > 0 else [])
    if latest is None:
        return None
    key, state = latest
    log(f"snapshot {step} of {key.processes} process(es) is newer than checkpoints")
    return nnx_objects.merge(abstract_state, state, in_place=False), step
