"""Finds the names and values in a line that a program printed.

A name is all the words before `=` or `:`, so `train loss` is not `loss`. Its value is
the whole word after that.

The worker imports this module, so it may import only the standard library.
"""

import ast
import json
import re
import warnings
from typing import Any, NamedTuple

_WORD = r"[^\W\d][\w./@-]*"
_NAME = rf"""
    (?<![\w./@=-])
    (?!(?:INFO|DEBUG|WARNING)\ )  # a log's level is no part of it
    (?P<name>{_WORD}(?:\ {_WORD}){{0,7}}(?:\ ?\(%\))?)
"""
_VALUE = r"""
    [\w.]+\((?:[^()]|\([^()]*\))+\)         # tensor(0.3, device='cuda:0')
  | \[[^\]]{0,99}\]*                        # [0.3, 0.4]
  | (?:(?![,;][^\d]|\.\.)[^\s|│±)\]}"'])*   # up to the punctuation around it
"""
_PAIR = re.compile(
    rf"""{_NAME} ["']? \s* [=:] \s* ["']? (?=(?P<value>{_VALUE}))""", re.VERBOSE
)
_SPACED_PAIR = re.compile(
    rf"{_NAME} [\s|│]+ (?=[-+−]?\.?\d|nan\b|-?inf\b) (?=(?P<value>{_VALUE}))",
    re.VERBOSE,
)
_CONTINUATION = re.compile(
    r"""\s? (?:->|=>|→|/|[x×*])\s?\d  # 0.3 -> 0.2, or 1.2 x 10^-3
      | \s (?:\d{3}\b(?![%/.]) | e[-+]\d)  # 12 345
      | \s (?:[kKMG]|thousand|[mb]illion|[nuµm]?s|sec|min|h|[kKMG]i?B)\b (?!\s*[=:])
    """,
    re.VERBOSE,
)
"""Matches the text after a number that would give it another value in another run."""
_NO_VALUE = re.compile(r"(?!nan$|inf$|none$|null$)[a-z]+|.*\.[a-z]{2,}", re.IGNORECASE)
"""Matches a word of prose, and a file such as `loss=0.25.ckpt`."""
_SOURCE_FILE = re.compile(r".*\.(py|cc|cpp|cu|c|h|go|rs)")


class Ambiguous(NamedTuple):
    """A value that has more than one reading."""

    text: str
    cause: str


def split_object(line: str) -> tuple[dict[str, Any], str]:
    """Returns a line's JSON object or Python dict, if any, and its other text."""
    start = line.find("{")
    end = line.rfind("}") + 1
    if not 0 <= start < end:
        return {}, line
    source = line[start:end]
    rest = f"{line[:start]} {{}} {line[end:]}"
    try:
        return json.loads(source), rest
    except ValueError, RecursionError:
        pass
    try:
        with warnings.catch_warnings(action="ignore"):  # of invalid escape sequences
            node = ast.parse(source, mode="eval").body
        return (_convert_dict(node), rest) if isinstance(node, ast.Dict) else ({}, line)
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return {}, line


def _convert_dict(node: ast.Dict) -> dict[str, Any]:
    """Returns a dict's items without evaluating them; a call remains its source."""
    items = {}
    for key, value in zip(node.keys, node.values, strict=True):
        if not isinstance(key, ast.Constant):
            raise ValueError("a key is no literal")
        if isinstance(value, ast.Dict):
            items[str(key.value)] = _convert_dict(value)
        elif isinstance(value, ast.Constant):
            items[str(key.value)] = value.value
        else:
            items[str(key.value)] = ast.unparse(value)
    return items


def find_pairs(line: str, is_spaced: bool = False) -> dict[str, str | Ambiguous]:
    """Returns the last value of each name, as in `loss=0.3` or `val loss: 0.3`.

    With `is_spaced`, it reads pairs such as `val loss 0.3` instead.
    """
    pairs = {}
    for match in (_SPACED_PAIR if is_spaced else _PAIR).finditer(line):
        value = match["value"].rstrip(",;.")
        # A log's prefix, such as train.py:31, has the form of a pair.
        if _NO_VALUE.fullmatch(value) or _SOURCE_FILE.fullmatch(match["name"]):
            continue
        if _CONTINUATION.match(line, match.end("value")):
            value = Ambiguous(line.strip(), "the text after the number may change it")
        pairs[match["name"]] = value
    return pairs
