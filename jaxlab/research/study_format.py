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
class StudyFormat:
    """A study's version, as named capabilities."""

    version: int

    @property
    def replays(self) -> bool:
        """Whether its calls act as today's do, apart from `tests_on_holdout`."""
        return self.version >= 4

    @property
    def tests_on_holdout(self) -> bool:
        """Whether every test of a program uses its holdout, not only `confirm`'s."""
        return self.version >= 5

    @property
    def measures_budgets(self) -> bool:
        """Whether steps, tokens and epochs are read from what a run logs."""
        return self.version >= 3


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
