"""Writes one checkpoint from all processes of a job, in a background thread of each.

1. Process 0 removes the leftovers of interrupted saves.
2. Every process writes its shards to its own database, and reports the files.
3. In process 0, orbax merges the databases. The manifest is added, and it is committed.
4. Process 0 removes the checkpoints that have expired.

The threads exchange these messages through JAX's coordination service, as a collective
would interleave with those of the training step. A failure in any process reaches all.
"""

import contextlib
import itertools
import json
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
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
_unreported: dict[Future[None], str] = {}
"""The saves whose outcome nobody has waited for, and their checkpoints' paths."""
Files = dict[str, Any]
"""The manifest's entries, by relative path."""


class SaveRequest(NamedTuple):
    """The contents of a checkpoint, and its effect on the others."""

    root: AnyPath
    step: int
    record: bytes
    """The description file."""
    outline: Any
    """From `orbax_io.outline_state`."""
    shards: list[chunks.Block]
    """The shards that this process writes."""
    existing: Sequence[int]
    expired: Sequence[int]
    before_commit: Callable[[], object] | None


def start_save(request: SaveRequest) -> Future[None]:
    """Starts writing; the future raises OSError if any process could not write."""
    orbax = orbax_io.OrbaxSave()
    orbax.start(request.outline, json.loads(request.record))
    pool = ThreadPoolExecutor(1, "checkpoint")
    key = f"jaxlab/checkpoint/{next(_serial)}-{request.step}"
    future = pool.submit(_save, request, orbax, key)
    pool.shutdown(wait=False)
    _unreported[future] = str(request.root / str(request.step))
    return future


def finish_save(future: Future[None]) -> BaseException | None:
    """Waits for a save, and returns its error, which the caller must report."""
    error = future.exception()
    _unreported.pop(future, None)
    return error


def _finish_at_exit() -> None:
    for future, path in list(_unreported.items()):
        if (error := finish_save(future)) is not None:
            logger.error(f"checkpoint {path} was not written: {error}")


# A save needs thread pools, which Python closes before it calls the hooks of `atexit`.
# This hook runs before that, as it is registered after the pools' own.
with contextlib.suppress(RuntimeError):  # the interpreter is already exiting
    threading._register_atexit(_finish_at_exit)  # pyright: ignore[reportAttributeAccessIssue]


def _save(request: SaveRequest, orbax: orbax_io.OrbaxSave, key: str) -> None:
    try:
        if process := jax.process_index():
            _unpack(coordination.receive(f"{key}/started"))
            receipt = _attempt(lambda: _follow(request, orbax))
            coordination.publish(f"{key}/{process}", receipt)
            _unpack(coordination.receive(f"{key}/committed"))
        else:
            peers = _Peers(key)
            outcome = _attempt(lambda: _lead(request, orbax, peers))
            peers.announce(outcome)
            _unpack(outcome)
    finally:
        request.shards.clear()
        orbax.close()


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


def _write_shards(request: SaveRequest) -> Files:
    """Writes this process's database, and returns its files."""
    folder = layout.staging_folder(request.root, request.step)
    name = f"{layout.STATE}/ocdbt.process_{jax.process_index()}"
    upload = not layout.is_local(folder)
    chunks.write_blocks(request.shards, folder / name, upload)
    request.shards.clear()  # frees the host's copy of the state
    return manifest.describe_database(folder, name)


def _fetch_index(folder: AnyPath, local: Path, process: int, files: Files) -> None:
    """Copies the index of a process's database to `local`, for orbax to merge."""
    try:
        for name in (x for x in files if Path(x).parent.name != chunks.DATA):
            copy_file(folder / name, local / name)
    except FileNotFoundError:
        raise OSError(
            f"process 0 cannot see the files of process {process}; "
            "use a shared file system or a bucket"
        ) from None


def _follow(request: SaveRequest, orbax: orbax_io.OrbaxSave) -> Files:
    orbax.finish()
    return _write_shards(request)


def _stage(request: SaveRequest, orbax: orbax_io.OrbaxSave, peers: _Peers) -> None:
    """Writes all files; in a bucket, orbax's completion markers follow the manifest."""
    folder = layout.staging_folder(request.root, request.step)
    local = orbax.folder
    orbax.check()
    written = peers.run_together(lambda: _write_shards(request))
    layout.map_threads(lambda x: _fetch_index(folder, local, *x), enumerate(written))
    with chunks.translate_errors():
        orbax.finish()
    files = {name: entry for part in written for name, entry in part.items()}
    names = {str(x.relative_to(local)) for x in local.rglob("*") if x.is_file()}
    markers = {name for name in names if name.endswith(_MARKERS)}

    def store(name: str) -> tuple[str, Any]:
        data = (local / name).read_bytes()
        layout.write_file(folder, name, data)
        return name, manifest.describe_file(data)

    files.update(layout.map_threads(store, sorted(names - markers - set(files))))
    if request.before_commit is not None:
        request.before_commit()
    manifest.write_manifest(folder, (), files)
    layout.map_threads(store, markers)


def _lead(request: SaveRequest, orbax: orbax_io.OrbaxSave, peers: _Peers) -> None:
    root = request.root
    step = request.step
    check_lock(root)  # TensorStore's writes do not
    layout.remove_incomplete(root, request.existing)
    if layout.is_committed(root / str(step)):
        raise FileExistsError("another job has written this step")
    try:
        _stage(request, orbax, peers)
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
