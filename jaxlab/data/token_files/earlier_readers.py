"""Decides whether a token cache that an earlier release wrote can still be used.

A cache keeps its key wherever today's reader gives the same documents, so that an
upgrade tokenizes only the corpora that are now read differently.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from jaxlab.data import corpora
from jaxlab.data.chat.layouts import parse_columns
from jaxlab.data.documents import CorpusFile
from jaxlab.data.manifest import Manifest
from jaxlab.data.readers import JSON_SUFFIXES, format_suffix
from jaxlab.data.splits import V2_KEYWORDS, split_from_name
from jaxlab.system import releases

EARLIER_READER = 6
"""The reader of the runs that began with 0.10 or earlier, which keep their tokens."""


def choose_reader(release: str) -> int:
    """Returns the version of the reader for a run that began with this release."""
    if releases.is_before(release, "0.11"):
        return EARLIER_READER
    return corpora.READER_VERSION


def reading_key(
    manifest: Manifest,
    validation: Manifest | None,
    splits: Sequence[str | None],
    columns: Sequence[str],
) -> dict[str, Any]:
    """Returns the entries of a token cache's key that depend on how files are read.

    If an earlier release read the same files into the same splits, the entries equal
    those in that release's key, so that its cached token files are still found.
    `splits` are those of `corpora.list_files`, and `columns` is as in `prepare`.
    """
    key: dict[str, Any] = {"reading": 2} if differs_from_v1_reader(manifest) else {}
    if manifest.kind != "built-in" and splits != _assign_as_v2(manifest, validation):
        key["reading"] = 3
    if columns:
        key["columns"] = [f"{k}={v}" for k, v in sorted(parse_columns(columns).items())]
    return key


def split_key(
    meta: Mapping[str, Any], files: Sequence[CorpusFile], split_by: str
) -> dict[str, str]:
    """Returns an entry for the cache key, if the usual folder may have another split.

    Up to jaxlab 0.7, JSON was split by "line", and then by "record". `meta` is the
    meta.json of the usual folder, or empty if there is none yet.
    """
    usual = "line" if meta and "split_by" not in meta else "record"
    suffixes = {format_suffix(file.path) for file in files if file.split is None}
    if split_by == usual or suffixes.isdisjoint(JSON_SUFFIXES):
        return {}
    return {"split_by": split_by}


def is_outdated(meta: Mapping[str, Any], reader: int) -> bool:
    """Returns whether `reader` may give other conversations than a token cache has."""
    if "report" not in meta:  # releases up to 0.2.0 dropped conversations silently
        return "template" in meta
    has_responses = any("response" in note for note in meta["report"]["notes"])
    return has_responses and meta.get("reader") != reader


def differs_from_v1_reader(manifest: Manifest) -> bool:
    """Returns whether the first version of the reader produced other documents.

    It read a table as one document, and trained on validation splits.
    """
    if manifest.kind == "built-in":
        return False
    entries = manifest.used
    splits = {split_from_name(entry.name, V2_KEYWORDS) for entry in entries}
    tables = any(format_suffix(x.path) in corpora.TABLE_SUFFIXES for x in entries)
    return tables or bool(splits & {"eval", "test"})


def _assign_as_v2(manifest: Manifest, validation: Manifest | None) -> list[str | None]:
    """Returns the splits of `list_files` as release 0.2.0 assigned them."""
    splits = [split_from_name(entry.name, V2_KEYWORDS) for entry in manifest.used]
    if "train" not in splits or not {"eval", "test"} & set(splits):
        splits = ["train"] * len(splits)
    if validation is not None:
        held_out = ["eval"] * len(validation.used)
        return [*("train" if x == "train" else "test" for x in splits), *held_out]
    rest = "train" if "eval" in splits else None
    return [split if split in ("eval", "test") else rest for split in splits]
