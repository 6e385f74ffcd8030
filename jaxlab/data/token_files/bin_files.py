"""Finds and opens the `.bin` token shards of llm.c and nanoGPT.

llm.c (dev/data/data_common.py) writes a header of 256 int32, which starts with a magic
number, a version and the token count. nanoGPT (data/*/prepare.py) writes only the ids.
A file without llm.c's header is read only if nothing indicates another layout.
"""

import hashlib
import re
from collections.abc import Sequence

import numpy as np

from jaxlab import storage
from jaxlab.data.manifest import Manifest
from jaxlab.data.sharded_array import Shard, ShardedArray, map_files
from jaxlab.data.splits import SPLIT_KEYWORDS
from jaxlab.errors import UserError

_HEADER_BYTES = 1024
_LLMC_FORMATS = {20240520: (1, "<u2"), 20240801: (7, "<u4")}  # GPT-2, Llama 3
_PROBE_BYTES = 2**14
_MIN_EVIDENCE_BYTES = 256  # fewer may show a pattern by chance
_SIGNATURES = {
    rb"LITPKDS": "a packed dataset of lit-gpt",
    rb"\x93NUMPY": "a NumPy .npy file",
    rb"PK\x03\x04": "a zip archive, as torch.save writes",
    rb"\x80[\x04\x05]\x95.{4}\0{4}|\x80\x02\x8a\x0a": "a pickle",
    rb"\x1f\x8b\x08[\0\x08]|\x28\xb5\x2f\xfd|\xfd7zXZ|BZh.1AY": "compressed",
    rb"PAR1|ARROW1|\x89HDF|GGUF|.{4}\0{4}\{\x22": "a container of tables or tensors",
    rb"..[\x34\x35]\x01.\0{3}.{56}\0{960}": "an llm.c file of another kind",
}
_OTHER_SUFFIXES = (".npy", ".npz", ".pt", ".pkl", ".h5", ".mds", ".ds", ".tfrecord")
_FULLY_HASHED_TOKENS = 2**24
_SAMPLES_PER_SHARD = 16
_SAMPLE_TOKENS = 1024
_SPLIT_BY_WORD = {
    word: split for split, words in SPLIT_KEYWORDS.items() for word in words.split()
}


def find_in_folder(manifest: Manifest) -> list[storage.AnyPath]:
    """Returns the shards of a folder and its split subfolders; [] if it holds text.

    A stray `.bin` file does not make a folder of text one of shards: one file must be
    named as a training split or have a known header, or there must be no other files.
    """
    entries = _list_top_entries(manifest)
    files = sorted((path for path in entries if path.suffix == ".bin"), key=str)
    others = [p for p in entries if p.suffix != ".bin" and "token" not in p.name]
    if not files or not others or any(get_split(file) == "train" for file in files):
        return files
    size, head = _read_head(files[0])
    has_header = _parse_magic(head) in _LLMC_FORMATS or _has_offset_table(size, head)
    return files if has_header else []


def _list_top_entries(manifest: Manifest) -> set[storage.AnyPath]:
    """Returns the files and folders in a folder, and those in its split subfolders."""
    paths = set()
    for entry in manifest.entries:
        top, *rest = entry.name.split("/")
        if top.startswith("."):
            continue
        paths.add(manifest.root / top if rest else entry.path)
        if top.lower() not in _SPLIT_BY_WORD:
            continue
        if len(rest) == 1:
            paths.add(entry.path)
        elif entry.is_folder and not rest:  # a link that the walk has not followed
            paths.update(entry.path.iterdir())
    return paths


def check_suffix(path: storage.AnyPath) -> None:
    """Raises `UserError` for a binary format that would otherwise be read as text."""
    if path.suffix in _OTHER_SUFFIXES:
        raise _layout_error(path, f"the format {path.suffix} is not supported")


def get_split(file: storage.AnyPath) -> str | None:
    """Returns the split that a name such as fineweb_val_000000.bin or val/0.bin has."""
    words = re.split(r"[^a-z]+", file.name.lower())
    for word in (*reversed(words), file.parent.name.lower()):
        if word in _SPLIT_BY_WORD:
            return _SPLIT_BY_WORD[word]
    return None


def open_shards(files: Sequence[storage.AnyPath], vocab: int) -> ShardedArray:
    """Reads the headers of `files`, and returns their ids as one array.

    Raises:
        UserError: a file is truncated, or of an unknown version or layout.
    """
    heads = map_files(_read_head, files, any(map(storage.is_url, files)))
    headerless = [h for h in heads if _parse_magic(h[1]) not in _LLMC_FORMATS]
    dtype = _detect_dtype(max(headerless)[1], vocab) if headerless else "<u2"
    for file, (size, head) in zip(files, heads, strict=True):
        if _parse_magic(head) not in _LLMC_FORMATS:
            if reason := _find_header(size, head) or _find_misfit(head, dtype, vocab):
                raise _layout_error(file, reason)
    shards = [
        _parse_shard(file, size, head, dtype)
        for file, (size, head) in zip(files, heads, strict=True)
    ]
    return ShardedArray(shards, vocab)


