"""Hashes the inputs that git does not store, so that other data mean other runs.

A run gets its own copy of small inputs, whose contents are hashed. It shares the others
with the user, and the sizes and times of their files stand in for large contents.
"""

import functools
import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from jaxlab.research.patching import untracked

Hashes = dict[str, dict[str, str]]
"""The hash of each "copied" and of each "shared" input, by its path."""
_CLUTTER = "__pycache__", ".git", ".locks", ".DS_Store", ".ipynb_checkpoints"
_ENVIRONMENTS = "node_modules", ".egg-info"


def hash_inputs(root: Path, copied: Iterable[str], others: Iterable[Path]) -> Hashes:
    """Hashes the inputs that runs get from the project `root`, and `others`."""
    hashes: Hashes = {"copied": {}, "shared": {}}
    for name in sorted(copied):
        path = root / name
        if untracked.is_virtualenv(path) or name.endswith(_ENVIRONMENTS):
            continue
        kind = "copied" if untracked.can_copy(path) else "shared"
        hashes[kind][name] = hash_path(path)
    for path in sorted(set(others)):
        if path.exists():
            name = path.relative_to(root) if path.is_relative_to(root) else path
            hashes["shared"][str(name)] = hash_path(path)
    return hashes


def hash_path(path: Path) -> str:
    """Hashes a file, or the names and files in a folder."""
    is_small = untracked.can_copy(path)
    sha = hashlib.sha256()
    for file in _iter_files(path):
        status = file.stat()
        version = hash_file(file) if is_small else (status.st_size, status.st_mtime_ns)
        sha.update(os.fsencode(f"{file.relative_to(path)}\0{version}\0"))
    return sha.hexdigest()[:16]


def _iter_files(path: Path) -> Iterator[Path]:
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


def hash_file(path: Path) -> str:
    """Returns a file's SHA-256; it is read again only after a change."""
    status = path.stat()
    return _hash_version(path, status.st_size, status.st_ctime_ns)


@functools.lru_cache(4 * untracked.MAX_COPY_FILES)
def _hash_version(path: Path, size: int, ctime_ns: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def list_changes(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Returns the inputs that were changed, added or removed."""
    return sorted(name for name in {*old, *new} if old.get(name) != new.get(name))
