"""Local files: their paths, atomic writes, and the lock on a run folder."""

import contextlib
import errno
import fcntl
import functools
import os
import re
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError, UserError

FLOCK_BUSY = errno.EWOULDBLOCK, errno.EACCES
"""The errors of `flock` that mean that another process holds the lock."""
_ABSENT = errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG
# `pathlib` collapses "s3://" to "s3:/", so well-known schemes count with one slash.
_URL = re.compile(
    r"\s*([a-z][a-z0-9+.-]+://|(s3a?|gc?s|r2|az|abfss?|hdfs|hf|https?|file):/)",
    re.IGNORECASE,
)


class FlockUnsupportedError(UserError):
    """The file system has no `flock`; `jaxlab.storage` then uses a lease."""


def is_url(path: object) -> bool:
    """Returns whether a path is a URL, of any scheme."""
    return _URL.match(str(path)) is not None


def normalize_path(path: str | os.PathLike) -> Path:
    """Expands `~`, and removes each `..` but those that begin a relative path.

    The result names the file that the operating system would open: `link/..` is the
    parent of the link's target. Other links stay, and a relative path stays relative,
    so that messages and the keys of caches keep the user's spelling.
    """
    text = os.fspath(path)
    expanded = os.path.expanduser(text)
    # Releases up to 0.5 wrote such a run into a folder named "~", where it resumes.
    if expanded != text and os.path.exists(text) and not os.path.exists(expanded):
        expanded = text
    result = Path(expanded)
    if ".." in result.parts:
        result = functools.reduce(_join_part, result.parts, Path())
    # A name that still begins with "~" must not be expanded by a second call.
    return result.absolute() if str(result).startswith("~") else result


def _join_part(folder: Path, part: str) -> Path:
    if part != "..":
        return folder / part
    if os.path.islink(folder):
        return Path(os.path.realpath(folder)).parent
    return Path(os.path.normpath(folder / part))


def absolute_path(path: str | os.PathLike) -> Path:
    """Returns `normalize_path` of a path, from the root and so without any `..`."""
    return normalize_path(normalize_path(path).absolute())


def require_local(path: object, what: str) -> Path:
    """Returns a normalized local path; raises ConfigError for a URL.

    Args:
        path: the value that the user gave.
        what: the setting, such as "--out of an RL run".
    """
    if is_url(path):
        url = re.sub(":/+([^/]*@)?", "://", str(path), count=1)
        raise ConfigError(
            f"{what} must be a local path, not the URL {url}; use a disk or a mounted "
            "file system"
        )
    return normalize_path(str(path))


def exists(path: Path) -> bool:
    """Returns whether a path exists; raises UserError if that cannot be read.

    `Path.exists` returns False after any error, such as a denied permission or a
    network file system's timeout. That is no reason to delete or to start afresh.
    """
    return _read_mode(path) != 0


def is_file(path: Path) -> bool:
    """Returns whether a path is a regular file; raises like `exists`."""
    return stat.S_ISREG(_read_mode(path))


def _read_mode(path: Path) -> int:
    try:
        return path.stat().st_mode
    except OSError as error:
        raise_unless_absent(error, path)
        return 0


def raise_unless_absent(error: OSError, path: Path) -> None:
    """Raises UserError unless the failure of a look-up proves that a path is absent."""
    if error.errno not in _ABSENT:
        raise UserError(f"cannot read {path}: {error.strerror}") from error


def check_writable(folder: Path) -> None:
    """Raises UserError if something other than a writable folder has this path."""
    is_usable = folder.is_dir() and os.access(folder, os.W_OK | os.X_OK)
    if os.path.lexists(folder) and not is_usable:
        raise UserError(
            f"{folder} is not a writable folder, so the run could not save; move it "
            "away, or choose another --out"
        )


def write_text(path: str | Path, text: str) -> None:
    """Writes a text file atomically, by renaming a temporary file."""
    write_bytes(path, text.encode())


def write_bytes(
    path: str | Path, data: bytes, sync: bool = True, mode: int = 0o644
) -> None:
    """Writes a file atomically; without `sync`, a power failure may lose it."""
    write_chunks(path, [data], sync, mode)


def write_chunks(
    path: str | Path, chunks: Iterable[Any], sync: bool = True, mode: int | None = 0o644
) -> None:
    """Writes a file atomically from a series of buffers.

    With `mode=None`, the umask decides the file's permissions, as with `open`.
    """
    path = Path(path)
    temporary = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    # A file that is to be private must not be readable while it is written.
    initial_mode = 0o666 if mode is None else 0o600
    handle = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, initial_mode)
    try:
        with os.fdopen(handle, "wb") as file:
            file.writelines(chunks)
            file.flush()
            if sync:
                os.fsync(file.fileno())
        if mode is not None:
            os.chmod(temporary, mode)
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
        raise


def raise_if_no_flock(error: OSError, folder: Path) -> None:
    """Raises FlockUnsupportedError unless `flock` failed because the lock is held."""
    if error.errno not in FLOCK_BUSY:
        raise FlockUnsupportedError(
            f"cannot lock {folder}: its file system does not support flock "
            f"({error.strerror}); mount it with flock, or choose another folder"
        ) from None


@contextlib.contextmanager
def locked_folder(folder: str | Path) -> Iterator[Path]:
    """Creates a run folder and locks it, so that only one process writes to it.

    Raises:
        UserError: the folder is not writable, or another process holds the lock.
        FlockUnsupportedError: the file system has no `flock`.
    """
    folder = require_local(folder, "this command's run folder")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        lock = open(folder / "lock", "a+")  # noqa: SIM115 (closed below)
    except OSError as error:
        reason = error.strerror
        raise UserError(
            f"cannot write the run folder {folder}: {reason}; choose another with --out"
        ) from error
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise_if_no_flock(error, folder)
            lock.seek(0)
            raise UserError(
                f"another process ({lock.read().strip() or 'unknown'}) "
                f"trains in {folder}; wait for it or choose another folder"
            ) from None
        lock.seek(0)
        lock.truncate()
        lock.write(f"pid {os.getpid()}")
        lock.flush()
        yield folder
