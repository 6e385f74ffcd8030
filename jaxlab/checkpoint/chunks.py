"""Array I/O that orbax lacks: a checksum in every chunk, and chunks in buckets.

The arrays are Zarr arrays in an OCDBT database. Format 2 has Zarr 3 with a CRC-32C in
every chunk, which whoever reads the chunk verifies. Format 1 has Zarr 2.

TensorStore never contacts a bucket: its clients have credentials of their own, and fail
a commit whose reply is lost. It encodes and decodes in memory, and `jaxlab.storage`
transfers the bytes.
"""

import contextlib
import itertools
import math
import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import unquote

import numpy as np

from jaxlab import storage
from jaxlab.checkpoint import layout
from jaxlab.checkpoint.layout import CorruptionError
from jaxlab.checkpoint.shards import Range
from jaxlab.storage import AnyPath
from jaxlab.system import save_reports

CHUNK_BYTES = 2**22
BATCH_BYTES = 2**30
"""Bytes that are written at a time, which bounds the extra host memory."""
READ_BATCH_BYTES = 2**27
"""Bytes that are read at a time; the host holds them encoded and decoded."""
DATA = "d"
"""The folder of a process's database that holds chunks; the rest is a small index."""
_PREFIXES = {
    "value_data_prefix": f"{DATA}/",
    "btree_node_data_prefix": "index/",
    "version_tree_node_data_prefix": "index/",
}
_DATABASE = {
    "driver": "ocdbt",
    "target_data_file_size": 2**26,
    # As in orbax's own databases.
    "config": {
        "max_inline_value_bytes": 1024,
        "max_decoded_node_bytes": 10**8,
        "manifest_kind": "single",
    },
    "assume_config": True,
}
_CONTEXT = {
    "cache_pool": {"total_bytes_limit": 10**8},
    "file_io_concurrency": {"limit": 128},
}
_CODECS = [{"name": "bytes", "configuration": {"endian": "little"}}, {"name": "crc32c"}]
_ROOT = "manifest.ocdbt"
_DRIVERS = {"zarr.json": "zarr3", ".zarray": "zarr"}


class Block(NamedTuple):
    """The values in a range of a leaf."""

    leaf: str
    """Its path in the database."""
    shape: tuple[int, ...]
    """Of the global array."""
    range: Range
    values: np.ndarray


def choose_chunk_shape(block: Block) -> list[int]:
    """Returns a chunk shape that no two shards share, the same for all of a leaf's.

    Halving the longest dimension keeps chunks close to square, which suits a restore
    that shards along another dimension.
    """
    chunk = [max(n, 1) for n in block.values.shape]
    is_sharded = [a != b for a, b in zip(block.values.shape, block.shape, strict=True)]
    while math.prod(chunk) * block.values.itemsize > CHUNK_BYTES:
        axes = [
            i for i, n in enumerate(chunk) if n > 1 and not (is_sharded[i] and n % 2)
        ]
        if not axes:
            break
        axis = max(axes, key=chunk.__getitem__)
        chunk[axis] = (chunk[axis] + 1) // 2
    return chunk


def batch_leaves(sizes: Mapping[str, int], limit: int) -> Iterator[list[str]]:
    """Groups leaves into batches of about `limit` bytes."""
    batch = []
    total = 0
    for number, (leaf, size) in enumerate(sizes.items(), 1):
        batch.append(leaf)
        total += size
        if total >= limit or number == len(sizes):
            yield batch
            batch = []
            total = 0


