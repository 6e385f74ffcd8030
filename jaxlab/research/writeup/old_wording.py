"""Keeps the generated text of earlier studies, so that they verify and replay."""

import re
import tomllib
from pathlib import Path

from jaxlab.research.study_format import StudyFormat

_PHRASES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))
_PATTERN = "|".join(map(re.escape, sorted(_PHRASES, key=len, reverse=True)))
_ASSUMPTIONS = {
    "before any had ended": "before any had started",
    "the plan's estimate of the power to detect it is": (
        "the power to detect it, estimated from the pilot, is"
    ),
    "since runs diverged, which is a result as well": (
        "since runs diverged; that is a result as well: these settings are unstable"
    ),
    "the varied settings may have no effect on the computation": (
        "the varied settings did not affect the computation. More seeds will not tell "
        "them apart"
    ),
    "consistent with the runs": (
        "consistent with the data, and more seeds would narrow this interval"
    ),
    "Other settings and data may give another result": (
        "The result holds for these settings and this data"
    ),
    "Sections that come from templates offer no mechanism": (
        "This text comes from templates, which offer no mechanism"
    ),
    "if all seeds share their evaluation data, the tests cannot detect overfitting "
    "to it": "the tests cannot detect overfitting to the evaluation data",
    "no such setting": "as in the config",
}
"""Today's phrases, and those before format 4, which stated more than a study knows."""


def reword(text: str, study_format: StudyFormat) -> str:
    """Returns generated text as a format worded it; pass nothing a user wrote."""
    if not study_format.states_only_known:
        for phrase, assumption in _ASSUMPTIONS.items():
            text = text.replace(phrase, assumption)
    if study_format.has_revised_wording:
        return text
    pattern = r"\{\w+:[^{}]*\}|" + _PATTERN  # placeholders contain the names of arms
    return re.sub(pattern, lambda match: _PHRASES.get(match[0], match[0]), text)
