"""Decides whether a token cache that an earlier release wrote can still be used.

A cache keeps its key wherever today's reader gives the same documents, so that an
upgrade tokenizes only the corpora that are now read differently.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from jaxlab.data import corpora
from jaxlab.data.chat.layouts import parse_columns
from jaxlab.data.documents import Document as Document
from jaxlab.data.documents import ReadOptions as ReadOptions
from jaxlab.data.documents import read_file as read_file
from jaxlab.data.readers import format_suffix
from jaxlab.data.splits import V2_KEYWORDS, split_from_name


def reading_key(
    corpus: str, validation: str | None = None, columns: Sequence[str] = ()
) -> dict[str, Any]:
    """Returns the entries of a token cache's key that depend on how files are read.

    If an earlier release read the same files into the same splits, the entries equal
    those in that release's key, so that its cached token files are still found. The
    arguments are those of `prepare`.
    """
    key: dict[str, Any] = {"reading": 2} if differs_from_v1_reader(corpus) else {}
    if corpus not in corpora.BUILTIN_CORPORA:
        splits = [file.split for file in corpora.list_files(corpus, validation)]
        if splits != _assign_as_v2(corpus, validation):
            key["reading"] = 3
    if columns:
        key["columns"] = [f"{k}={v}" for k, v in sorted(parse_columns(columns).items())]
    return key


def is_outdated(meta: Mapping[str, Any]) -> bool:
    """Returns whether a token cache may hold misread or incomplete conversations."""
    if "report" not in meta:  # releases up to 0.2.0 dropped conversations silently
        return "template" in meta
    has_responses = any("response" in note for note in meta["report"]["notes"])
    return has_responses and meta.get("reader", 0) < corpora.READER_VERSION


def differs_from_v1_reader(corpus: str) -> bool:
    """Returns whether the first version of the reader produced other documents.

    It read a table as one document, and trained on validation splits.
    """
    if corpus in corpora.BUILTIN_CORPORA:
        return False
    source = corpora.find_corpus(corpus)
    splits = {split_from_name(name, V2_KEYWORDS) for name in source.names}
    tables = any(format_suffix(file) in corpora.TABLE_SUFFIXES for file in source.files)
    return tables or bool(splits & {"eval", "test"})


def _assign_as_v2(corpus: str, validation: str | None) -> list[str | None]:
    """Returns the splits of `list_files` as release 0.2.0 assigned them."""
    splits = [
        split_from_name(x, V2_KEYWORDS) for x in corpora.find_corpus(corpus).names
    ]
    if "train" not in splits or not {"eval", "test"} & set(splits):
        splits = ["train"] * len(splits)
    if validation is not None:
        held_out = ["eval"] * len(corpora.find_corpus(validation).files)
        return [*("train" if x == "train" else "test" for x in splits), *held_out]
    rest = "train" if "eval" in splits else None
    return [split if split in ("eval", "test") else rest for split in splits]