def write_blocks(blocks: Sequence[Block], folder: AnyPath, upload: bool) -> None:
    """Writes a process's shards to its database; raises OSError on failure.

    Args:
        blocks: the shards.
        folder: the database's folder.
        upload: encode in memory, as TensorStore cannot write to the folder itself.
    """
    import tensorstore as ts

    context = ts.Context(_CONTEXT)
    # The folder is staged, so its files need no locks or atomic renames of their own.
    locking = {"mode": "non_atomic"}
    files = {"driver": "file", "path": f"{folder}/", "file_io_locking": locking}
    database = _DATABASE | _PREFIXES | {"base": "memory://" if upload else files}
    if not upload:
        database["manifest"] = {"driver": "file", "path": f"{folder}/"}

    def start_opening(block: Block, transaction: Any) -> Any:
        grid = {"chunk_shape": choose_chunk_shape(block)}
        spec = {
            "driver": "zarr3",
            "kvstore": database | {"path": block.leaf},
            "dtype": block.values.dtype.name,
            "metadata": {
                "shape": block.shape,
                "chunk_grid": {"name": "regular", "configuration": grid},
                "codecs": _CODECS,
            },
            "recheck_cached_data": False,
            "recheck_cached_metadata": False,
            "store_data_equal_to_fill_value": True,  # a missing chunk is then corrupt
        }
        return ts.open(spec, create=True, context=context, transaction=transaction)

    shards = defaultdict(list)
    for block in blocks:
        shards[block.leaf].append(block)
    sizes = {leaf: sum(x.values.nbytes for x in shards[leaf]) for leaf in shards}
    memory = ts.KvStore.open("memory://", context=context).result()
    with translate_errors():
        for batch in batch_leaves(sizes, BATCH_BYTES):
            transaction = ts.Transaction(atomic=True)  # one commit, and few files
            arrays = {x: start_opening(shards[x][0], transaction) for x in batch}
            writes = [
                _select(arrays[leaf].result(), block.range).write(
                    block.values, can_reference_source_data_indefinitely=True
                )
                for leaf in batch
                for block in shards[leaf]
            ]
            for write in writes:
                write.result()
            transaction.commit_sync()
            save_reports.report()
            if upload:
                _move_files(memory / f"{DATA}/", folder / DATA)
        if upload:
            _move_files(memory, folder)


def _move_files(memory: Any, folder: AnyPath) -> None:
    def move(key: bytes) -> None:
        layout.write_file(folder, key.decode(), memory[key])
        del memory[key]
        save_reports.report()

    layout.map_threads(move, memory.list().result())


def merge_indexes(
    indexes: Sequence[Mapping[str, bytes]], items: Iterable[str]
) -> dict[str, bytes]:
    """Returns the files of a database per item, with the chunks of all processes'.

    Args:
        indexes: for each process, the files of its databases that are not chunks. All
            paths are relative to the checkpoint.
        items: the folders that hold the processes' databases.
    """
    import tensorstore as ts

    context = ts.Context(_CONTEXT)
    memory = ts.KvStore.open("memory://", context=context).result()
    given = {name: data for index in indexes for name, data in index.items()}
    for name, data in given.items():
        memory[name] = data

    def open_database(folder: str) -> Any:
        spec = _DATABASE | {"base": posixpath.join("memory://", folder, "")}
        return ts.KvStore.open(spec, context=context).result()

    with translate_errors():
        for item in items:
            transaction = ts.Transaction(atomic=True)
            merged = open_database(item).with_transaction(transaction)
            for folder, name in map(posixpath.split, given):
                if name == _ROOT and posixpath.dirname(folder) == item:
                    open_database(folder).experimental_copy_range_to(merged).result()
            transaction.commit_sync()
    names = [key.decode() for key in memory.list().result()]
    return {name: memory[name] for name in names if name not in given}


