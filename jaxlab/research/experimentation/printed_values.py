"""Finds the names and values in a line that a program printed.

The worker imports this module, so it may import only the standard library.
"""

import ast
import json
import re
import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple

from jaxlab.system.parsing import NUMERAL, UNIT

_NO_NAME = r"(?![\w/]*\s*[=:])"
_VALUE = rf"""
    [\w.]+\((?:[^()]|\([^()]*\))+\)                 # tensor(0.3, device='cuda:0')
  | \[[^\]]{{0,99}}\]* | [\w.]+\([\[\d]\S* | <\w+  # a list, or a repr that goes on
  | {NUMERAL}
    # Whatever may change the number's meaning belongs to it, and is parsed or rejected.
    (?: [\w%²³⁰-⁻] | \.(?=\w) | [-:^*×·](?=[-+−]?\d) | \+(?=\d) | ×
      | \ ?/\ ?{NUMERAL}                            # 9871/10000
      | /[A-Za-z]+\b{_NO_NAME}                      # 120/s
      | \ ?[x×*·]\ ?10(?=[\^*²³⁰-⁻]) | \ [eE][-+−]\d  # 1.2 x 10^-3
      | \ ?(?:->|=>|→)\ ?{NUMERAL}                  # 0.3 -> 0.2
      | \ (?:[kKMGB]|thousand|[mb]illion)\b{_NO_NAME}
      | (?<=\d)[\ \xa0\u202f](?=[%/\w]){UNIT}(?<!\ )(?!\w){_NO_NAME}
      | (?:(?<=\d[hm])|(?<=\d\ h)|(?<=min))\ \d+\ ?(?:m|min|s|sec)\b  # 1h 20m
    )*
  | (?i:[-+−]?(?:nan|inf|infinity)|none|null|n/?a|error|failed|undefined|unknown)\b%?
  | [-–—?<>~≈≤≥$€£(,∞]+\ ?[\d.]*(?![^\W\d])\S*      # <0.001
  | $
"""
_PAIR = (
    r"""(?<![\w./-])(?P<name>{name})["']?\s*{separator}\s*["']?(?=(?P<value>{value}))"""
)
_ANY_PAIR = re.compile(
    _PAIR.format(name=r"[A-Za-z_][\w./-]*", separator="[=:：]", value=_VALUE),
    re.VERBOSE,
)
_FILE_NAME = re.compile(r"\S*\.(?![eE][-+]?\d)[A-Za-z]\w+")
_SOURCE_LINE = re.compile(r"\S+\.(py|cc|cpp|cu|c|h|go|rs):")
_SPACED_THOUSANDS = re.compile(r"[-+−]?[1-9]\d{0,2}(?: \d{3})+(?![\d%/])")
_HELD_OUT = re.compile(r"val|valid|validation|test|eval|dev|holdout", re.IGNORECASE)


class Ambiguous(NamedTuple):
    """A value that has more than one reading."""

    text: str
    cause: str


def compile_pair_patterns(name: str) -> Iterator[re.Pattern[str]]:
    """Yields patterns for a name and its value, from the strictest to the loosest.

    The name is spelled exactly, or in any case and with spaces for underscores. At
    last, a space alone may separate it from a number. Each is compiled only if needed,
    since that takes a good part of a worker's time.
    """
    words = map(re.escape, re.split(r"[\s_]+", name.strip()))
    loose = "(?i:" + r"[\s_]+".join(words) + r")(?:\ ?\(%\))?"
    forms = (
        (re.escape(name), "[=:：]"),
        (loose, "[=:：]"),
        (loose, rf"[\s│|](?=\s*(?:{NUMERAL}|(?i:nan|inf)\b|[\w.]+\())"),
    )
    for n, s in forms:
        yield re.compile(_PAIR.format(name=n, separator=s, value=_VALUE), re.VERBOSE)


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
    except (ValueError, RecursionError):
        pass
    try:
        with warnings.catch_warnings(action="ignore"):  # of invalid escape sequences
            node = ast.parse(source, mode="eval").body
        return (_convert_dict(node), rest) if isinstance(node, ast.Dict) else ({}, line)
    except (SyntaxError, ValueError, RecursionError, MemoryError):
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


def find_pairs(line: str) -> dict[str, str | Ambiguous]:
    """Returns the last value of each one-word name, as in `loss=0.3` or `loss: 0.3`."""
    return {match["name"]: value for match, value in _iter_values(_ANY_PAIR, line)}


def find_value(pattern: re.Pattern[str], line: str) -> str | Ambiguous | None:
    """Returns the last value for one of `compile_pair_patterns`, or None."""
    by_qualifier = {}
    qualifier = ""
    for match, value in _iter_values(pattern, line):
        before = re.search(r"\b([A-Za-z]+) +$", line[: match.start()][-40:])
        qualifier = before[1] if before else ""
        by_qualifier[qualifier] = value
    # After the training loss, the validation loss is what a study is about.
    if len(set(by_qualifier.values())) > 1 and not _HELD_OUT.fullmatch(qualifier):
        cause = "the line has several, so add the word before it to `metric`"
        return Ambiguous(line.strip(), cause)
    return by_qualifier.get(qualifier)


def _iter_values(
    pattern: re.Pattern[str], line: str
) -> Iterator[tuple[re.Match[str], str | Ambiguous]]:
    for match in pattern.finditer(line):
        value = match["value"]
        if _FILE_NAME.fullmatch(value) and not value.endswith(")"):
            continue  # a checkpoint, such as loss=0.25.ckpt
        if _SOURCE_LINE.fullmatch(match[0]):
            continue  # a log's prefix, such as train.py:31
        if spaced := _SPACED_THOUSANDS.match(line, match.start("value")):
            yield match, Ambiguous(spaced[0], "it may be one number or several")
        else:
            # A full stop ends the sentence, but "1." is a float.
            yield match, value if value[:-1].isdecimal() else value.removesuffix(".")
