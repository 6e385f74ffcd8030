"""The instruction vocabulary and length limits of browser and desktop environments."""

import re
from pathlib import Path

from jaxlab.rl.envs.api import PRINTABLE

MAX_TOKENS = 64
"""Maximum instruction length in tokens."""
MAX_CHARACTERS = 256
"""Maximum instruction length in characters."""
_WORDS = Path(__file__).with_name("vocabulary.txt").read_text().split("\n")
VOCABULARY: tuple[str, ...] = (
    *("", "\N{REPLACEMENT CHARACTER}"),  # PAD and UNKNOWN
    *PRINTABLE,
    *(word for word in _WORDS if len(word) > 1),
)
"""Tokens by id, for instructions and `Kind.TYPE`: all characters, and common words."""


def sanitize_instruction(utterance: object, quote_pattern: str = r"$^") -> str:
    """Returns untrusted text as printable ASCII of at most `MAX_CHARACTERS`.

    Other characters become question marks. The groups of the regular expression
    `quote_pattern` are put in quotation marks, so that `Kind.TYPE_FIELD` can type them.
    """
    text = utterance if isinstance(utterance, str) else ""
    text = " ".join(text[: 4 * MAX_CHARACTERS].split())
    text = "".join(c if c in PRINTABLE else "?" for c in text)
    return quote_groups(text, quote_pattern)[:MAX_CHARACTERS]


def quote_groups(text: str, pattern: str) -> str:
    """Puts the groups of a regular expression's first match in quotation marks."""
    if match := re.search(pattern, text):
        for group in range(match.re.groups, 0, -1):
            start, end = match.span(group)
            text = f'{text[:start]}"{text[start:end]}"{text[end:]}'
    return text
