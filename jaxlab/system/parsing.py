"""Decodes text and parses numbers, as programs, people and spreadsheets write them.

A number is read whole, or `ValueError` gives the cause. A study's worker imports this
module without site packages, so it may import only the standard library.
"""

import contextlib
import io
import json
import re
from collections.abc import Iterable
from typing import Any

_MINUS_SIGNS = "\u2212\u2010\u2011\u2012\u2013\ufe63"
_DIGIT_SPACES = "\xa0\u2007\u2009\u202f"
NUMERAL = (
    rf"[-+{_MINUS_SIGNS}]?(?:\d|\.\d)"
    rf"(?:\d|\.(?!\.)|[,_'’{_DIGIT_SPACES}](?=\d)|[eE][-+{_MINUS_SIGNS}]?\d)*"
)
"""A pattern for the digits of a number in running text, with all their separators."""

_TO_ASCII = (
    dict.fromkeys(map(ord, _MINUS_SIGNS), "-")
    | dict.fromkeys(map(ord, _DIGIT_SPACES), " ")
    | {ord("’"): "'"}
    # Full-width forms only: NFKC would also turn 10² into 102.
    | {code: chr(code - 0xFEE0) for code in range(0xFF01, 0xFF5F)}
)
_ANSI_ESCAPE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\a\x1b]*(?:\a|\x1b\\)|\(B)")

_GROUPED = re.compile(
    r"[1-9]\d{0,2}(?P<mark>[,.' ])\d{3}(?:(?P=mark)\d{3})*(?!\d)"
    r"|[1-9]\d?(?:,\d\d)+,\d{3}(?!\d)"  # lakhs and crores
)
_DOUBTFUL = re.compile(r"[-+]?[1-9]\d{0,2}([.,])\d{3}")
"""Matches a number whose only mark may separate decimals or thousands."""
_SCALAR = re.compile(
    r"(?:[\w.]*(?:tensor|array|decimal|double|float\d*|int\d*)\(|(?=\[))"
    r"[\[\s']*(?P<number>[^\s,'\[\]()]+)[\]\s']*"
    r"(?:(?:,\s*\w+=.*)?\)|(?<=\]))",
    re.IGNORECASE,
)
"""Matches the repr of one number, such as `tensor([0.3], device='cuda:0')`."""


def open_text(
    binary: Any, encoding: str | None = None, errors: str = "strict"
) -> io.TextIOWrapper:
    """Opens bytes as text, without a byte order mark; a line feed ends each line.

    With `encoding` None, the first bytes decide between UTF-8, UTF-16 and UTF-32.
    """
    stream = io.BufferedReader(binary)
    head = stream.peek(4)[:4]
    if encoding is None:
        # A log that was truncated while it was open starts with zeros.
        encoding = json.detect_encoding(head) if any(head) else "utf-8"
    elif head.startswith(mark := "\ufeff".encode(encoding, "ignore")):
        stream.read(len(mark))
    return io.TextIOWrapper(stream, encoding, errors)


def decode_text(body: bytes, errors: str = "replace") -> str:
    """Returns all that `open_text` reads from these bytes."""
    return open_text(io.BytesIO(body), errors=errors).read()


def remove_escapes(text: str) -> str:
    """Removes a terminal's escape sequences, such as colors."""
    return _ANSI_ESCAPE.sub("", text)


def split_terminal_lines(text: str) -> list[str]:
    """Splits output into lines without colors; each redrawn progress bar is a line."""
    return re.split(r"\r\n?|\n|\x08+", remove_escapes(text))


def find_decimal_mark(texts: Iterable[str]) -> str:
    """Returns the decimal mark, "." or ",", that the numbers in `texts` use.

    The first unambiguous number decides: `0,25` does, but `1,234` does not. Returns ""
    if there is no such number.
    """
    for text in texts:
        numeral = re.search(NUMERAL, text.translate(_TO_ASCII))
        if numeral is None or _DOUBTFUL.fullmatch(numeral[0]):
            continue
        marks = re.findall(r"[.,]", numeral[0])
        if len(marks) == 1 or len(set(marks)) == 2:
            return marks[-1]
        if marks and _GROUPED.fullmatch(numeral[0].lstrip("+-")):
            return "." if marks[0] == "," else ","
    return ""


def parse_number(text: str, decimal: str = "") -> int | float:
    """Parses a number without a unit, or the repr of an array that holds one.

    Args:
        text: for example `1_000`, `12,345.0`, `0,25`, `nan` or `np.float64(0.3)`.
        decimal: the decimal mark, if it is known. It decides only what `1,234` and
            `1.234` mean. Without it, the first is an error and the second is 1.234.

    Raises:
        ValueError: the text is not exactly one number.
    """
    text = text.strip() if text.isascii() else text.translate(_TO_ASCII).strip()
    if text.endswith((")", "]")) and (scalar := _SCALAR.fullmatch(text)):
        return _parse_literal(scalar["number"])
    if doubtful := _DOUBTFUL.fullmatch(text):
        if doubtful[1] == "," and not decimal:
            raise ValueError("its comma may mark decimals or thousands")
        is_decimal = doubtful[1] == (decimal or ".")
        return _parse_literal(text.replace(doubtful[1], "." if is_decimal else ""))
    with contextlib.suppress(ValueError):
        return _parse_literal(text)

    sign = text[:1] if text.startswith(("+", "-")) else ""
    digits = text.removeprefix(sign)
    if grouped := _GROUPED.match(digits):
        rest = digits[grouped.end() :]
        if not rest.startswith(grouped["mark"] or ","):
            digits = re.sub(r"\D", "", grouped[0]) + rest
        # In 1,234e5, the comma is as doubtful as in 1,234.
        if rest[:1] in ("e", "E") and _DOUBTFUL.fullmatch(grouped[0]):
            digits = f"{parse_number(grouped[0], decimal)}{rest}"
    return _parse_literal(sign + digits.replace(",", "."))


def _parse_literal(text: str) -> int | float:
    try:
        return int(text) if text.isdecimal() else float(text)
    except ValueError:
        raise ValueError("it is not one number") from None
