"""Keeps token files that are split by JSON line apart from those split by record.

Up to jaxlab 0.7, all JSON records of one line went to the same split. Stored runs need
that split; later runs must not get it. The two agree if each record has its own line,
so the token files of those releases stay in use for such corpora.
"""

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from jaxlab.data import readers
from jaxlab.data.documents import CorpusFile
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath

# Each start with a release's token files checks this much, instead of the whole corpus.
_CHECKED_FILES = 16
_CHECKED_RECORDS = 100


def make_split_key(
    meta: Mapping[str, Any],
    corpus_files: Sequence[CorpusFile],
    encoding: str | None,
    by_line: bool,
) -> dict[str, str]:
    """Returns an entry for the cache key, if the usual folder has the wrong split.

    Args:
        meta: the meta.json of the usual folder; empty if there is none yet.
        corpus_files: the result of `corpora.list_files`.
        encoding: as in `prepare`.
        by_line: whether the split of jaxlab 0.7 is requested.
    """
    is_from_release = bool(meta) and "split_by" not in meta
    if by_line == is_from_release:
        return {}
    files = [
        file.path
        for file in corpus_files
        if file.split is None
        and readers.format_suffix(file.path) in readers.JSON_SUFFIXES
    ]
    if by_line:
        return {"split_by": "line"} if files else {}
    if any(_has_shared_lines(file, encoding) for file in files[:_CHECKED_FILES]):
        return {"split_by": "record"}
    return {}


def _has_shared_lines(file: AnyPath, encoding: str | None) -> bool:
    """Returns whether two of a JSON file's first records start on the same line."""
    lines = []
    # A folder may have JSON files for other purposes, which the job has skipped.
    with contextlib.suppress(UserError), readers.wrap_read_errors(file):
        _, records = readers.open_records(file, ("text",), encoding)
        lines = [x.number for x in itertools.islice(records, _CHECKED_RECORDS)]
    return len(set(lines)) < len(lines)
