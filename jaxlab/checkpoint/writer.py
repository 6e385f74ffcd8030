"""Writes one checkpoint from all processes of a job, in a background thread of each.

1. Process 0 removes the leftovers of interrupted saves, and claims a staging folder.
2. Every process writes its shards to its own database, and reports the files.
3. Process 0 merges the databases, adds orbax's metadata and the manifest, and commits.
4. Process 0 removes the checkpoints that have expired.

The threads exchange these messages through JAX's coordination service, as a collective
would interleave with those of the training step. A failure in any process reaches all.

Python's private `threading._register_atexit` finishes a pending save at exit. Without
it, `save` returns only when the checkpoint is stored. If a save has failed and nobody
has waited for it, the exit code is 1.
"""

import atexit
import contextlib
import ctypes
import itertools
import json
import posixpath
from collections.abc import Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.checkpoint import chunks, layout, manifest
from jaxlab.checkpoint.retention import Remaining
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath, check_lock
from jaxlab.system import coordination, save_reports
from jaxlab.system.logs import get_logger
from jaxlab.system.private_names import find_private

logger = get_logger(__name__)
_MARKERS = layout.ORBAX_MARKER, layout.ORBAX_COMMIT
_serial = itertools.count()  # equal in all processes, which save in the same order
_unreported: dict[Future[Remaining], str] = {}
"""The saves whose outcome nobody has waited for, and their checkpoints' paths."""
Files = dict[str, Any]
"""The manifest's entries, by relative path."""
Receipt = tuple[Files, list[str]]
"""The files that a process has written, and its leaves that are not finite."""
Metadata = Future[dict[str, bytes]]
"""The finished result of a request's `make_metadata`, or its error."""


class SaveRequest(NamedTuple):
    """The contents of a checkpoint, and its effect on the others."""

    root: AnyPath
    name: str
    """Of the step's folder."""
    make_metadata: Callable[[], dict[str, bytes]]
    """Runs in the caller's thread; see `orbax_io.make_metadata`."""
    shards: dict[str, list[chunks.Block]]
    """The shards that this process writes, for each item."""
    existing: Collection[str]
    """The names of the complete checkpoints."""
    remove_expired: Callable[[], Remaining]
    """Runs in process 0 after the commit; its result is that of the save."""
    before_commit: Callable[[], object] | None


def start_save(request: SaveRequest) -> Future[Remaining]:
    """Starts writing; the future raises OSError if any process could not write."""
    metadata: Metadata = Future()
    try:
        metadata.set_result(request.make_metadata())
    except Exception as error:  # raised in the thread, so that all processes get it
        metadata.set_exception(error)
    pool = ThreadPoolExecutor(1, "checkpoint")
    key = f"jaxlab/checkpoint/{next(_serial)}-{request.name}"
    save_reports.report(started=1)
    future = pool.submit(_save, request, metadata, key)
    pool.shutdown(wait=False)
    _unreported[future] = str(request.root / request.name)
    if not _CAN_FINISH_AT_EXIT:
        future.exception()  # waits
    return future


def finish_save(future: Future[Remaining]) -> BaseException | None:
    """Waits for a save, and returns its error, which the caller must report."""
    error = future.exception()
    _unreported.pop(future, None)
    return error


def _finish_at_exit() -> None:
    for future, path in list(_unreported.items()):
        if (error := finish_save(future)) is not None:
            logger.error(f"checkpoint {path} was not written: {error}")
            _set_exit_code(1)


def _set_exit_code(code: int) -> None:
    """Replaces the exit code of a program that is already exiting.

    Python ignores `SystemExit` in an exit hook, and `os._exit` would skip the program's
    other hooks and lose its buffered files. The C library's hooks run after all that.
    """
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)


def _register_exit_hook() -> bool:
    """Runs `_finish_at_exit` at exit; returns whether a save can still run by then."""
    # A save needs thread pools, which Python closes before it calls the hooks of
    # `atexit`. This hook runs before that, as it is registered after the pools' own.
    register = find_private("threading:_register_atexit")
    with contextlib.suppress(RuntimeError):  # the interpreter is already exiting
        (register or atexit.register)(_finish_at_exit)
    return register is not None


_CAN_FINISH_AT_EXIT = _register_exit_hook()


