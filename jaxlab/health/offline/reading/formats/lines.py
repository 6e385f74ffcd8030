"""Streams a text file as blocks of lines, in memory that does not grow with it."""

import gzip
import io
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxlab.errors import UserError
from jaxlab.storage import AnyPath
from jaxlab.system import parsing

BLOCK_BYTES = 3 * 2**20
MAX_LINE_BYTES = 16 * 2**20
SAMPLE_BLOCKS = 6  # in which a table's columns are looked for
_COLOR = re.compile(rb"\x1b\[[\d;]*m")
_OTHER_FORMATS = {
    (b"PK\x03\x04", b"\xd0\xcf\x11\xe0"): "a workbook or an archive",
    (b"PAR1", b"ARROW1", b"SQLite format", b"\x93NUMPY", b":W&B"): "a binary table",
    (b"\xfd7zXZ", b"BZh9", b"\x28\xb5\x2f\xfd"): "compressed, but not with gzip",
}

Cells = Any
"""A `pyarrow.Array`; pyarrow is imported only where it is used."""


class Lines(NamedTuple):
    """Lines of a file."""

    text: Cells
    """Strings, each with its line feed."""
    numbers: np.ndarray

    def select(self, mask: np.ndarray) -> "Lines":
        """Returns the lines for which `mask` is true."""
        if mask.all():
            return self
        return Lines(self.text.filter(mask), self.numbers[mask])

    def match(self, regex: str) -> np.ndarray:
        """Returns a mask of the lines that contain a match of an RE2 expression."""
        return match_cells(self.text, regex)

    def join(self) -> bytes:
        """Returns the lines as one text in UTF-8."""
        if not len(self.numbers):
            return b""
        _, offsets, characters = self.text.buffers()
        ends = np.frombuffer(offsets, np.int32)[self.text.offset :]
        return characters[int(ends[0]) : int(ends[len(self.text)])].to_pybytes()


def compute(function: str, *arguments: Any, **options: Any) -> Any:
    """Calls one of pyarrow's compute functions, which it defines only on import."""
    import pyarrow.compute

    return getattr(pyarrow.compute, function)(*arguments, **options)


def match_cells(cells: Cells, regex: str) -> np.ndarray:
    """Returns a mask of the strings that contain a match of an RE2 expression."""
    matches = compute("match_substring_regex", cells, regex)
    return matches.fill_null(False).to_numpy(zero_copy_only=False)


class TextFile:
    """A text file in UTF-8, UTF-16 or UTF-32, perhaps compressed with gzip.

    It can be read several times: first to find its format, and then as a whole.
    """

    def __init__(self, path: AnyPath) -> None:
        self.path = path
        self.line_count = 0
        """The lines that the latest reading has reached."""
        is_pipe = isinstance(path, Path) and not path.is_file()
        self._content = path.read_bytes() if is_pipe else None

    def read_blocks(self, sparse: bool = False) -> Iterator[Lines]:
        """Yields the lines without colors; each redrawn progress bar is a line.

        Args:
            sparse: leave out more and more blocks, to sample a long file.

        Raises:
            UserError: the file is no text, or a line is over `MAX_LINE_BYTES` long.
        """
        self.line_count = 0
        rest = b""
        for index, chunk in enumerate(self._read_chunks()):
            text = rest + chunk
            end = text.rfind(b"\n") + 1
            if len(text) > MAX_LINE_BYTES and b"\n" not in text[: MAX_LINE_BYTES + 1]:
                raise UserError(
                    f"{self.path}, line {self.line_count + 1} is longer than the limit "
                    f"of {MAX_LINE_BYTES >> 20} MiB; write one record a line"
                )
            rest = text[end:]
            if sparse and index % 2 ** (index // 4).bit_length():
                self.line_count += text.count(b"\n", 0, end)
            elif end:
                yield self._split_lines(text[:end])
        if rest := rest.rstrip(b"\x1a"):
            yield self._split_lines(rest + b"\n")

    def _read_chunks(self) -> Iterator[bytes]:
        """Yields the content in UTF-8, with a line feed at the end of each line."""
        content = self._content
        with self.path.open("rb") if content is None else io.BytesIO(content) as raw:
            is_gzip = raw.read(2) == b"\x1f\x8b"
            raw.seek(0)
            file = gzip.GzipFile(fileobj=raw) if is_gzip else raw
            try:
                with parsing.open_text(file, errors="replace") as text:
                    self._check_is_text(text.buffer.peek())
                    while chunk := text.read(BLOCK_BYTES):
                        yield chunk.encode()
            except (gzip.BadGzipFile, EOFError, zlib.error):
                problem = "is a corrupt or truncated gzip file"
                raise UserError(f"{self.path} {problem}") from None

    def _check_is_text(self, start: bytes) -> None:
        for signatures, kind in _OTHER_FORMATS.items():
            if start.startswith(signatures):
                raise UserError(
                    f"{self.path} is {kind}; save the table as CSV, or the log as text"
                )

    def _split_lines(self, text: bytes) -> Lines:
        import pyarrow as pa

        text = _clean_text(text)
        ends = np.flatnonzero(np.frombuffer(text, np.uint8) == ord("\n")) + 1
        offsets = pa.py_buffer(np.append(0, ends).astype(np.int32))
        strings = pa.StringArray.from_buffers(len(ends), offsets, pa.py_buffer(text))
        numbers = self.line_count + 1 + np.arange(len(ends))
        self.line_count += len(ends)
        return Lines(strings, numbers)


def _clean_text(text: bytes) -> bytes:
    """Removes a terminal's control codes."""
    text = text.replace(b"\0", b"")
    if b"\x08" in text:
        text = re.sub(b"\x08+\n?", b"\n", text)
    if (start := text.find(b"\x1b")) >= 0:
        # A log repeats a few colors, and replacing each is faster than searching.
        for color in sorted(set(_COLOR.findall(text, start, start + 1000)))[:12]:
            text = text.replace(color, b"")
    if text.isascii() and b"\x1b" not in text:
        return text
    decoded = text.decode().replace("\ufeff", "").replace("\xa0", " ")
    return parsing.remove_escapes(decoded).encode()
