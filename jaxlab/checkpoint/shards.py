"""The snapshot file format: checksummed array shards that can be reassembled.

A file consists of a magic line, the header's SHA-256, the header's length, the header
(JSON) and the shards' bytes. A set of files is a complete state if its shards cover
every leaf. It can be read back with any sharding.

Files are written in format 2, in which each shard has a CRC-32. In the stored files of
format 1 it has a SHA-256, which can take several times as long as writing the shard.
"""

import functools
import hashlib
import itertools
import json
import math
import re
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from jaxlab import storage
from jaxlab.checkpoint import layout
from jaxlab.checkpoint.layout import CorruptionError
from jaxlab.storage import AnyPath
from jaxlab.system.files import write_chunks

MAGIC = b"jaxlab snapshot 2\n"
_MAGIC_1 = b"jaxlab snapshot 1\n"
STRING = "str"
"""The type of a leaf that is a string; a snapshot holds its UTF-8 bytes."""
Range = tuple[tuple[int, int], ...]
"""(start, stop) in each dimension of a global array."""


class Shard(NamedTuple):
    """The location of an array shard in a file."""

    leaf: int
    range: Range
    offset: int
    """In bytes from the end of the header."""
    size: int
    sha256: str
    """Empty in format 2."""
    crc32: int | None = None
    """Only in format 2."""


class Header(NamedTuple):
    """A snapshot file's metadata."""

    description: dict[str, Any]
    leaves: dict[str, str]
    """Maps each leaf's path to "dtype[shape]"; see `leaves.leaf_types`."""
    shards: tuple[Shard, ...]
    weak: Sequence[str] = ()
    """The weakly typed leaves; a file that has none omits this field."""


def to_range(index: tuple[slice, ...], shape: Sequence[int]) -> Range:
    """Converts slices into an array of this shape to (start, stop) pairs."""
    return tuple(i.indices(n)[:2] for i, n in zip(index, shape, strict=True))


def range_shape(bounds: Range) -> tuple[int, ...]:
    """Returns the shape of the values in a range."""
    return tuple(stop - start for start, stop in bounds)


def intersect(first: Range, second: Range) -> Range | None:
    """Returns the overlap of two ranges, or None if they are disjoint."""
    pairs = zip(first, second, strict=True)
    overlap = tuple((max(a, c), min(b, d)) for (a, b), (c, d) in pairs)
    return overlap if all(a < b for a, b in overlap) else None


def to_slices(inner: Range, outer: Range) -> tuple[slice, ...]:
    """Returns the slices that select `inner` from the values of `outer`."""
    pairs = zip(inner, outer, strict=True)
    return tuple(slice(a - origin, b - origin) for (a, b), (origin, _) in pairs)


def local_ranges(x: Any) -> list[Range]:
    """Returns the ranges of this process's shards; without a sharding, the array's."""
    if x.sharding is None:
        return [tuple((0, n) for n in x.shape)]
    indices = x.sharding.addressable_devices_indices_map(x.shape).values()
    return sorted({to_range(index, x.shape) for index in indices})


def build_array(x: Any, blocks: dict[Range, np.ndarray]) -> jax.Array | np.ndarray:
    """Builds an array like `x` from its `local_ranges`; without a sharding, NumPy's."""
    if x.sharding is None:
        (values,) = blocks.values()
        return values

    def lookup(index: Any) -> np.ndarray:
        return blocks[to_range(index, x.shape)]

    return jax.make_array_from_callback(x.shape, x.sharding, lookup, dtype=x.dtype)


def place_array(values: np.ndarray, sharding: Any) -> jax.Array | np.ndarray:
    """Returns global values with a sharding; without one, they stay on the host."""
    if sharding is None:
        return values
    return jax.make_array_from_callback(values.shape, sharding, values.__getitem__)