def _save(request: SaveRequest, metadata: Metadata, key: str) -> Remaining:
    try:
        if process := jax.process_index():
            token = _unpack(_receive(f"{key}/started"))
            receipt = _attempt(lambda: _follow(request, metadata, token))
            coordination.publish(f"{key}/{process}", receipt)
            return _unpack(_receive(f"{key}/committed"))
        peers = _Peers(key)
        outcome = _attempt(lambda: _lead(request, metadata, peers))
        peers.announce(outcome)
        return _unpack(outcome)
    finally:
        for blocks in request.shards.values():
            blocks.clear()
        save_reports.report(ended=1)


def _receive(key: str, delete: bool = False) -> str:
    with save_reports.wait_for_peers():
        return coordination.receive(key, delete=delete)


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

    def run_together(self, token: str, write: Callable[[], Receipt]) -> list[Receipt]:
        """Lets all processes write, waits for all, and returns each one's receipt."""
        self.announce(_attempt(lambda: token))
        own = _attempt(write)
        rest = [_receive(f"{self._key}/{i}", delete=True) for i in self._others]
        return [tuple(_unpack(receipt)) for receipt in (own, *rest)]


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


def _write_shards(request: SaveRequest, token: str) -> Receipt:
    """Writes this process's database of each item."""
    folder = layout.staging_folder(request.root, request.name, token)
    upload = not layout.is_local(folder)
    files = {}
    nonfinite = []
    for item, blocks in request.shards.items():
        if not blocks:
            continue
        name = posixpath.join(item, f"ocdbt.process_{jax.process_index()}")
        chunks.write_blocks(blocks, folder / name, upload)
        nonfinite += [f"{item}/{x.leaf}" for x in blocks if not _is_finite(x.values)]
        blocks.clear()  # frees the host's copy of the state
        files |= manifest.describe_database(folder, name)
    return files, nonfinite


def _is_finite(values: np.ndarray) -> bool:
    if not jax.numpy.issubdtype(values.dtype, np.inexact):
        return True
    return bool(np.isfinite(values).all())


def _read_index(folder: AnyPath, process: int, files: Files) -> dict[str, bytes]:
    """Returns the files of a process's database that are not chunks."""
    names = [name for name in files if Path(name).parent.name != chunks.DATA]
    try:
        return {name: (folder / name).read_bytes() for name in names}
    except FileNotFoundError:
        raise OSError(
            f"process 0 cannot see the files of process {process}; "
            "use a shared file system or a bucket"
        ) from None


def _follow(request: SaveRequest, metadata: Metadata, token: str) -> Receipt:
    metadata.result()  # raises orbax's error
    return _write_shards(request, token)


def _stage(request: SaveRequest, metadata: Metadata, peers: _Peers, token: str) -> None:
    """Writes all files; in a bucket, orbax's completion markers follow the manifest."""
    folder = layout.staging_folder(request.root, request.name, token)
    contents = metadata.result()
    layout.claim(folder, token)
    receipts = peers.run_together(token, lambda: _write_shards(request, token))
    written = [files for files, _ in receipts]
    nonfinite = {leaf for _, leaves in receipts for leaf in leaves}
    indexes = layout.map_threads(lambda x: _read_index(folder, *x), enumerate(written))
    contents = contents | chunks.merge_indexes(indexes, request.shards)
    files = {name: entry for part in written for name, entry in part.items()}
    markers = {name for name in contents if name.endswith(_MARKERS)}

    def store(name: str) -> tuple[str, Any]:
        layout.write_file(folder, name, contents[name])
        return name, manifest.describe_file(contents[name])

    files.update(layout.map_threads(store, sorted(contents.keys() - markers)))
    files.pop(layout.ORBAX_METRICS, None)
    if request.before_commit is not None:
        request.before_commit()
    manifest.write_manifest(folder, files, len(nonfinite))
    layout.map_threads(store, markers)


def _lead(request: SaveRequest, metadata: Metadata, peers: _Peers) -> Remaining:
    root = request.root
    name = request.name
    check_lock(root)  # TensorStore's writes do not
    layout.remove_incomplete(root, request.existing)
    layout.vacate(root / name)
    token = layout.make_token()
    try:
        _stage(request, metadata, peers, token)
        layout.commit(root, name, token)
    except Exception:
        with contextlib.suppress(OSError, UserError):  # or else before the next save
            layout.discard(layout.staging_folder(root, name, token))
        raise
    save_reports.report(committed=1)
    return request.remove_expired()
