"""Compares releases of jaxlab, so that a stored run can keep the behavior of its own.

A run records the release that began it, in `data.release` of its config. Where a later
release would give such a run other data or other results, the code asks `is_before`.
"""

import re

from jaxlab.errors import ConfigError

CURRENT = "0.11"
"""The start of `jaxlab.__version__`; a patch release changes no behavior."""


def parse_release(release: str) -> tuple[int, int]:
    """Returns the numbers of a release such as "0.8"; raises ConfigError otherwise."""
    match = re.fullmatch(r"([0-9]{1,4})\.([0-9]{1,4})(\.[0-9]+)?", release)
    if match is None:
        raise ConfigError(
            f"the release is {release!r:.40}; name one of jaxlab, such as {CURRENT}"
        )
    return int(match[1]), int(match[2])


def is_before(release: str, other: str) -> bool:
    """Returns whether `release` is earlier than `other`."""
    return parse_release(release) < parse_release(other)