def write_file(
    path: AnyPath,
    header: Header,
    pieces: Sequence[tuple[int, Range, np.ndarray]],
) -> None:
    """Atomically writes `pieces`, each (leaf index, range, values), to a file.

    `header.shards` is ignored. The file is not fsynced: it survives a crash of the
    process, and after a power failure the checksums reveal lost data.
    """
    shards = []
    blobs = []
    offset = 0
    for leaf, bounds, data in pieces:
        blob = np.ascontiguousarray(data).reshape(-1).view(np.uint8)
        shards.append((leaf, bounds, offset, blob.nbytes, "", zlib.crc32(blob.data)))
        blobs.append(blob)
        offset += blob.nbytes
    fields = header._asdict() | {"shards": shards}
    if not header.weak:
        del fields["weak"]
    text = json.dumps(fields).encode()
    prefix = MAGIC + hashlib.sha256(text).digest() + len(text).to_bytes(8, "little")
    parts = [prefix, text, *(blob.data for blob in blobs)]
    if isinstance(path, Path):
        write_chunks(path, parts, sync=False, mode=None)
    else:
        storage.write_bytes(path, parts)


def read_header(path: AnyPath) -> tuple[Header, int]:
    """Returns a file's header and the offset of its data.

    Raises:
        OSError: it is unreadable.
        ValueError: it has a later format; or `CorruptionError`.
    """
    with path.open("rb") as file:
        prefix = file.read(len(MAGIC) + 40)
        if re.match(rb"jaxlab snapshot ([3-9]|[1-9][0-9]+)\n", prefix):
            raise ValueError(f"{path.name} has a later format; upgrade jaxlab")
        if len(prefix) < len(MAGIC) + 40 or not prefix.startswith((MAGIC, _MAGIC_1)):
            raise CorruptionError("not a snapshot file")
        digest = prefix[len(MAGIC) : -8]
        size = int.from_bytes(prefix[-8:], "little")
        if size > path.stat().st_size:
            raise CorruptionError("the header is corrupt")
        text = file.read(size)
        if hashlib.sha256(text).digest() != digest:
            raise CorruptionError("the header is corrupt")
        data_offset = file.tell()
    fields = json.loads(text)
    shards = tuple(
        Shard(leaf, tuple((a, b) for a, b in bounds), *rest)
        for leaf, bounds, *rest in fields["shards"]
    )
    weak = tuple(fields.get("weak", ()))
    return Header(fields["description"], fields["leaves"], shards, weak), data_offset


class StoredShard(NamedTuple):
    """A shard, its file, and the offset of that file's data."""

    path: AnyPath
    data_offset: int
    shard: Shard


class SnapshotIndex(NamedTuple):
    """The merged headers of a snapshot, whose shards cover every leaf."""

    description: dict[str, Any]
    leaves: dict[str, str]
    pieces: dict[int, list[StoredShard]]
    weak: Sequence[str] = ()
    read_error: OSError | None = None
    """The error of a file that was skipped, and may hold valid replicas."""


def read_index(paths: Sequence[AnyPath]) -> SnapshotIndex:
    """Merges the headers of a snapshot's files.

    A bad file is skipped if other files hold replicas of its shards.

    Raises:
        OSError: an unreadable file may hold the missing shards.
        CorruptionError: the snapshot is incomplete or inconsistent.
    """
    headers = []
    corruption = None
    read_error = None
    for path in paths:
        try:
            headers.append((path, *read_header(path)))
        except CorruptionError as error:
            corruption = corruption or CorruptionError(f"{path.name}: {error}")
        except OSError as error:
            read_error = error
    cause = read_error or corruption
    if not headers:
        raise cause or CorruptionError("it has no files")
    first = headers[0][1]
    pieces: dict[int, list[StoredShard]] = {}
    for path, header, offset in headers:
        if (header.description, header.leaves) != (first.description, first.leaves):
            raise CorruptionError(f"{path.name}: belongs to a different state")
        for shard in header.shards:
            pieces.setdefault(shard.leaf, []).append(StoredShard(path, offset, shard))
    for index, (leaf, leaf_type) in enumerate(first.leaves.items()):
        shape = parse_shape(leaf_type)
        # The data of a PRNG key or a string has a further dimension, never sharded.
        ranges = {piece.shard.range[: len(shape)] for piece in pieces.get(index, [])}
        num_stored = sum(math.prod(range_shape(bounds)) for bounds in ranges)
        if num_stored != math.prod(shape):
            raise cause or CorruptionError(f"shards of {leaf} are missing")
    return SnapshotIndex(
        first.description, first.leaves, pieces, first.weak, read_error
    )


