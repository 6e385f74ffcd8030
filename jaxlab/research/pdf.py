"""Reads a PDF's text, and finds each fact in it by its position on the page.

Typst reports where each fact starts and ends, and pdfium where each character is.
Searching for its value is not enough: a short number often occurs elsewhere too.
"""

import contextlib
import ctypes
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxlab.research.types import ToolError

TOLERANCE = 1.0  # in pt; Typst's and the PDF's positions agree to 1 % of this


class Char(NamedTuple):
    """A character, located by its glyph origin in pt from the page's top left."""

    page: int
    y: float
    x: float
    text: str


class Span(NamedTuple):
    """A range of text with a known source."""

    kind: str
    """Always "fact", except in the papers of earlier releases."""
    id: str
    start: tuple[int, float, float]
    """The position (page, y, x)."""
    end: tuple[int, float, float]


@contextlib.contextmanager
def open_document(pdf: bytes) -> Iterator[Any]:
    """Yields a `pypdfium2.PdfDocument`; raises `ToolError` if it cannot be read."""
    import pypdfium2

    try:
        with contextlib.closing(pypdfium2.PdfDocument(pdf)) as document:
            yield document
    except (pypdfium2.PdfiumError, ValueError) as error:
        raise ToolError(f"the PDF cannot be read: {error}") from None


def read_chars(pdf: bytes) -> list[Char]:
    """Returns the visible characters in reading order, or raises `ToolError`."""
    from pypdfium2 import raw

    chars = []
    with open_document(pdf) as document:
        for number, page in enumerate(document, 1):
            height = page.get_height()
            text = page.get_textpage()
            x, y = ctypes.c_double(), ctypes.c_double()
            for i in range(text.count_chars()):
                code = raw.FPDFText_GetUnicode(text, i)
                char = chr(code) if 0 <= code <= 0x10FFFF else "\ufffd"
                generated = raw.FPDFText_IsGenerated(text, i) == 1
                if char.isspace() or char == "\u200b" or generated:
                    continue
                raw.FPDFText_GetCharOrigin(text, i, x, y)
                chars.append(Char(number, height - y.value, x.value, char))
            text.close()
            page.close()
    return chars


def extract_text(pdf: bytes) -> str:
    """Returns each page's text under a page-number header, or raises `ToolError`."""
    pages = []
    with open_document(pdf) as document:
        for number, page in enumerate(document, 1):
            textpage = page.get_textpage()
            lines = textpage.get_text_bounded().replace("\r\n", "\n")
            pages.append(f"[page {number} of {len(document)}]\n{lines}")
            textpage.close()
            page.close()
    return "\n\n".join(pages)


def parse_spans(queried: Sequence[Any]) -> list[Span]:
    """Parses Typst's query results, each [[kind, id, "start" | "end"], position]."""
    closed = []
    unclosed = []
    for (kind, name, edge), position in queried:
        point = (int(position["page"]), _pt(position["y"]), _pt(position["x"]))
        if edge == "start":
            unclosed.append((kind, name, point))
        else:
            i = max(i for i, o in enumerate(unclosed) if o[:2] == (kind, name))
            closed.append(Span(kind, name, unclosed.pop(i)[2], point))
    return closed


def _pt(length: str) -> float:
    return float(length.removesuffix("pt"))


def span_texts(spans: Sequence[Span], chars: Sequence[Char]) -> list[str]:
    """Returns each span's rendered text, without whitespace."""
    page, y, x = np.array([c[:3] for c in chars], np.float64).reshape(-1, 3).T
    texts = []
    for (p0, y0, x0), (p1, y1, x1) in ((s.start, s.end) for s in spans):
        first = (page == p0) & (abs(y - y0) <= TOLERANCE)
        last = (page == p1) & (abs(y - y1) <= TOLERANCE)
        below = (page > p0) | (page == p0) & (y > y0)
        above = (page < p1) | (page == p1) & (y < y1)
        after = np.where(first, x >= x0 - TOLERANCE / 4, below)
        before = np.where(last, x < x1 - TOLERANCE / 4, above)
        inside = np.flatnonzero(after & before).tolist()
        texts.append("".join(chars[i].text for i in inside))
    return texts


def first_difference(a: Sequence[Char], b: Sequence[Char]) -> str | None:
    """Describes the first differing character or position, or returns None."""
    order_a = sorted(a)
    order_b = sorted(b)
    for i, (char_a, char_b) in enumerate(zip(order_a, order_b, strict=False)):
        distance = max(abs(char_a.x - char_b.x), abs(char_a.y - char_b.y))
        is_same = (char_a.page, char_a.text) == (char_b.page, char_b.text)
        if not is_same or distance > TOLERANCE / 4:
            texts = f"{_excerpt(order_a, i)!r} instead of {_excerpt(order_b, i)!r}"
            return f"page {char_a.page}, {char_a.y:.0f} pt from the top: {texts}"
    if len(a) != len(b):
        return f"{len(a)} characters instead of {len(b)}"
    return None


def _excerpt(chars: Sequence[Char], i: int) -> str:
    low = max(0, i - 8)
    return "".join(c.text for c in chars[low : i + 12])
