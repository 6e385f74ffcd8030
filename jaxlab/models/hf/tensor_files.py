"""Reads ranges of rows from .safetensors files, in a folder or a bucket.

The `safetensors` library opens only local files, and maps them into memory. A file is
the length of its header (8 bytes), the header (JSON), and the row-major tensors.
"""

import hashlib
import json
import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np

from jaxlab.errors import UserError
from jaxlab.storage import AnyPath, read_ranges

FLOAT_DTYPES = {
    "F64": np.dtype(np.float64),
    "F32": np.dtype(np.float32),
    "BF16": np.dtype(jnp.bfloat16),
    "F16": np.dtype(np.float16),
}
_DTYPES = FLOAT_DTYPES | {
    "U8": np.dtype(np.uint8),
    "F8_E4M3": np.dtype(jnp.float8_e4m3fn),
}
"""The dtypes that can be read, with those of quantized tensors."""
_MAX_HEADER_BYTES = 100_000_000  # the format's own limit
_BLOCK_ELEMENTS = 1 << 21


LazyTensor = tuple[str, tuple[int, ...], Callable[[], np.ndarray]]
"""A tensor to be written: its name, a shape of its size, and a function to fetch it."""


class StoredTensor(NamedTuple):
    """A tensor in a file. One of rank above 2 is flattened to a matrix."""

    dtype: str
    shape: list[int]
    path: AnyPath
    offset: int
    """The position of its first byte in the file."""
    stored_shape: list[int]
    """Its shape before any flattening or padding."""
    padding: np.ndarray | None = None
    """Rows that follow those in the file; `shape` includes them."""
    compute: Callable[[range], np.ndarray] | None = None
    """Returns rows in place of the file, if the tensor is derived from others."""

    def read(self, rows: range) -> np.ndarray:
        """Reads consecutive rows, with one request."""
        stored = self.shape[0] - (0 if self.padding is None else len(self.padding))
        in_file = range(min(rows.start, stored), min(rows.stop, stored))
        if in_file:
            values = (self.compute or self._read_file)(in_file)
        else:
            values = np.empty((0, *self.shape[1:]), _DTYPES[self.dtype])
        if self.padding is None or rows.stop <= stored:
            return values
        added = self.padding[max(rows.start - stored, 0) : rows.stop - stored]
        return np.concatenate([values.astype(np.float32), added])

    def _read_file(self, rows: range) -> np.ndarray:
        dtype = _DTYPES[self.dtype]
        size = math.prod(self.shape[1:]) * dtype.itemsize
        first = self.offset + rows.start * size
        (data,) = read_ranges(self.path, [first], [len(rows) * size])
        return np.frombuffer(data, dtype).reshape(len(rows), *self.shape[1:])

    def values(self) -> np.ndarray:
        """Reads the entire tensor."""
        return self.read(range(self.shape[0]))

    def split(self, rows: range) -> list[range]:
        """Splits rows into blocks of a few megabytes."""
        count = max(_BLOCK_ELEMENTS // math.prod(self.shape[1:]), 1)
        return [rows[i : i + count] for i in range(0, len(rows), count)]

    def pad_with_mean(self, rows: int) -> StoredTensor:
        """Extends a matrix to `rows` rows, with copies of its mean row."""
        blocks = self.split(range(self.shape[0]))
        total = sum(self.read(block).astype(np.float64).sum(0) for block in blocks)
        mean = np.asarray(total / self.shape[0], np.float32)
        padding = np.broadcast_to(mean, (rows - self.shape[0], len(mean)))
        return self._replace(shape=[rows, len(mean)], padding=padding)


def fingerprint_files(paths: Iterable[AnyPath]) -> str:
    """Hashes large files quickly from their size, first MiB and 64 sampled blocks."""
    sha = hashlib.sha256()
    for path in paths:
        size = path.stat().st_size
        starts = [max(size * i // 64 - 4096, 0) for i in range(1, 65)]
        lengths = [min(1 << 20, size), *[min(4096, size)] * 64]
        blocks = read_ranges(path, [0, *starts], lengths)
        sha.update(f"{size};".encode() + b"".join(blocks))
    return sha.hexdigest()


def read_header(path: AnyPath) -> dict[str, StoredTensor]:
    """Returns a file's tensors by name.

    Raises:
        UserError: the header is invalid, or does not match the file's length.
        OSError: the file cannot be read.
    """
    size = path.stat().st_size
    try:
        return _parse_header(path, size)
    except (
        ValueError,
        LookupError,
        TypeError,
        AttributeError,
        RecursionError,
    ) as error:
        raise UserError(
            f"{path} is corrupt or truncated ({error}); download it again"
        ) from None


def _parse_header(path: AnyPath, size: int) -> dict[str, StoredTensor]:
    start = read_ranges(path, [0], [8])[0] if size >= 8 else b""
    if start == b"version ":
        raise ValueError("it is a Git LFS pointer")
    length = int.from_bytes(start, "little")
    if not 0 < length <= min(size - 8, _MAX_HEADER_BYTES):
        raise ValueError("it has no complete header")
    header = json.loads(read_ranges(path, [8], [length])[0])
    header.pop("__metadata__", None)
    tensors = {}
    end = 0
    for name, entry in sorted(header.items(), key=lambda x: x[1]["data_offsets"]):
        (first, last) = entry["data_offsets"]
        shape = entry["shape"]
        dtype = _DTYPES.get(entry["dtype"])
        fits = dtype is None or last - first == math.prod(shape) * dtype.itemsize
        if first != end or not fits:
            raise ValueError(f"tensor {name} has wrong offsets")
        flat = [shape[0], math.prod(shape[1:])] if len(shape) > 2 else shape
        offset = 8 + length + end
        tensors[name] = StoredTensor(entry["dtype"], flat, path, offset, shape)
        end = last
    if size != 8 + length + end:
        raise ValueError(f"it has {size} bytes instead of {8 + length + end}")
    return tensors