def hash_ids(ids: ShardedArray) -> str:
    """Hashes the ids, which also checks their range; large arrays are sampled."""
    digest = hashlib.sha256(str(len(ids)).encode())
    if len(ids) <= _FULLY_HASHED_TOKENS:
        digest.update(ids[:].astype("<u4").data)
        return digest.hexdigest()
    first = 0
    starts = []
    for shard in ids.shards:
        last = first + shard.size - _SAMPLE_TOKENS
        starts.append(np.linspace(first, last, _SAMPLES_PER_SHARD, dtype=np.int64))
        first += shard.size
    for group in range(0, len(starts), 64):  # bounds the memory
        offsets = np.concatenate(starts[group : group + 64])
        offsets = offsets.clip(0, len(ids) - _SAMPLE_TOKENS)
        sample = ids.read(offsets, np.full(len(offsets), _SAMPLE_TOKENS))
        digest.update(sample.astype("<u4").data)
    return digest.hexdigest()


def _read_head(file: storage.AnyPath) -> tuple[int, bytes]:
    """Returns a file's size and first bytes."""
    size = file.stat().st_size
    if not size:
        return 0, b""
    return size, bytes(storage.read_ranges(file, [0], [min(size, _PROBE_BYTES)])[0])


def _parse_magic(head: bytes) -> int:
    return int.from_bytes(head[:4], "little")


def _detect_dtype(head: bytes, vocab: int) -> str:
    """Returns the widest dtype under which the first ids are in the vocabulary.

    Narrow ids that are read as wide ones combine into values far outside it.
    """
    for dtype, width in ("<u8", 8), ("<u4", 4):
        ids = np.frombuffer(head, dtype, len(head) // width)
        if len(head) % width == 0 and 0 < ids.max(initial=0) < vocab:
            return dtype
    return "<u2"


def _layout_error(file: storage.AnyPath, reason: str) -> UserError:
    return UserError(
        f"{file} is not a recognized token shard: {reason}; write only the ids to a"
        " .bin file with NumPy's tofile, or as a column input_ids of a Parquet file"
    )


def _has_offset_table(size: int, head: bytes) -> bool:
    """Returns whether a file starts with an item count and the items' byte offsets."""
    words = np.frombuffer(head, "<u4", len(head) // 4).astype(np.int64)
    if len(words) < 3 or not words[0]:
        return False
    count = words[0]
    offsets = words[1 : words[0] + 2]
    ends = offsets[-1] == size if len(offsets) > count else offsets[-1] < size
    return bool(
        ends and offsets[0] >= 4 * (count + 2) and (np.diff(offsets) >= 0).all()
    )


def _find_header(size: int, head: bytes) -> str | None:
    """Returns the reason why a file is not a plain array of ids, or None."""
    for signature, kind in _SIGNATURES.items():
        if re.match(signature, head, re.DOTALL):
            return f"it is {kind}"
    if _has_offset_table(size, head):
        return "it starts with a table of offsets, as a chunk of litdata does"
    if size < _MIN_EVIDENCE_BYTES:
        return None
    if re.fullmatch(rb"[\t\n\r -~]+", head) and len(set(head)) > 8:
        return "it is text"
    for width in 4, 8:
        a, b = np.frombuffer(head, f"<u{width}", 2).tolist()
        for count, rest in (a, size - width), (a * b, size - 2 * width):
            if rest in (count, 2 * count, 4 * count, 8 * count):
                return "it starts with its length or shape"
    return None


def _find_misfit(head: bytes, dtype: str, vocab: int) -> str | None:
    """Describes why a file's first bytes are not ids of `dtype`; None if they are."""
    width = np.dtype(dtype).itemsize
    misfit = f"do not fit the {vocab:,} ids of --data.tokenizer"
    if len(head) >= _MIN_EVIDENCE_BYTES and width < 8:
        # In wider values, every other one is an upper half, which is almost constant.
        pairs = np.frombuffer(head, dtype, len(head) // (2 * width) * 2).reshape(-1, 2)
        small = (pairs[len(pairs) // 2 :] < 4).mean(axis=0)
        if small.max() > 0.95 and small.min() < 0.5:
            return (
                f"its values have over {8 * width} bits, and follow a header, are wider"
                f" than in the other shards, or {misfit}"
            )
    if width == 2 and vocab > 2**16 and head:  # any bytes would pass as such ids
        return f"as 16, 32 or 64 bits, its values {misfit}"
    return None


def _parse_shard(file: storage.AnyPath, size: int, head: bytes, dtype: str) -> Shard:
    """Locates the ids in a file; `dtype` applies if it has no header."""
    if _parse_magic(head) not in _LLMC_FORMATS:
        count, rest = divmod(size, np.dtype(dtype).itemsize)
        if rest or not count:
            raise UserError(
                f"{file} has {size} bytes, which is not a whole number of"
                f" {np.dtype(dtype).name} token ids: copy or write it again"
            )
        return Shard(file, 0, count, dtype)
    known_version, dtype = _LLMC_FORMATS[_parse_magic(head)]
    _, version, count = np.frombuffer(head[:12].ljust(12, b"\0"), "<i4").tolist()
    if size >= _HEADER_BYTES and version != known_version:
        raise UserError(
            f"{file} is an llm.c shard of version {version}, and only version"
            f" {known_version} is supported: write it again with llm.c's scripts"
        )
    expected = _HEADER_BYTES + count * np.dtype(dtype).itemsize
    if size != expected:
        raise UserError(
            f"{file} has {size} bytes, but its header specifies {expected}: copy or"
            " write it again"
        )
    return Shard(file, _HEADER_BYTES, count, dtype)
