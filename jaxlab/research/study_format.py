"""The versions of a study, and how the files of an earlier one are read.

Only a study of the latest version is resumed. An earlier one continues in a new study,
but still verifies and shows as it did. No other module compares versions.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

from jaxlab.errors import UserError

OPTION = "protocol"
"""The option under which a study's first event stores its version."""
REPLAYING_RELEASE = "0.9.0"
"""The last release that replays the studies of all earlier versions."""


@dataclasses.dataclass(frozen=True)
class _Since:
    """A capability that studies have from this version on."""

    version: int

    def __get__(self, study_format: StudyFormat | None, owner: type) -> bool:
        return (study_format or LATEST).version >= self.version


@dataclasses.dataclass(frozen=True)
class StudyFormat:
    """A study's version, as named capabilities."""

    version: int

    replays = _Since(4)
    """Its calls act as today's do, apart from `tests_on_holdout`."""
    tests_on_holdout = _Since(5)
    """Every test of a program uses its holdout, and not only `confirm`'s."""
    announces_interrupts = _Since(4)
    """An agent's transcript has a notice of each interrupt."""
    measures_budgets = _Since(3)
    """Steps, tokens and epochs are read from what a run logs."""
    rejects_single_points = _Since(2)
    """A single point is not drawn as a curve."""
    separates_configs = _Since(3)
    """Arms of different configs are not plotted as one sweep."""
    rejects_typed_citations = _Since(4)
    """A citation that is not a stored entry's key fails the paper's check."""


LATEST = StudyFormat(5)


def read_format(options: Mapping[str, Any]) -> StudyFormat:
    """Returns the format in a study's options; `UserError` if it is too new."""
    version = options.get(OPTION, 1)
    if version > LATEST.version:
        raise UserError(
            f"the study has format {version}, and this jaxlab reads up to "
            f"{LATEST.version}; upgrade jaxlab"
        )
    return StudyFormat(version)
