"""Opens a folder of token files, local or in a bucket.

In format 1, a split is one file such as train.bin, with train.flags if there is a loss
mask. Format 2 is for buckets, where files cannot be appended to: a split is the
concatenation of parts/00000.train.bin and so on, which meta.json lists.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from fractions import Fraction
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxlab import storage
from jaxlab.data.sharded_array import Shard, ShardedArray, TokenArray, map_files
from jaxlab.data.tokenizer import Tokenizer, load_tokenizer
from jaxlab.errors import UserError

SINGLE_FILES = 1
"""The "format" in meta.json if each split is one file."""
IN_PARTS = 2
"""The "format" in meta.json if each split is a sequence of parts."""
SPLITS = ("train", "eval")
# Larger splits are checked only by size, unless `verify` is set.
_HASHED_BYTES = 2**30
_HASHED_BUCKET_BYTES = 2**26
_SHORT_DOCUMENT_SEQUENCES = 4  # most sequences of longer documents have only one
_MAX_SHUFFLED_TOKENS = 2**27  # each host reads them all at each start
_REMEDY = "delete the folder and prepare the corpus again"


class Tokens(NamedTuple):
    """A tokenized corpus: train and eval ids, and their tokenizer.

    Local token files are memory-mapped NumPy arrays. Shards and files in a bucket are
    read when they are indexed, and support `len`, slices and integer arrays.
    """

    train: TokenArray  # unsigned integers [n], read-only
    eval: TokenArray
    tokenizer: Tokenizer
    meta: dict[str, Any]  # the contents of meta.json

    def flags(self, side: str) -> TokenArray | None:
        """Returns the loss-mask and document-start bits of split "train" or "eval".

        Returns None unless the corpus has conversations.
        """
        return self.meta.get("flags", {}).get(side)

    def find_short_documents(self, length: int) -> np.ndarray | None:
        """Returns the offsets of the training documents, for `train_batches`.

        Returns None unless the split is plain text of at most 2**27 tokens, whose
        documents average less than four sequences of `length` and have one EOS each.
        """
        count = self.meta.get("documents", {}).get("train", 0)  # shards have no count
        size = len(self.train)
        is_short = 0 < size < count * length * _SHORT_DOCUMENT_SEQUENCES
        is_plain = self.flags("train") is None
        if not (is_plain and is_short and size <= _MAX_SHUFFLED_TOKENS):
            return None
        stops = np.flatnonzero(self.train[:] == self.tokenizer.eos) + 1
        # In a formatted conversation EOS ends each turn, and those must stay together.
        if len(stops) != count or stops[-1] != size:
            return None
        return np.append([0], stops[:-1])

    @property
    def mix(self) -> tuple[MixedCorpus, ...]:
        """The further corpora that training mixes with this one."""
        return self.meta.get("mix", ())

    @property
    def content_hash(self) -> str:
        """A hash of the ids, masks, tokenizer and mixture, wherever they are stored."""
        mix = [[str(other.fraction), other.tokens.content_hash] for other in self.mix]
        return hash_json([self.tokenizer.fingerprint, self.meta["content"], mix])[:16]


class MixedCorpus(NamedTuple):
    """A corpus that supplies a fraction of the training sequences."""

    name: str
    fraction: Fraction
    tokens: Tokens


def hash_json(value: object) -> str:
    """Returns the hex SHA-256 of a value's JSON text."""
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()


def hash_parts(parts: Sequence[Mapping[str, Any]], with_flags: bool) -> dict[str, str]:
    """Returns each split's content hash, from the checksums of a corpus's parts."""
    kinds = ("sha256", "flags_sha256") if with_flags else ("sha256",)
    return {
        split: hash_json([part[kind][split] for part in parts for kind in kinds])
        for split in SPLITS
    }


def format_part_name(number: int, name: str) -> str:
    """Returns the file name for one part of the file `name`, such as train.bin."""
    return f"{number:05}.{name}"


def open_tokens(folder: str | storage.AnyPath, *, verify: bool = False) -> Tokens:
    """Verifies a folder of token files against its meta.json and opens it.

    Args:
        folder: the result of `prepare`, or a copy of it.
        verify: also verify the checksums of files over 1 GiB (in a bucket, 64 MiB).

    Raises:
        UserError: a file is missing or was modified.
    """
    folder = storage.as_path(folder)
    try:
        meta = json.loads((folder / "meta.json").read_text(encoding="utf-8"))
        if meta["format"] not in (SINGLE_FILES, IN_PARTS):
            raise UserError(
                f"{folder} has the token files of another version of jaxlab: {_REMEDY}"
            )
        train, held_out = (_open_split(folder, s, "bin", meta, verify) for s in SPLITS)
        tokenizer = load_tokenizer(folder / "tokenizer.json")
        if tokenizer.fingerprint != meta["tokenizer"]["fingerprint"]:
            raise UserError(
                f"{folder / 'tokenizer.json'} is not the tokenizer that produced these"
                f" token files: restore the original, or {_REMEDY}"
            )
        with_flags = bool(meta.get("conversations"))
        if with_flags:
            meta["flags"] = {
                split: _open_split(folder, split, "flags", meta, verify)
                for split in SPLITS
            }
        if "content" not in meta:  # written by a release
            hashed = SPLITS if with_flags else ()
            meta["flags_sha256"] = {s: _hash(folder / f"{s}.flags") for s in hashed}
            meta["content"] = hash_parts([meta], with_flags)
    except OSError as error:
        raise UserError(
            f"cannot read {error.filename}: {error.strerror}; {_REMEDY}"
        ) from None
    except (ValueError, KeyError, TypeError) as error:
        raise UserError(
            f"{folder / 'meta.json'} is corrupt ({error!r}): {_REMEDY}"
        ) from None
    return Tokens(train, held_out, tokenizer, meta | {"location": str(folder)})


def _open_split(
    folder: storage.AnyPath, split: str, suffix: str, meta: dict[str, Any], verify: bool
) -> TokenArray:
    """Checks and opens a split's ids (`suffix` "bin") or its flags ("flags")."""
    dtype = np.dtype(meta["dtype"] if suffix == "bin" else np.uint8)
    checksums = "sha256" if suffix == "bin" else "flags_sha256"
    name = f"{split}.{suffix}"
    remote = storage.is_url(folder)
    files = [(folder / name, meta)]
    if meta["format"] == IN_PARTS:
        files = [
            (folder / "parts" / format_part_name(number, name), part)
            for number, part in enumerate(meta["parts"])
            if part["tokens"][split]
        ]
    limit = _HASHED_BUCKET_BYTES if remote else _HASHED_BYTES
    verify = verify or meta["tokens"][split] * dtype.itemsize <= limit

    def check(file: tuple[storage.AnyPath, dict[str, Any]]) -> Shard:
        path, part = file
        size = path.stat().st_size
        expected = part["tokens"][split] * dtype.itemsize
        if size != expected:
            raise UserError(f"{path} has {size} bytes instead of {expected}: {_REMEDY}")
        if verify and checksums in part and _hash(path) != part[checksums][split]:
            raise UserError(f"{path} is corrupt, its SHA-256 differs: {_REMEDY}")
        return Shard(path, 0, part["tokens"][split], dtype.name)

    shards = map_files(check, files, remote)
    if not meta["tokens"][split]:  # an empty file cannot be mapped
        return np.empty(0, dtype)
    if len(shards) == 1 and isinstance(shards[0].path, Path):
        # A plain ndarray view: slicing np.memmap is slower.
        return np.asarray(np.memmap(shards[0].path, dtype, "r"))
    return ShardedArray(shards)


def _hash(path: storage.AnyPath) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
