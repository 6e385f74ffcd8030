"""Assigns documents to train, eval and test splits, by file name or by hash."""

import hashlib
import heapq
import json
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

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
SAMPLE_ROWS = 1024
"""The conversations from which the share of each prompt is estimated."""
_encode_json = json.JSONEncoder(default=str).encode  # `dumps` would make one each time


def hash_text(text: str | bytes) -> int:
    """Returns the first 8 bytes of a text's SHA-256 as a big-endian integer."""
    if isinstance(text, str):
        text = text.encode(errors="surrogateescape")  # as in a file's name
    return int.from_bytes(hashlib.sha256(text).digest()[:8], "big")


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


class RowHash(NamedTuple):
    """The hashes that decide a document's split; they are equal for plain text."""

    prompt: int
    row: int


class SplitRule(NamedTuple):
    """Decides which documents of a corpus are held out."""

    cutoff: int | None = None
    """Keys below it are held out; None: the split is by files or by position."""
    common_prompts: frozenset[int] = frozenset()
    """Prompts that so many rows share that these rows are split one by one."""
    reserved: np.ndarray = np.empty(0, np.uint64)
    """The sorted hashes of the rows of validation files, and of their prompts."""

    def get_key(self, hashes: RowHash) -> int:
        """Returns the hash that all rows share which must be in one split."""
        return hashes.row if hashes.prompt in self.common_prompts else hashes.prompt

    def is_reserved(self, hashes: RowHash) -> bool:
        """Returns whether a row must not be trained on, as a validation file has it."""
        key = self.get_key(hashes)
        return _contains(self.reserved, key) or _contains(self.reserved, hashes.row)


def _contains(ordered: np.ndarray, value: int) -> bool:
    if not len(ordered) or value > ordered[-1]:
        return False
    return bool(ordered[ordered.searchsorted(np.uint64(value))] == value)


def hash_messages(messages: Sequence[Mapping[str, Any]]) -> RowHash:
    """Hashes a conversation, whatever its file format and chat template.

    Its prompt is the user's first message, so that its continuations stay with it.
    """
    turns = [(x["role"], x["content"].strip(), x.get("tool_calls")) for x in messages]
    row = _encode_json(turns)
    prompt = next((text for role, text, _ in turns if role == "user"), row)
    return RowHash(hash_text(_encode_json(prompt.split())), hash_text(row))


def sample_rows(rows: Collection[RowHash]) -> set[RowHash]:
    """Returns a uniform sample of the conversations, and the rows with extreme hashes.

    A sample of several samples equals that of all their rows, in any order.
    """
    conversations = (x for x in rows if x.prompt != x.row)
    sample = heapq.nsmallest(SAMPLE_ROWS, conversations, key=lambda x: x.row % 2**48)
    by_row = sorted(rows, key=lambda x: x.row)
    by_prompt = sorted(rows)
    return {*sample, *by_row[:1], *by_row[-1:], *by_prompt[:1], *by_prompt[-1:]}


def choose_rule(
    sample: Collection[RowHash], validation: np.ndarray, fraction: float | None
) -> SplitRule:
    """Returns the rule for a corpus.

    Args:
        sample: `sample_rows` of its rows outside of validation files.
        validation: uint64 [rows, 2], the `RowHash` of all rows of validation files.
        fraction: the fraction to hold out by hash, which is adjusted so that each split
            gets a row; None: no row is held out that way.
    """
    counts = Counter(x.prompt for x in sample if x.prompt != x.row)
    total = counts.total()
    # A twentieth of the rows; a small corpus may repeat a prompt more often than that.
    limit = max(total / 20, min(total / 3, 20), 1)
    common = frozenset(prompt for prompt, count in counts.items() if count > limit)
    reserved = np.sort(validation, axis=None)
    shared = [x for x in counts.keys() - common if _contains(reserved, x)]
    if sum(counts[prompt] for prompt in shared) > total / 2:
        # Too little would be left to train on, so only whole rows are reserved.
        reserved = np.sort(validation[:, 1])
    rule = SplitRule(None, common, reserved)
    keys = set(map(rule.get_key, sample))
    if fraction is None or len(keys) < 2:
        return rule
    cutoff = min(max(round(fraction * 2**64), min(keys) + 1), max(keys))
    return rule._replace(cutoff=cutoff)
