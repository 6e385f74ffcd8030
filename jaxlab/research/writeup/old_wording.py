"""Keeps the generated text of earlier studies, so that they verify and replay."""

import re
import tomllib
from pathlib import Path

from jaxlab.research.study_format import StudyFormat

_PHRASES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))
_PATTERN = "|".join(map(re.escape, sorted(_PHRASES, key=len, reverse=True)))


def reword(text: str, study_format: StudyFormat) -> str:
    """Returns generated text as a format worded it; pass nothing a user wrote."""
    if study_format.has_revised_wording:
        return text
    pattern = r"\{\w+:[^{}]*\}|" + _PATTERN  # placeholders contain the names of arms
    return re.sub(pattern, lambda match: _PHRASES.get(match[0], match[0]), text)
