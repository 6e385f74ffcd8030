"""Hashes the inputs that git does not store, so that other data mean other runs.

A run gets its own copy of small inputs, whose contents are hashed. It shares the others
with other runs, and the sizes and times of their files stand in for their contents.
"""

import functools
import hashlib
from collections.abc import Iterable, Mapping
from pathlib import Path

from jaxlab.research.patching import copies, file_versions, untracked

Hashes = dict[str, dict[str, str]]
"""The hash of each "copied" and of each "shared" input, by its path."""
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
    if not untracked.can_copy(path):
        return file_versions.hash_times(path)
    return file_versions.hash_versions(path, hash_file)


def hash_file(path: Path) -> str:
    """Returns a file's SHA-256; it is read again only after a change."""
    status = path.stat()
    return _hash_version(path, status.st_size, status.st_ctime_ns)


@functools.lru_cache(4 * copies.MAX_FILES)
def _hash_version(path: Path, size: int, ctime_ns: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def list_changes(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Returns the inputs that were changed, added or removed."""
    return sorted(name for name in {*old, *new} if old.get(name) != new.get(name))
