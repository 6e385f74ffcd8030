"""Assigns documents to train, eval and test splits, by file name or by hash."""

import hashlib
import os
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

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


class Split(NamedTuple):
    """A plan for splitting a corpus, and the corpus's size.

    A document is held out if its `name_hash` is below `cutoff`. A single document has
    no cutoff and is split by position instead.
    """

    fraction: float
    cutoff: int | None
    documents: int
    characters: int
    named: dict[str, int] = {}
    """Document counts per split if file names define the splits, else empty."""
    conversations: int = 0
    """The number of documents that are conversations."""

    @property
    def by_position(self) -> bool:
        """Whether the end of the only document is held out."""
        return self.cutoff is None and "eval" not in self.named

    def assign(self, name: str) -> str:
        """Returns a document's split: "train", "eval" or "test" (which is unused)."""
        split = split_from_name(name) or "train" if self.named else "train"
        if split != "train" or self.cutoff is None or "eval" in self.named:
            return split
        return "eval" if name_hash(name) < self.cutoff else "train"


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
    """Returns each file's split by its name; None where documents are split by hash.

    Files that all have the same split were chosen by the user, and are trained on.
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
    """Returns whether a keyword names a split although no file is named `train`.

    It does not in `requirements-dev.txt`, `how-to-test.txt` or `src/dev.json`.
    """
    path = Path(name)
    suffix = format_suffix(path)
    if suffix in RECORD_SUFFIXES:
        return is_dataset or suffix not in (".json", ".csv", ".tsv")
    stem = re.sub(r"[-_ \d]", "", path.parts[0].partition(".")[0].lower())
    return is_dataset and stem in SPLIT_KEYWORDS[split].split()


def plan_split(documents: Iterable[tuple[str, str]], fraction: float) -> Split:
    """Plans to hold out about `fraction` of the documents.

    If some files are named as a training split, those named as a validation split are
    held out instead, and a test split is ignored.

    The cutoff is `fraction * 2**64`, clamped so that the document with the lowest hash
    is held out and the one with the highest is not.
    """
    chats = 0
    count = 0
    characters = 0
    lowest = 2**64
    highest = 0
    named: Counter[str] = Counter()
    for name, text in documents:
        count += 1
        characters += len(text)
        chats += hasattr(text, "answers")
        split = split_from_name(name)
        named[split or ""] += 1
        if split in (None, "train"):
            lowest = min(lowest, name_hash(name))
            highest = max(highest, name_hash(name))
    cutoff = min(max(round(fraction * 2**64), lowest + 1), highest)
    splits = {split: named[split] for split in SPLIT_KEYWORDS if named[split]}
    if len(splits) < 2 or "train" not in splits:
        splits = {}
    single = lowest == highest
    return Split(fraction, None if single else cutoff, count, characters, splits, chats)
