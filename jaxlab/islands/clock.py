"""The group's token clock, and the lineage of an island's weights.

An island's clock is the fraction of the run's token budget that lies behind its
weights: `step / steps`. It advances with the island's own steps, and moves up to the
partner's in an exchange, together with the weights. So the group's clock is that of its
longest line of training, and all islands are at the same point of their schedules.
"""

import secrets
from collections.abc import Mapping
from typing import Any, NamedTuple

DIVERGED_ROUNDS = 4
"""Rounds that islands may always train apart and still be averaged."""
MAX_ANCESTORS = 256
ROOT = "weights:"
"""Prefix of an ancestor that names initial weights instead of an island."""


class Progress(NamedTuple):
    """An island's clock, and the lineage of its weights."""

    island: str
    """An ID that is unique in the group; see `make_id`."""
    step: int
    steps: int
    """The step at which the token budget is used up; it depends on the batch size."""
    ancestors: Mapping[str, int]
    """For other islands, the latest step whose weights have flowed into these."""


def is_unrelated(own: Progress, partner: Progress, round_steps: int) -> bool:
    """Returns whether two islands have trained apart for too long to be averaged."""
    shared = find_common_step(own, partner)
    if shared is None:
        return True
    behind = min(own.step, partner.step * own.steps // partner.steps)
    return behind - shared > max(shared, DIVERGED_ROUNDS * round_steps)


def rescale(progress: Progress, steps: int) -> Progress:
    """Converts a record to the steps of an island that has `steps` in all."""
    ancestors = {k: n * steps // progress.steps for k, n in progress.ancestors.items()}
    step = progress.step * steps // progress.steps
    return Progress(progress.island, step, steps, ancestors)


def find_common_step(a: Progress, b: Progress) -> int | None:
    """Returns the step of the latest common ancestor, in the steps of `a`."""
    ours = _lineage(a)
    theirs = _lineage(rescale(b, a.steps))
    return max((min(ours[k], theirs[k]) for k in ours if k in theirs), default=None)


def inherit_ancestors(own: Progress, partner: Progress) -> dict[str, int]:
    """Returns an island's ancestors after it has taken in the partner's weights."""
    ours = own.ancestors
    theirs = _lineage(rescale(partner, own.steps))
    latest = {k: max(ours.get(k, 0), theirs.get(k, 0)) for k in {*ours, *theirs}}
    # The initial weights always stay, since a new island knows no other ancestor.
    recent = sorted(latest, key=lambda k: (not k.startswith(ROOT), -latest[k], k))
    return {k: latest[k] for k in recent[:MAX_ANCESTORS]}


def adopt_progress(own: Progress, source: Progress) -> Progress:
    """Returns an island's record after it has taken the whole state of `source`."""
    step = max(own.step, rescale(source, own.steps).step)  # no clock runs backwards
    ancestors = inherit_ancestors(own._replace(ancestors={}), source)
    return own._replace(step=step, ancestors=ancestors)


def make_id(name: str) -> str:
    """Returns a new ID for an island. Each start has one, as it may repeat steps."""
    return f"{name}/{secrets.token_hex(4)}"


def island_name(island_id: str) -> str:
    """Returns the name in a result of `make_id`."""
    return island_id.partition("/")[0]


def list_islands(progress: Progress) -> set[str]:
    """Returns the IDs of the islands that have recently trained these weights."""
    return {k for k in _lineage(progress) if k and not k.startswith(ROOT)}


def decode_progress(fields: Any) -> Progress | None:
    """Parses `Progress._asdict()` from a peer or a file; None if it is invalid."""
    try:
        island, step, steps, ancestors = (fields[name] for name in Progress._fields)
        numbers = step, steps, *ancestors.values()
    except TypeError, KeyError, AttributeError:
        return None
    is_valid = all(type(n) is int and n >= 0 for n in numbers) and steps > 0
    if not (is_valid and isinstance(island, str)):
        return None
    return Progress(island, min(step, steps), steps, ancestors)


def _lineage(progress: Progress) -> dict[str, int]:
    return {**progress.ancestors, progress.island: progress.step}
