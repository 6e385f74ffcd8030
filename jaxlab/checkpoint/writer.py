"""Writes one checkpoint from all processes of a job, in a background thread of each.

1. Process 0 removes the leftovers of interrupted saves, and orbax creates the folder.
2. Every process writes its shards to its own database, and reports the files.
3. In process 0, orbax merges the databases. The manifest is added, and it is committed.
4. Process 0 removes the checkpoints that have expired.

The threads exchange these messages through JAX's coordination service, as a collective
would interleave with those of the training step. A failure in any process reaches all.
"""

import contextlib
import itertools
import json
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxlab.checkpoint import chunks, layout, manifest, orbax_io
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath, check_lock, copy_file
from jaxlab.system import coordination
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)
_MARKERS = layout.ORBAX_MARKER, "commit_success.txt"
_serial = itertools.count()  # equal in all processes, which save in the same order
Files = dict[str, Any]
"""The manifest's entries, by relative path."""


class SaveRequest(NamedTuple):
    """The contents of a checkpoint, and its effect on the others."""

    root: AnyPath
    step: int
    record: bytes
    """The description file."""
    names: Any
    """The state, with each leaf replaced by its name."""
    shards: list[chunks.Block]
    """The shards that this process writes."""
    existing: Sequence[int]
    expired: Sequence[int]
    before_commit: Callable[[], object] | None


def start_save(request: SaveRequest) -> Future[None]:
    """Starts writing; the future raises OSError if any process could not write."""
    pool = ThreadPoolExecutor(1, "checkpoint")
    key = f"jaxlab/checkpoint/{next(_serial)}-{request.step}"
    future = pool.submit(_save, request, key)
    pool.shutdown(wait=False)
    return future


def _save(request: SaveRequest, key: str) -> None:
    try:
        if process := jax.process_index():
            _unpack(coordination.receive(f"{key}/started"))
            coordination.publish(f"{key}/{process}", _attempt(lambda: _follow(request)))
            _unpack(coordination.receive(f"{key}/committed"))
        else:
            peers = _Peers(key)
            outcome = _attempt(lambda: _lead(request, peers))
            peers.announce(outcome)
            _unpack(outcome)
    finally:
        request.shards.clear()


class _Peers:
    """The other processes of one save, as process 0 sees them."""

    def __init__(self, key: str) -> None:
        self._key = key
        self._others = range(1, jax.process_count())
        self._stages = iter(("started", "committed"))

    def announce(self, outcome: str) -> None:
        """Sends the outcome of the current stage; the others stop after a failure."""
        if self._others:
            coordination.publish(f"{self._key}/{next(self._stages)}", outcome)

    def run_together(self, write: Callable[[], Files]) -> list[Files]:
        """Lets all processes write, waits for all, and returns the files of each."""
        self.announce(_attempt(lambda: None))
        own = _attempt(write)
        rest = [
            coordination.receive(f"{self._key}/{i}", delete=True) for i in self._others
        ]
        return [_unpack(receipt) for receipt in (own, *rest)]


def _attempt(work: Callable[[], Any]) -> str:
    """Returns a function's result or failure as a message."""
    try:
        return json.dumps({"value": work()})
    except (OSError, UserError) as error:
        reason = getattr(error, "strerror", None) or str(error)
    except Exception as error:  # the other processes must not wait for this one
        logger.exception("writing a checkpoint failed")
        reason = repr(error)
    return json.dumps({"error": reason})


def _unpack(message: str) -> Any:
    outcome = json.loads(message)
    if "error" in outcome:
        raise OSError(outcome["error"])
    return outcome["value"]


def _run_orbax(request: SaveRequest, local: Path, peers: _Peers | None) -> Files:
    """Saves with orbax in `local`, and returns the files of the databases."""
    folder = layout.staging_folder(request.root, request.step)
    files = {}
    name = f"{layout.STATE}/ocdbt.process_{jax.process_index()}"

    def write(specs: dict[str, Any], context: Any) -> None:
        def write_own() -> Files:
            upload_to = None if local == folder else folder / name
            chunks.write_blocks(specs, request.shards, context, upload_to)
            request.shards.clear()  # frees the host's copy of the state
            return manifest.describe_database(folder, name)

        if peers is None:
            files.update(write_own())
            return
        written = peers.run_together(write_own)
        layout.map_threads(
            lambda x: _fetch_index(folder, local, *x), enumerate(written)
        )
        files.update(entry for part in written for entry in part.items())

    with chunks.translate_errors(), ThreadPoolExecutor(1, "checkpoint") as pool:
        record = json.loads(request.record)
        start = partial(pool.submit, write)
        orbax_io.save(local, request.names, request.shards, record, start)
    return files


def _fetch_index(folder: AnyPath, local: Path, process: int, files: Files) -> None:
    """Makes sure that orbax finds the index of a process's database in `local`."""
    try:
        for name in (x for x in files if Path(x).parent.name != chunks.DATA):
            if local == folder:
                (folder / name).stat()
            else:
                copy_file(folder / name, local / name)
    except FileNotFoundError:
        raise OSError(
            f"process 0 cannot see the files of process {process}; "
            "use a shared file system or a bucket"
        ) from None


def _follow(request: SaveRequest) -> Files:
    folder = layout.staging_folder(request.root, request.step)
    with layout.local_workspace(folder) as local:
        return _run_orbax(request, local, None)


def _stage(request: SaveRequest, peers: _Peers) -> None:
    """Writes all files; in a bucket, orbax's completion markers follow the manifest."""
    folder = layout.staging_folder(request.root, request.step)
    with layout.local_workspace(folder) as local:
        files = _run_orbax(request, local, peers)
        names = {str(x.relative_to(local)) for x in local.rglob("*") if x.is_file()}
        markers = {name for name in names if name.endswith(_MARKERS)}

        def store(name: str) -> tuple[str, Any]:
            data = (local / name).read_bytes()
            layout.write_file(folder, name, data)  # also in place: orbax does not sync
            return name, manifest.describe_file(data)

        files.update(layout.map_threads(store, sorted(names - markers - set(files))))
        if request.before_commit is not None:
            request.before_commit()
        manifest.write_manifest(folder, (), files)
        layout.map_threads(store, markers)


def _lead(request: SaveRequest, peers: _Peers) -> None:
    root = request.root
    step = request.step
    check_lock(root)  # orbax's writes do not
    layout.remove_incomplete(root, request.existing)
    if layout.is_committed(root / str(step)):
        raise FileExistsError("another job has written this step")
    try:
        _stage(request, peers)
        layout.commit(root, step)
    except Exception:
        with contextlib.suppress(OSError, UserError):  # or else before the next save
            layout.discard(root, step)
        raise
    for old in request.expired:
        try:
            layout.remove(root, old)
        except (OSError, UserError) as error:
            logger.warning(f"checkpoint {root / str(old)} was not removed: {error}")