class Reader:
    """Reads ranges of a checkpoint's arrays, and fetches only the chunks in them.

    Arrays go by their paths in the database. Use it within `translate_errors`.
    """

    def __init__(self, folder: AnyPath, item: str = layout.STATE) -> None:
        self._folder = folder
        self._item = item
        name = posixpath.join(item, _ROOT)
        with layout.detect_missing(folder, name):
            data = (folder / name).read_bytes()
        root = _decode_index(_ROOT, data, None)["versions"][-1]["root"]
        self._entries = dict(self._walk(root["location"], b""))
        files = map(posixpath.split, self._entries)
        self._headers = {path: name for path, name in files if name in _DRIVERS}

    def fill(self, blocks: Sequence[Block]) -> None:
        """Reads the stored values into each block's array."""
        import tensorstore as ts

        memory = ts.KvStore.open("memory://").result()
        arrays = self.open({block.leaf for block in blocks}, memory)
        keys = {key for x in blocks for key in self._list_chunks(x, arrays[x.leaf])}
        self._fetch(keys, memory)
        _copy_ranges(arrays, blocks)

    def verify(self) -> None:
        """Reads every array, one at a time."""
        import tensorstore as ts

        memory = ts.KvStore.open("memory://").result()
        for path, array in self.open(set(self._headers), memory).items():
            values = np.empty(array.shape, array.dtype.numpy_dtype)
            bounds = tuple((0, n) for n in values.shape)
            if values.size:
                self.fill([Block(path, values.shape, bounds, values)])

    def _walk(self, location: str, prefix: bytes) -> Iterator[tuple[str, Any]]:
        """Yields the keys and entries below a node of the database's B-tree."""
        name, start, size = _parse_location(location)
        (data,) = self._read_ranges(name, [start], [size])
        moved = f"{location.rsplit(':', 2)[0]}:0:{size}"
        for entry in _decode_index(name, data, moved)["entries"]:
            if "location" in entry:
                common = prefix + entry["subtree_common_prefix"]
                yield from self._walk(entry["location"], common)
            else:
                yield (prefix + entry["key"]).decode(), entry

    def open(self, paths: set[str], memory: Any) -> dict[str, Any]:
        """Opens arrays in a store in memory, which gets their metadata only."""
        import tensorstore as ts

        self._fetch([posixpath.join(x, self._headers[x]) for x in paths], memory)
        arrays = {}
        for path in paths:
            spec = {"driver": _DRIVERS[self._headers[path]]}
            kvstore = memory + posixpath.join(path, "")
            arrays[path] = ts.open(spec, kvstore=kvstore, read=True).result()
        return arrays

    def _list_chunks(self, block: Block, array: Any) -> Iterator[str]:
        """Yields the keys of the chunks that overlap a block."""
        sides = zip(
            block.range, array.chunk_layout.write_chunk.shape or (), strict=True
        )
        cells = [map(str, range(a // n, -(-b // n))) for (a, b), n in sides]
        for cell in itertools.product(*cells):
            if self._headers[block.leaf] == "zarr.json":
                yield posixpath.join(block.leaf, "c", *cell)
            else:
                yield posixpath.join(block.leaf, ".".join(cell) or "0")

    def _fetch(self, keys: Iterable[str], memory: Any) -> None:
        """Copies values from the database to a store in memory."""
        by_file = defaultdict(list)
        for key in keys:
            if (entry := self._entries.get(key)) is None:
                raise CorruptionError(f"{self._item}: chunk {key} is missing")
            if "inline_value" in entry:
                memory[key] = entry["inline_value"]
            else:
                name, start, size = _parse_location(entry["indirect_value"])
                by_file[name].append((key, start, size))

        def fetch(name: str) -> None:
            keys, starts, sizes = zip(*by_file[name], strict=True)
            values = self._read_ranges(name, starts, sizes)
            for key, value in zip(keys, values, strict=True):
                memory[key] = value

        layout.map_threads(fetch, by_file)

    def _read_ranges(
        self, name: str, starts: Sequence[int], sizes: Sequence[int]
    ) -> list[bytes]:
        name = posixpath.join(self._item, name)
        with layout.detect_missing(self._folder, name):
            values = storage.read_ranges(self._folder / name, starts, sizes)
        if sum(map(len, values)) != sum(sizes):
            raise CorruptionError(f"{name} is truncated")
        return values


class LocalReader:
    """Like `Reader`, for a folder that TensorStore reads itself, with fewer copies."""

    def __init__(self, folder: AnyPath, item: str) -> None:
        import tensorstore as ts

        spec: Any = {"driver": "file", "path": f"{folder / item}/"}
        if layout.is_listed(folder / item / _ROOT):  # or else each array is a folder
            spec = {
                "driver": "ocdbt",
                "base": spec,
                "cache_pool": _CONTEXT["cache_pool"],
            }
        # Only the index is cached, as each chunk is read once.
        context = ts.Context(_CONTEXT | {"cache_pool": {"total_bytes_limit": 0}})
        self._store = ts.KvStore.open(spec, context=context).result()

    def open(self, path: str) -> Any:
        """Opens an array, for which a missing chunk is an error."""
        import tensorstore as ts

        store = self._store + posixpath.join(path, "")
        driver = (
            "zarr3" if store.read("zarr.json").result().state == "value" else "zarr"
        )
        spec = {"driver": driver, "fill_missing_data_reads": False}
        return ts.open(spec, kvstore=store, read=True).result()

    def fill(self, blocks: Sequence[Block]) -> None:
        """Reads the stored values into each block's array."""
        paths = {block.leaf for block in blocks}
        arrays = dict(zip(paths, layout.map_threads(self.open, paths), strict=True))
        _copy_ranges(arrays, blocks)


def open_arrays(folder: AnyPath, item: str, paths: set[str]) -> dict[str, Any]:
    """Opens the arrays of a checkpoint's item, for their shapes and dtypes only."""
    import tensorstore as ts

    if layout.is_listed(folder / item / _ROOT):
        return Reader(folder, item).open(paths, ts.KvStore.open("memory://").result())
    if not paths:
        return {}
    if not layout.is_local(folder):
        raise OSError("it has no OCDBT database; copy it to a local folder")
    reader = LocalReader(folder, item)
    return {path: reader.open(path) for path in paths}


def read_string(folder: AnyPath, item: str, path: str) -> str:
    """Reads a leaf that is a string; orbax stores them all in one JSON file."""
    import tensorstore as ts

    memory = ts.KvStore.open("memory://").result()
    memory[layout.STRINGS] = (folder / item / layout.STRINGS).read_bytes()
    spec = {"driver": "json", "json_pointer": f"/{path}"}
    value = ts.open(spec, kvstore=memory + layout.STRINGS).result()
    return value.read().result().item()


def _copy_ranges(arrays: Mapping[str, Any], blocks: Sequence[Block]) -> None:
    import tensorstore as ts

    copies = [
        ts.array(block.values, copy=False, write=True).write(
            _select(arrays[block.leaf], block.range)
        )
        for block in blocks
    ]
    for copy in copies:
        copy.result()


def _decode_index(name: str, data: bytes, node: str | None) -> Any:
    """Verifies and decodes a database's manifest, or a node of its B-tree."""
    import tensorstore as ts

    memory = ts.KvStore.open("memory://").result()
    memory[name] = data
    return ts.ocdbt.dump(memory, node).result()


def _parse_location(location: str) -> tuple[str, int, int]:
    """Returns the file, offset and size in a reference from `_decode_index`."""
    _, folder, name, start, size = location.split(":")
    return unquote(folder + name), int(start), int(size)


def _select(array: Any, bounds: Range) -> Any:
    if not bounds:
        return array
    return array[tuple(slice(*x) for x in bounds)].translate_to[0]


@contextlib.contextmanager
def translate_errors(reading: bool = False) -> Iterator[None]:
    """Turns TensorStore's errors into a short `CorruptionError` or OSError."""
    try:
        yield
    except ValueError as error:  # with a status code
        status, _, text = str(error).partition(": ")
        if type(error) is not ValueError or not re.fullmatch("[A-Z_]+", status):
            raise
        text = re.split(r" \[(?:source|tensorstore_spec|os_error)|\n", text)[0]
        if status == "NOT_FOUND":
            raise FileNotFoundError(f"{layout.STATE}: {text}") from error
        # The system's errors get these codes too, and prove nothing about the bytes.
        is_from_system = "os_error_code" in str(error)
        if reading and status in ("DATA_LOSS", "OUT_OF_RANGE") and not is_from_system:
            if chunk := re.match(r'Error reading "(.+?)".*Digest mismatch', text):
                text = f"chunk {chunk[1]} has a checksum mismatch (crc32c)"
            raise CorruptionError(f"{layout.STATE}: {text}") from error
        raise OSError(f"{status}: {text}") from error
