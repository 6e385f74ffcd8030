"""A manifest of each file's size and SHA-256, to detect corruption in a folder.

In version 1 every file is hashed. Version 2 has only the size of a large file, whose
chunks have their own checksums, so nobody reads it just to verify it.
"""

import contextlib
import hashlib
import json
from collections.abc import Mapping
from typing import Any

from jaxlab.checkpoint import layout
from jaxlab.checkpoint.layout import MANIFEST, CorruptionError
from jaxlab.errors import CheckpointError
from jaxlab.storage import AnyPath

VERSION = 2
HASHED_BYTES = 2**20
"""The size up to which a file of the arrays is hashed as a whole."""


def describe_file(data: bytes) -> dict[str, Any]:
    """Returns the manifest's entry for a file with these contents."""
    return {"size": len(data), "sha256": hashlib.sha256(data).hexdigest()}


def describe_database(folder: AnyPath, name: str) -> dict[str, dict[str, Any]]:
    """Returns the entries for the files of a database in a checkpoint."""

    def describe(path: AnyPath) -> dict[str, Any]:
        size = path.stat().st_size
        if size > HASHED_BYTES:
            return {"size": size}
        return describe_file(path.read_bytes())

    files = layout.list_files(folder / name)
    paths = {str(path.relative_to(folder)): path for path in files}
    return dict(zip(paths, layout.map_threads(describe, paths.values()), strict=True))


def write_manifest(
    folder: AnyPath, files: Mapping[str, Mapping[str, Any]], nonfinite: int = 0
) -> None:
    """Writes `manifest.json`, from a checkpoint's entries by relative path.

    `nonfinite` is the number of its arrays that have a NaN or an infinity.
    """
    hashed = {name: entry for name, entry in files.items() if "sha256" in entry}
    sizes = {name: entry["size"] for name, entry in files.items() if name not in hashed}
    manifest = {"version": VERSION, "files": hashed} | (
        {"sizes": sizes} if sizes else {}
    )
    if nonfinite:
        manifest["nonfinite"] = nonfinite
    text = json.dumps(manifest, indent=1)
    layout.write_file(folder, MANIFEST, text.encode())


def count_nonfinite(folder: AnyPath) -> int:
    """Returns `nonfinite` of `write_manifest`; 0 if a manifest does not record it."""
    with contextlib.suppress(ValueError, KeyError, TypeError):
        with layout.detect_missing(folder, MANIFEST):
            return int(json.loads((folder / MANIFEST).read_bytes())["nonfinite"])
    return 0


def read_digest(folder: AnyPath, *names: str) -> str | None:
    """Returns the SHA-256 that a folder's manifest records for one of its files.

    `names` are relative paths, and the first one that the manifest lists is used. The
    result is None if the manifest lists none of them, is missing or cannot be parsed.
    """
    with contextlib.suppress(ValueError, KeyError, TypeError):
        with layout.detect_missing(folder, MANIFEST):
            files = json.loads((folder / MANIFEST).read_bytes())["files"]
        return next((files[x]["sha256"] for x in names if x in files), None)
    return None


def verify_files(folder: AnyPath, process: int = 0, processes: int = 1) -> None:
    """Verifies one process's share of the listed files; raises `CorruptionError`."""
    try:
        with layout.detect_missing(folder, MANIFEST):
            manifest = json.loads((folder / MANIFEST).read_bytes())
        entries = [(f["size"], x, f["sha256"]) for x, f in manifest["files"].items()]
        sizes = manifest.get("sizes", {})
        entries += [(size, name, "") for name, size in sizes.items()]
        entries.sort(reverse=True)  # by size, so that the shares are even
        is_newer = manifest.get("version", 1) > VERSION
    except ValueError, KeyError, TypeError, AttributeError:
        raise CorruptionError(f"{MANIFEST} is unreadable") from None
    if is_newer:
        raise CheckpointError(
            f"checkpoint {folder} has format {manifest['version']}, and this jaxlab "
            f"reads formats up to {VERSION}; upgrade jaxlab"
        )

    def verify(entry: tuple[int, str, str]) -> None:
        size, name, digest = entry
        sha = hashlib.sha256()
        with layout.detect_missing(folder, name):
            if (actual := (folder / name).stat().st_size) != size:
                raise CorruptionError(f"{name} has {actual} bytes instead of {size}")
            if not digest:
                return
            with (folder / name).open("rb") as file:
                while data := file.read(2**23):
                    sha.update(data)
        if sha.hexdigest() != digest:
            raise CorruptionError(f"{name} has a checksum mismatch (sha256)")

    layout.map_threads(verify, entries[process::processes])
