"""Lists, commits and removes the checkpoints in a folder or a bucket.

A folder can be renamed atomically, so there a checkpoint is written and removed under a
temporary name. A bucket cannot rename: there it is written in place, and counts only
once its manifest exists, which is written after the data and deleted before it.

A claim proves that an incomplete folder is jaxlab's. It is a file with a random token,
written before a save or a removal and deleted after it. Whoever removes a pending save
takes its claim away, so that save fails instead of committing what is left of it.

The listings here raise their errors. `Path.glob` would return nothing instead, and an
outage would look like an empty folder.

In a bucket, a save replaces an unfinished `state/` or `description/` at its own step.
Two saves of the same step that overlap there can lose that step.
"""

import contextlib
import errno
import os
import re
import secrets
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeGuard

from jaxlab import storage
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)
MANIFEST = "manifest.json"
STATE = "state"
TREE_METADATA = "_METADATA"
"""Marks a folder, such as `STATE`, in which orbax has stored a pytree."""
STRINGS = "_strings.json"
DESCRIPTION = "description/metadata"
CONTINUATION = "jaxlab.json"
"""The description in another program's layout, where a folder would be an item."""
METRICS = "metrics.json"
ORBAX_METRICS = "metrics/metrics"
"""The copy that orbax's manager reads. It may be replaced, so no manifest lists it."""
ORBAX_MARKER = "_CHECKPOINT_METADATA"
"""Written after the manifest, and also marks an old checkpoint that has none."""
ORBAX_COMMIT = "commit_success.txt"
CLAIM = "jaxlab-unfinished"
QUARANTINE = "damaged"
ROLLED_BACK = "rolled_back"
THREADS = 8
# orbax ignores a folder with its own suffix, and the rest identifies jaxlab's.
STAGING = ".orbax-checkpoint-tmp-jaxlab-"
_LOST_WRITE = errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.ESTALE


class CorruptionError(ValueError):
    """A checkpoint's file is missing, or differs from what was written."""


@contextlib.contextmanager
def detect_missing(folder: AnyPath, name: str) -> Iterator[None]:
    """Raises `CorruptionError` if a file is not found, and a listing confirms that."""
    try:
        yield
    except FileNotFoundError, NotADirectoryError:
        if is_listed(folder / name):
            raise
        raise CorruptionError(f"{name} is missing") from None


@contextlib.contextmanager
def report_unreachable(folder: AnyPath) -> Iterator[None]:
    """Turns an OSError into a UserError, which process 0 can broadcast."""
    try:
        yield
    except OSError as error:
        file = f" ({error.filename})" if error.filename else ""
        raise UserError(
            f"cannot access the checkpoints in {folder}: {error.strerror or error}"
            f"{file}; start again once that is possible"
        ) from error


def map_threads(function: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
    """Maps a function over items in threads; an error cancels those not yet begun."""
    items = list(items)
    if len(items) < 2:
        return list(map(function, items))
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(function, items))


