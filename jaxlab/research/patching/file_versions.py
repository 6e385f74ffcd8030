"""Tells whether a file or a folder of data has changed.

The worker imports this module, so it may import only the standard library.
"""

import hashlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

_CLUTTER = "__pycache__", ".git", ".locks", ".DS_Store", ".ipynb_checkpoints"


def hash_times(path: Path) -> str:
    """Hashes the names, sizes and modification times of a path's files."""

    def read_version(file: Path) -> tuple[int, int]:
        status = file.stat()
        return status.st_size, status.st_mtime_ns

    return hash_versions(path, read_version)


def hash_versions(path: Path, read_version: Callable[[Path], object]) -> str:
    """Hashes the names and the versions of a path's files."""
    sha = hashlib.sha256()
    for file in iter_files(path):
        sha.update(os.fsencode(f"{file.relative_to(path)}\0{read_version(file)}\0"))
    return sha.hexdigest()[:16]


def iter_files(path: Path) -> Iterator[Path]:
    """Yields a file, or a folder's files without caches and locks; follows links."""
    if path.is_file():
        yield path
    visited = set()
    for folder, folders, names in os.walk(path, followlinks=True):
        if (real := os.path.realpath(folder)) in visited:  # a link to an ancestor
            folders.clear()
            continue
        visited.add(real)
        folders[:] = sorted(name for name in folders if name not in _CLUTTER)
        for name in sorted(names):
            file = Path(folder, name)
            if name not in _CLUTTER and file.suffix != ".lock" and file.is_file():
                yield file
