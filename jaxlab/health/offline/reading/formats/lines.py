"""Streams a text file as lines, in memory that does not grow with it."""

import gzip
import io
import zlib
from collections.abc import Iterator
from pathlib import Path

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.storage import AnyPath
from jaxlab.system import parsing

MAX_LINE_BYTES = 16 * 2**20
_WORKBOOKS = b"PK\x03\x04", b"\xd0\xcf\x11\xe0"
_INVISIBLE = str.maketrans("\xa0", " ", "\0\x1a\ufeff")


class TextFile:
    """A text file, perhaps compressed with gzip, that can be read several times."""

    def __init__(self, path: AnyPath) -> None:
        self.path = path
        self.ledger = Ledger(str(path))
        is_pipe = isinstance(path, Path) and not path.is_file()
        self._content = path.read_bytes() if is_pipe else None

    def __iter__(self) -> Iterator[str]:
        """Yields the lines without colors; each redrawn progress bar is a line."""
        for number, line in enumerate(self._decode_lines(), 1):
            if len(line) > MAX_LINE_BYTES:
                raise UserError(
                    f"{self.path}, line {number} is longer than the limit of "
                    f"{MAX_LINE_BYTES >> 20} MiB; write one record a line"
                )
            self.ledger.total = number
            if not line.isascii() or "\0" in line or "\x1a" in line:
                line = line.translate(_INVISIBLE)
            yield parsing.remove_escapes(line) if "\x1b" in line else line

    def _decode_lines(self) -> Iterator[str]:
        content = self._content
        with self.path.open("rb") if content is None else io.BytesIO(content) as raw:
            start = raw.read(4)
            raw.seek(0)
            if start in _WORKBOOKS:
                raise UserError(f"{self.path} is a workbook; save the table as CSV")
            file = gzip.GzipFile(fileobj=raw) if start[:2] == b"\x1f\x8b" else raw
            try:
                with parsing.open_text(file, errors="replace") as text:
                    while line := text.readline(MAX_LINE_BYTES + 1):
                        yield line
            except gzip.BadGzipFile, EOFError, zlib.error:
                raise UserError(f"{self.path} is a corrupt gzip file") from None
