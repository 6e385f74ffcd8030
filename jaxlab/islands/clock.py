"""The group's token clock, and the decisions that follow from it.

An island's clock is the fraction of the run's token budget that lies behind its
weights: `step / steps`. It advances with the island's own steps, and moves up to the
partner's in an exchange, together with the weights. So the group's clock is that of its
longest line of training, and all islands are at the same point of their schedules.

The island that is behind first closes a part of the distance to its partner, which
grows with its lag. Only the rest is averaged, so stale weights do not hold back fresh
ones. Both islands compute the same plan from the same two `Progress` records.
"""

import secrets
from collections.abc import Mapping
from fractions import Fraction
from typing import Any, NamedTuple

ADOPT_LAG_ROUNDS = 2
"""Lag, in rounds, from which an island's weights count for nothing."""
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


class MergePlan(NamedTuple):
    """One island's part in an exchange."""

    catch_up: tuple[float, float] = (0.0, 0.0)
    """The fractions by which this island and its partner each move towards the other's
    weights before averaging. Only the island that is behind moves, so at least one
    fraction is 0. An island with 1 adopts the other's weights."""
    skip: int = 0
    """Steps by which this island's clock advances."""
    fetch: bool = False
    """Whether this island takes the partner's whole train state instead."""


def plan_merge(own: Progress, partner: Progress, inner_steps: int) -> MergePlan:
    """Decides how an island merges with its partner, given both at the time of sending.

    The island that is behind takes the other's whole state if it has had less than half
    of the other's training, or if most of its training is not shared with the other:
    the average of unrelated models is worse than either.
    """
    unit = min(own.steps, partner.steps)  # the same on both sides
    behind, ahead = sorted((own, partner), key=rank)
    low, high = rescale(behind, unit), rescale(ahead, unit)
    # Messages are built between steps, so equal clocks may differ by one step.
    lag = max(high.step - low.step - 1, 0)
    catch_up = min(lag / (ADOPT_LAG_ROUNDS * inner_steps), 1.0)
    is_new = catch_up == 1 and lag > low.step
    fetch = is_new or is_unrelated(low, high, inner_steps)
    catch_up = 1.0 if fetch else catch_up
    if behind is not own:
        return MergePlan((0.0, catch_up))
    skip = 0 if fetch else lag * own.steps // unit
    return MergePlan((catch_up, 0.0), skip, fetch)


def is_unrelated(own: Progress, partner: Progress, inner_steps: int) -> bool:
    """Returns whether two islands have trained apart for too long to be averaged."""
    shared = find_common_step(own, partner)
    if shared is None:
        return True
    behind = min(own.step, partner.step * own.steps // partner.steps)
    return behind - shared > max(shared, DIVERGED_ROUNDS * inner_steps)


def rank(progress: Progress) -> tuple[Fraction, str]:
    """Returns a key that orders islands by their clocks, without ties."""
    return Fraction(progress.step, progress.steps), progress.island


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


def estimate_progress(own: Progress, outer_round: int, inner_steps: int) -> Progress:
    """Returns a record for a partner that sent only its round, as version 0.2 does."""
    first = max(outer_round, 0) * inner_steps
    step = min(max(own.step, first), first + inner_steps - 1, own.steps)
    return Progress("", step, own.steps, {own.island: min(step, own.step)})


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
    except (TypeError, KeyError, AttributeError):
        return None
    is_valid = all(type(n) is int and n >= 0 for n in numbers) and steps > 0
    if not (is_valid and isinstance(island, str)):
        return None
    return Progress(island, min(step, steps), steps, ancestors)


def _lineage(progress: Progress) -> dict[str, int]:
    return {**progress.ancestors, progress.island: progress.step}