def parse_leaf_type(text: str) -> tuple[np.dtype, tuple[int, ...]]:
    """Returns the dtype and shape in a numeric leaf's "dtype[shape]"."""
    return jnp.dtype(text.partition("[")[0]), parse_shape(text)


def parse_shape(text: str) -> tuple[int, ...]:
    """Returns the shape in any leaf's type; () for a string."""
    shape = text.rstrip("]").partition("[")[2]
    return tuple(map(int, filter(None, shape.split(","))))


def assemble_range(
    pieces: Sequence[StoredShard],
    bounds: Range,
    dtype: DTypeLike,
    read: Callable[[StoredShard], np.ndarray],
) -> np.ndarray:
    """Assembles a range of an array from the stored shards that overlap it."""
    for piece in pieces:
        if piece.shard.range == bounds:
            return read(piece)
    out = np.empty(range_shape(bounds), dtype)
    for piece in pieces:
        if (overlap := intersect(bounds, piece.shard.range)) is not None:
            source = to_slices(overlap, piece.shard.range)
            out[to_slices(overlap, bounds)] = read(piece)[source]
    return out


def read_shard(leaf: str, dtype: DTypeLike, piece: StoredShard) -> np.ndarray:
    """Reads a shard's values; raises `CorruptionError` on a checksum mismatch."""
    shard = piece.shard
    with piece.path.open("rb") as file:
        file.seek(piece.data_offset + shard.offset)
        data = file.read(shard.size)
    if shard.crc32 is None:
        kind = "sha256"
        is_valid = hashlib.sha256(data).hexdigest() == shard.sha256
    else:
        kind = "crc32"
        is_valid = zlib.crc32(data) == shard.crc32
    if not is_valid:
        slices = ",".join(f"{a}:{b}" for a, b in shard.range)
        raise CorruptionError(
            f"{piece.path.name}: {leaf}[{slices}] has a checksum mismatch ({kind})"
        )
    return np.frombuffer(data, dtype).reshape(range_shape(shard.range))


def read_shard_or_replica(
    leaf: str, dtype: DTypeLike, pieces: Sequence[StoredShard], piece: StoredShard
) -> np.ndarray:
    """Like `read_shard`, but falls back to replicas among the leaf's `pieces`."""
    replicas = (x for x in pieces if x != piece and x.shard.range == piece.shard.range)
    errors = []
    for candidate in itertools.chain([piece], replicas):
        try:
            return read_shard(leaf, dtype, candidate)
        except (OSError, CorruptionError) as error:
            errors.append(error)
    # The shard is lost only if every copy has been read.
    raise next((x for x in errors if isinstance(x, OSError)), errors[0])


def read_leaves(
    snapshot: SnapshotIndex, requests: Sequence[tuple[str, str, Any]]
) -> list[Any]:
    """Loads leaves onto devices; each process reads only its addressable shards.

    Each request is a `leaves.Leaf`, whose value gives the sharding, on any mesh.
    A leaf without a sharding is loaded as a NumPy array, and a string as a string.
    Raises OSError for an unreadable file, and `CorruptionError` for a bad shard.
    """
    leaf_index = {name: i for i, name in enumerate(snapshot.leaves)}

    def load(request: tuple[str, str, Any]) -> Any:
        name, _, x = request
        pieces = snapshot.pieces[leaf_index[name]]
        if isinstance(x, str):
            data = read_shard_or_replica(name, np.uint8, pieces, pieces[0])
            return data.tobytes().decode()
        read = functools.partial(read_shard_or_replica, name, x.dtype, pieces)
        read = functools.cache(read)
        return {r: assemble_range(pieces, r, x.dtype, read) for r in local_ranges(x)}

    values = []
    # The batches bound the host's memory.
    for batch in itertools.batched(requests, layout.THREADS, strict=False):
        try:
            loaded = layout.map_threads(load, batch)
        except CorruptionError as error:
            raise (snapshot.read_error or error) from None
        for _, _, x in batch:
            value = loaded.pop(0)
            values.append(value if isinstance(x, str) else build_array(x, value))
    return values
