"""Profiles: the hyperparameters and the data offset that islands compare.

A profile is stored in its island's lease, under the key `profile`.
"""

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

ANYTHING = "*"
"""In `may_differ`, stands for every setting."""


class Profile(NamedTuple):
    """An island's description of its training. Field names are JSON keys."""

    steps: int
    step_tokens: int
    settings: Mapping[str, Any]
    """JSON values by dotted name, such as `optimizer.lr`."""
    may_differ: tuple[str, ...] = ()
    """Settings, or groups of them such as `optimizer`, that need not be equal."""
    offset: float | None = None
    """Data offset in epochs, once it is assigned."""


class Difference(NamedTuple):
    """A setting in which two islands differ."""

    setting: str
    own: Any
    other: Any
    is_allowed: bool

    def describe(self, other_name: str) -> str:
        """Returns both values and, unless the difference is allowed, the remedy."""
        text = (
            f"island {other_name} has {self.setting} {self.other}, but this one has "
            f"{self.own}"
        )
        remedy = f"use the same on both, or pass --island.may-differ {self.setting}"
        return text if self.is_allowed else f"{text}: {remedy}"


def find_differences(own: Profile | None, other: Profile | None) -> list[Difference]:
    """Returns the settings that differ. `steps` may, if the token budgets are equal."""
    if own is None or other is None:
        return []
    values = {k: (v, other.settings.get(k, v)) for k, v in own.settings.items()}
    gap = abs(own.steps * own.step_tokens - other.steps * other.step_tokens)
    if gap >= max(own.step_tokens, other.step_tokens):
        values["steps"] = own.steps, other.steps
    allowed = own.may_differ + other.may_differ
    return [
        Difference(name, a, b, any(covers(pattern, name) for pattern in allowed))
        for name, (a, b) in values.items()
        if a != b
    ]


def covers(pattern: str, setting: str) -> bool:
    """Returns whether an entry of `may_differ` applies to a setting."""
    return pattern in (ANYTHING, setting) or setting.startswith(f"{pattern}.")


def decode_profile(lease: bytes) -> Profile | None:
    """Returns the profile in an encoded lease; None if it has no valid one."""
    try:
        fields = json.loads(lease)["profile"]
        return Profile(
            int(fields["steps"]),
            int(fields["step_tokens"]),
            dict(fields["settings"]),
            tuple(map(str, fields["may_differ"])),
            None if fields["offset"] is None else float(fields["offset"]),
        )
    except ValueError, TypeError, KeyError, OverflowError, RecursionError:
        return None
