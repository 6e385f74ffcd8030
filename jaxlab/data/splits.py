"""Assigns documents to train, eval and test splits, by file name or by hash."""

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from jaxlab.data.readers import RECORD_SUFFIXES, format_suffix

SPLIT_KEYWORDS = {
    "train": "train training trainset",
    "eval": "validation valid val dev eval evaluation heldout holdout validationset"
    " validset valset devset evalset",
    "test": "test testing testset",
}
"""For each split, the words in a file or folder name that select it."""
V2_KEYWORDS = {
    "train": "train training",
    "eval": "validation valid val dev",
    "test": "test testing",
}
"""The keywords of release 0.2.0, on which the names of its token caches depend."""
_DATA_SUFFIXES = (*RECORD_SUFFIXES, ".txt", ".text", ".raw", ".tokens")


def name_hash(name: str) -> int:
    """Returns the first 8 bytes of a name's SHA-256 as a big-endian integer."""
    return int.from_bytes(hashlib.sha256(os.fsencode(name)).digest()[:8], "big")


def split_from_name(
    name: str, keywords: Mapping[str, str] = SPLIT_KEYWORDS
) -> str | None:
    """Returns the split that a name such as `data/train-00000.parquet:7` implies.

    Applies only to record files and plain text: in source code, `test` is not a split.
    """
    path = Path(re.sub(r":\d+$", "", name))
    if format_suffix(path) not in _DATA_SUFFIXES:
        return None
    for part in reversed(path.parts):
        words = re.split(r"[^a-z]+", re.sub(r"(h[eo]ld)[-_ ]", r"\1", part.lower()))
        for split, names in keywords.items():
            if set(words) & set(names.split()):
                return split
    return None


def assign_files(names: Sequence[str]) -> list[str | None]:
    """Returns the split of each of a corpus's files, according to the files' names.

    None means that the file's documents are assigned to splits one by one, by hash. If
    all files have the same split, as when the user has selected only `test.jsonl`, the
    user means to train on them, and every result is None.
    """
    splits = [split_from_name(name) for name in names]
    if "train" not in splits:
        is_dataset = all(
            format_suffix(Path(name)) in _DATA_SUFFIXES or "readme" in name.lower()
            for name in names
        )
        splits = [
            split if split and _is_surely_split(name, split, is_dataset) else None
            for name, split in zip(names, splits, strict=True)
        ]
    if len(set(splits)) == 1:
        return [None] * len(names)
    rest = "train" if "eval" in splits else None
    return [split if split in ("eval", "test") else rest for split in splits]


def _is_surely_split(name: str, split: str, is_dataset: bool) -> bool:
    """Returns whether a keyword such as "dev" in a file's name really names a split.

    This is asked only if the corpus has no file that is named `train`. The keyword is
    no split in `requirements-dev.txt`, `how-to-test.txt` or `src/dev.json`.

    Args:
        name: the file's path within the corpus.
        split: the split that the keyword suggests.
        is_dataset: whether the corpus consists only of data files and READMEs.
    """
    path = Path(name)
    suffix = format_suffix(path)
    if suffix in RECORD_SUFFIXES:
        return is_dataset or suffix not in (".json", ".csv", ".tsv")
    stem = re.sub(r"[-_ \d]", "", path.parts[0].partition(".")[0].lower())
    return is_dataset and stem in SPLIT_KEYWORDS[split].split()
