"""Converts TeX mathematics to Typst, by way of latex2mathml's MathML.

Every symbol is written as an escape or a string, so a formula cannot run Typst code.
"""

import html
import re
from collections.abc import Callable
from typing import Any

from jaxlab.research.types import ToolError
from jaxlab.research.writeup.claim_lint import PLACEHOLDER

_ACCENTS = {"^": "hat", "~": "tilde", "¯": "macron", "―": "overline", "→": "arrow"}
_ACCENTS |= {"˙": "dot", "¨": "dot.double", "⏞": "overbrace", "⏟": "underbrace"}
_SCRIPTS = {"msub": "b", "msup": "t", "msubsup": "bt"}
_SCRIPTS |= {"munder": "b", "mover": "t", "munderover": "bt"}
_STYLES = {"normal": "upright", "bold": "bold", "bold-italic": "bold", "script": "cal"}
_STYLES |= {"double-struck": "bb", "sans-serif": "sans", "monospace": "mono"}
_PRIMES = "′″‴"
_WITH_LIMITS = ("lim", "max", "min", "sup", "inf", "argmax", "argmin")
_REWRITES = (
    (r"\\(begin|end)\{(align|aligned|equation|gather|gathered|split)\*?\}", ""),
    (r"\\(nonumber|notag)\b|\\label\{[^{}]*\}", ""),
    (r"\\operatorname\*", r"\\operatorname"),
    (r"\\arg *\\?(max|min)(?![a-z])", r"\\operatorname{arg\1}"),
    (r"\\arg(?![a-z])", r"\\operatorname{arg}"),
    (r"\\tag\{([^{}]*)\}", r"\\qquad\\text{(\1)}"),
)
"""Forms that latex2mathml lacks, or for which it numbers the lines."""
_SLOT = 0xE000  # private-use characters stand in for placeholders


def quote(text: str) -> str:
    """Quotes text as a Typst string literal, in which nothing is markup."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return f'"{escaped}"'


def to_typst(tex: str, render_placeholder: Callable[[str], str]) -> str:
    """Returns a formula as Typst math, or raises `ToolError` if it is malformed."""
    from latex2mathml.converter import convert_to_element

    slots = [match[0] for match in PLACEHOLDER.finditer(tex)]
    source = PLACEHOLDER.sub(
        lambda m: rf"\text{{{chr(_SLOT + slots.index(m[0]))}}}", tex
    )
    for pattern, replacement in _REWRITES:
        source = re.sub(pattern, replacement, source)
    bare = re.sub(r"\\.", "", source)
    try:
        if bare.count("{") != bare.count("}") or "^^" in bare:
            raise ToolError("its braces or superscripts do not match")
        root = convert_to_element(source, display="block")
        typst = _convert(root)
    except Exception as error:  # latex2mathml's errors have no common base
        reason = error if isinstance(error, ToolError) else type(error).__name__
        raise ToolError(f"the formula {tex.strip()[:50]!r}: {reason}") from None
    for i, slot in enumerate(slots):
        typst = typst.replace(quote(chr(_SLOT + i)), f"#[{render_placeholder(slot)}]")
    return typst


def _text(element: Any) -> str:
    return html.unescape(element.text or "")


def _convert(element: Any) -> str:
    tag = element.tag
    # Typst needs an empty string where an argument is empty.
    parts = [_convert(child) or '""' for child in element]
    if tag in ("mi", "mo", "mn", "mtext") and not parts:
        style = _STYLES.get(element.get("mathvariant"))
        leaf = _convert_leaf(element)
        return f"{style}({leaf})" if style and leaf else leaf
    if tag in _SCRIPTS:
        return _convert_scripts(element, parts)
    if tag == "mspace":
        return _convert_space(element)
    if tag == "mtable":
        return _convert_matrix(element)
    if tag == "mfrac" and element.get("linethickness") == "0":  # as in a binomial
        return f"vec(delim: #none, {parts[0]}, {parts[1]})"
    if tag == "mfrac":
        return f"frac({parts[0]}, {parts[1]})"
    if tag == "mroot":  # MathML has the index last, Typst first
        return f"root({parts[1]}, {parts[0]})"
    return _join(element, parts)


def _convert_scripts(element: Any, parts: list[str]) -> str:
    """Converts a base with an accent, primes, or scripts beside, below or above it."""
    tag = element.tag
    mark = _text(element[1])
    base = parts[0]
    if tag == "munder" and mark == "―":
        return f"underline({base})"
    if tag in ("mover", "munder") and mark in _ACCENTS:
        return f"{_ACCENTS[mark]}({base})"
    if tag == "msup" and mark and mark in _PRIMES:
        return f"attach({base}, tr: primes(#{1 + _PRIMES.index(mark)}))"
    if tag in ("munder", "mover", "munderover"):
        base = f"limits({base}, inline: #false)"
    scripts = []
    for position, script in zip(_SCRIPTS[tag], parts[1:], strict=True):
        scripts.append(f"{position}: {script}")
    return f"attach({base}, {', '.join(scripts)})"


def _convert_space(element: Any) -> str:
    if element.get("linebreak"):
        return "\\ "
    width = element.get("width", "")
    if re.fullmatch(r"-?[\d.]+em", width):  # it becomes code, so nothing else may pass
        return f"#h({width})"
    return ""


def _convert_matrix(element: Any) -> str:
    rows = []
    for row in element:
        cells = [_convert(cell) or '""' for cell in row]
        rows.append(", ".join(cells))
    options = "delim: #none, column-gap: #1em"
    if element.find("*/*[@columnalign='left']") is not None:
        options += ", align: #left"
    return f"mat({options}, {'; '.join(rows)})"


def _join(element: Any, parts: list[str]) -> str:
    """Joins a row's parts, and scales the delimiters of its matrices and of itself."""
    for i, child in enumerate(element):
        if child.tag == "mtable" and 0 < i < len(parts) - 1:
            if _text(element[i - 1]) in set("([{|‖") and element[i + 1].tag == "mo":
                parts[i - 1] = f"lr({parts[i - 1]}"
                parts[i + 1] = f"{parts[i + 1]})"
    row = "".join(parts)
    if parts and element[0].get("fence") == "true" and not row.startswith("lr("):
        row = f"lr({row})"
    wrapper = {"msqrt": "sqrt", "mphantom": "std.hide"}.get(element.tag)
    return f"{wrapper}({row})" if wrapper else row


def _convert_leaf(element: Any) -> str:
    text = _text(element)
    if element.tag == "mtext":
        text = re.sub(r"\\([%&_#$])", r"\1", text)
    if "\\" in text and text != "\\":
        raise ToolError(f"unknown command {text}")
    if element.text == "&":  # an alignment point; `\&` is an entity
        return "&"
    if not text:
        return ""
    if element.tag in ("mn", "mtext"):
        return f"upright({quote(text)})"
    if len(text) > 1 and text[0].isalpha():
        return f"op({quote(text)}, limits: #{str(text in _WITH_LIMITS).lower()})"
    return "".join(f"\\u{{{ord(char):x}}}" for char in text)