def list_names(folder: AnyPath) -> list[str]:
    """Returns the names in a folder, sorted; none if it does not exist."""
    try:
        return sorted(path.name for path in folder.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []


def is_listed(path: AnyPath) -> bool:
    """Returns whether a path is in the listing of its folder."""
    return path.name in list_names(path.parent)


def list_files(folder: AnyPath) -> list[Any]:
    """Returns the files at any depth of a folder that exists."""
    if not isinstance(folder, Path):
        return [path for path in folder.rglob("*") if path.is_file()]
    return [Path(parent, x) for parent, _, names in _walk(folder) for x in names]


def _walk(folder: Path) -> Iterator[tuple[str, list[str], list[str]]]:
    def fail(error: OSError) -> None:
        raise error

    return os.walk(folder, onerror=fail)


def list_committed(root: AnyPath) -> list[int]:
    """Returns the steps of the complete checkpoints, ascending; raises UserError."""
    with report_unreachable(root):
        names = list_names(root)
        steps = sorted(int(x) for x in names if re.fullmatch("0|[1-9][0-9]*", x))
        flags = map_threads(is_committed, [root / str(step) for step in steps])
    return [step for step, ok in zip(steps, flags, strict=True) if ok]


def may_have_snapshots(root: AnyPath) -> bool:
    """Returns whether a checkpoint folder has snapshots, or the id of local ones."""
    with report_unreachable(root):
        return bool(list_names(root / "snapshots"))


def is_committed(folder: AnyPath) -> bool:
    """Returns whether a step's folder is complete; see `records.inspect_folder`."""
    if not isinstance(folder, Path):
        return any((folder / x).is_file() for x in (MANIFEST, ORBAX_MARKER))
    try:
        return stat.S_ISDIR(folder.stat().st_mode)
    except FileNotFoundError:  # it may be a link to a disk that is not mounted
        return is_listed(folder)


def make_token() -> str:
    """Returns a random name for one save or removal."""
    return secrets.token_hex(4)


def staging_folder(root: AnyPath, name: str, token: str) -> AnyPath:
    """Returns the folder that a checkpoint is written to."""
    return root / (f"{name}{STAGING}{token}" if isinstance(root, Path) else name)


def is_local(folder: AnyPath) -> TypeGuard[Path]:
    """Returns whether TensorStore opens a folder itself, as orbax could."""
    # orbax's path library takes these three mount points for URL schemes.
    return isinstance(folder, Path) and not re.match("/(gs|s3|az)/", str(folder))


def vacate(folder: AnyPath) -> None:
    """Makes sure that a save overwrites nothing; raises FileExistsError if it would.

    In a bucket, it deletes the files of a save that an earlier release left unfinished.
    """
    if isinstance(folder, Path):
        names = list_names(folder)
    else:
        names = {x.relative_to(folder).parts[0] for x in list_files(folder)}
        # Up to 0.6 a save had no claim. Without any marker, nothing can restore this.
        if names and names <= {STATE, "description"}:
            return discard(folder)
    if names:
        raise FileExistsError(
            f"{folder} exists, as another job or program has written this step; "
            "move it away"
        )


def claim(folder: AnyPath, token: str) -> None:
    """Marks a staging folder as that of one save or removal."""
    if isinstance(folder, Path):  # its name has the token
        folder.mkdir(parents=True)
        (folder / CLAIM).touch()
    else:
        storage.write_text(folder / CLAIM, token)


def commit(root: AnyPath, name: str, token: str) -> None:
    """Publishes a staged checkpoint that has its manifest, durably."""
    staged = staging_folder(root, name, token)
    try:
        if not isinstance(staged, Path) and (staged / CLAIM).read_text() != token:
            raise FileNotFoundError
        (staged / CLAIM).unlink()
    except FileNotFoundError:
        raise OSError("another job saves to this folder; stop one of them") from None
    if isinstance(staged, Path):
        for folder, _, _ in _walk(staged):
            sync_folder(Path(folder))
        staged.rename(staged.with_name(name))
        sync_folder(root)


def sync_folder(folder: AnyPath) -> None:
    """Makes the names in a local folder survive a power failure."""
    if not isinstance(folder, Path):
        return
    try:
        handle = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)
    except OSError as error:
        if error.errno in _LOST_WRITE:  # some network file systems just cannot do this
            raise


def remove_incomplete(root: AnyPath, committed: Collection[str] = ()) -> None:
    """Removes what interrupted saves and removals left; `committed` go unchecked.

    Only the folder's writer may call this, as a pending save looks the same.
    """
    if isinstance(root, Path):
        leftovers = [root / name for name in list_names(root) if STAGING in name]
    else:
        steps = [name for name in list_names(root) if name[-1].isdigit()]
        leftovers = [root / name for name in steps if name not in committed]
    map_threads(_remove_leftover, leftovers)


def _remove_leftover(folder: AnyPath) -> None:
    try:
        if isinstance(folder, Path):
            discard(folder)
        elif (folder / CLAIM).is_file():
            # A save checks its claim after its manifest, so one of the two gives way.
            claim(folder, make_token())
            if is_committed(folder):
                (folder / CLAIM).unlink()
            else:
                discard(folder)
    except OSError as error:  # it only takes up space
        logger.warning(f"{folder} was not removed: {error}")


def discard(folder: AnyPath) -> None:
    """Removes a step's folder, so that an interruption leaves no partial one listed."""
    storage.check_lock(folder)
    token = make_token()
    if isinstance(folder, Path):
        trash = folder.with_name(f"{folder.name.partition('.')[0]}{STAGING}{token}")
        with contextlib.suppress(FileNotFoundError):
            folder.rename(trash)
        if trash.is_symlink():  # its target may belong to another run
            return trash.unlink()
        return storage.remove_tree(trash)
    claim(folder, token)
    for name in (ORBAX_MARKER, MANIFEST):
        (folder / name).unlink()
    storage.remove_tree(folder, last=CLAIM)


def move_aside(source: AnyPath, subfolder: str) -> str:
    """Moves a checkpoint into a folder beside it, and returns its name there."""
    root = source.parent
    storage.check_lock(root)
    taken = list_names(root / subfolder)
    name = source.name
    count = 1
    while name in taken:
        count += 1
        name = f"{source.name}-{count}"
    if isinstance(source, Path):
        (root / subfolder).mkdir(exist_ok=True)
        source.rename(source.parent / subfolder / name)
        return name
    target = root / subfolder / name
    if source.is_file():  # Flax's msgpack
        storage.copy_file(source, target)
        source.unlink()
        return name

    def copy(file: Any) -> None:
        storage.copy_file(file, target / str(file.relative_to(source)))

    map_threads(copy, list_files(source))
    discard(source)
    return name


def write_file(folder: AnyPath, name: str, data: bytes) -> None:
    """Writes a file of a checkpoint durably, creating its folders."""
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    storage.write_bytes(folder / name, data)
