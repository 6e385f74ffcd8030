"""Copies files for a run, so that it changes neither the user's nor another run's.

A run gets its own copy of the smallest files, up to `MAX_BYTES` and `MAX_FILES`. The
others are links to one *protected copy* in the cache, which all runs and studies share.
Its files are read-only, and since that does not stop root, the worker also fails a run
after which it has another version.
"""

import fcntl
import os
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

from jaxlab.research.patching import file_versions
from jaxlab.research.storage.journal import hash_json
from jaxlab.research.types import ToolError
from jaxlab.system import files, logs

logger = logs.get_logger(__name__)
MAX_BYTES = 2**28
MAX_FILES = 5_000
Shared = dict[str, str]
"""The version of each file or folder that a run shares with others, by its path."""


def copy_input(source: Path, target: Path) -> Shared:
    """Copies the user's file or folder to `target`, where existing files stay."""
    small, large = _plan_copy(source, target)
    for file in small:
        shutil.copy2(file, target / file.relative_to(source))
    return link_all(large, source, target, _protect)


def link_all(
    paths: list[Path], source: Path, target: Path, share: Callable[[Path], Path]
) -> Shared:
    """Links `share(path)` into `target`, for each of the `paths` in `source`."""
    shared = {}
    for path in paths:
        copy = share(path)
        (target / path.relative_to(source)).symlink_to(copy)
        shared[str(copy)] = file_versions.hash_times(copy)
    return shared


def split_by_size(paths: list[Path]) -> tuple[list[Path], list[Path]]:
    """Returns the smallest files, which have `MAX_BYTES` at most, and the others."""
    ordered = sorted(paths, key=os.path.getsize)
    total = 0
    for count, path in enumerate(ordered):
        total += path.stat().st_size
        if total > MAX_BYTES:
            return ordered[:count], ordered[count:]
    return ordered, []


def _plan_copy(source: Path, target: Path) -> tuple[list[Path], list[Path]]:
    """Creates the folders of a copy; returns the paths to copy, and those to link."""
    queue = [source]
    regular = []
    crowded = []
    for path in queue:  # it grows, so the folders near the top are the run's own
        copy = target / path.relative_to(source)
        if os.path.lexists(copy) and not (copy.is_dir() and not copy.is_symlink()):
            continue
        real = path.resolve()
        if path != source and path.is_symlink() and real.is_relative_to(source):
            copy.symlink_to(os.path.relpath(real, path.parent))
        elif path.is_file():
            regular.append(path)
        elif path.is_dir():
            children = sorted(path.iterdir())
            is_crowded = children and len(queue) + len(children) > MAX_FILES
            if is_crowded and not copy.exists():
                crowded.append(path)
            else:
                copy.mkdir(exist_ok=True)
                queue += children
    small, large = split_by_size(regular)
    return small, large + crowded


def _protect(path: Path) -> Path:
    """Returns a path's protected copy, or the path itself if no run can change it."""
    sources = list(file_versions.iter_files(path))
    folders = {file.parent for file in sources if file != path}
    if not any(os.access(x, os.W_OK) for x in (path, *sources, *folders)):
        return path
    home = os.environ.get("JAXLAB_CACHE") or "~/.cache/jaxlab"
    cache = files.require_local(home, "JAXLAB_CACHE") / "inputs"
    copy = cache / hash_json([ascii(path.resolve())])[:16] / path.name
    (copy if path.is_dir() else copy.parent).mkdir(parents=True, exist_ok=True)
    with open(f"{copy.parent}.lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # A copy keeps the times, so this also notices one that is damaged or partial.
        if file_versions.hash_times(copy) != file_versions.hash_times(path):
            logger.info(f"copying {path} to {cache} once, so that no run can change it")
            _replace_copy(path, sources, copy)
    return copy


def _replace_copy(path: Path, sources: list[Path], copy: Path) -> None:
    """Copies the files `sources` of a path, and makes the copies read-only."""
    if copy.is_dir():
        shutil.rmtree(copy)
    copy.unlink(missing_ok=True)
    size = sum(map(os.path.getsize, sources))
    if size > shutil.disk_usage(copy.parent).free:
        raise ToolError(
            f"{copy.parent} has no room for a copy of {path} ({size / 1e9:.1f} GB); "
            "set JAXLAB_CACHE to a larger disk, or make the data read-only"
        )
    for file in sources:
        target = copy / file.relative_to(path)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(file, target)
        target.chmod(stat.S_IMODE(file.stat().st_mode) & ~0o222)
