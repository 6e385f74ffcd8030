"""Ranks the models of two islands: by their health, and then by their work.

Work is counted as in a grow-only counter (Shapiro et al., 2011). Each island counts its
own steps, and an exchange takes the larger of two counts for each island. So no step
counts twice, on however many paths it has arrived.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from jaxlab.islands import clock
from jaxlab.islands.clock import Progress

GROWTH_POWER = 3
"""Weights that start at zero grow as time squared during a warmup, and then slower.
Diverging ones grow exponentially."""
GROWTH_MARGIN = 2.0
"""The factor by which the weights' norm may exceed that power law."""
EQUAL_WORK = 0.95
"""Counts arrive late, so a model with this fraction of another's work is as good."""

Rank = tuple[bool, float]


class Standing(NamedTuple):
    """The work in an island's model, and its health."""

    work: Mapping[str, float]
    """By island ID, its steps that these weights hold, as a fraction of a run."""
    is_healthy: bool = True
    norm: float = 0.0
    """The largest norm of the weights while they were healthy; 0 if none is known."""
    norm_at: float = 0.0
    """The fraction of the run at which it was last confirmed."""
    is_resumed: bool = False
    """Whether some of the work comes from a checkpoint with a stored lineage."""
    valid_from: int = 0
    """The step before which this island's checkpoints hold an unrelated model."""


def start_standing(progress: Progress) -> Standing:
    """Returns the standing of weights of which only the step is known."""
    work = progress.step / progress.steps
    return Standing({clock.ROOT: work} if work else {})


def rewind(standing: Standing, progress: Progress, step: int) -> Standing:
    """Estimates the standing that this run had at the checkpoint of an earlier `step`.

    `standing` and `progress` describe the later state. Every island's work is scaled by
    `step / progress.step`, and the checkpoint is assumed to be healthy.
    """
    fraction = min(step / max(progress.step, 1), 1.0)
    work = {island: fraction * count for island, count in standing.work.items()}
    return standing._replace(work=work, is_healthy=True)


def rank(standing: Standing) -> Rank:
    """Returns a key that is larger for the better model."""
    return standing.is_healthy, math.fsum(standing.work.values())


def is_clearly_better(own: Standing, other: Standing, late: float) -> bool:
    """Returns whether `own` outranks `other` by more than late counts could explain.

    `own` must hold more than `late` of work that `other` lacks. It must also still rank
    higher after its total work is scaled down by `EQUAL_WORK`.
    """
    is_healthy, work = rank(own)
    has_lead = measure_lead(own, other) > late
    return has_lead and (is_healthy, EQUAL_WORK * work) > rank(other)


def count_step(standing: Standing, progress: Progress) -> Standing:
    """Adds one step of the island of `progress`."""
    own = standing.work.get(progress.island, 0.0) + 1 / progress.steps
    return standing._replace(work={**standing.work, progress.island: own})


def merge_work(own: Standing, partner: Standing) -> Standing:
    """Returns an island's standing after it has taken in the partner's weights."""
    work = dict(own.work)
    for island, count in partner.work.items():
        work[island] = max(work.get(island, 0.0), count)
    largest = sorted(work, key=lambda x: (-work[x], x))[: clock.MAX_ANCESTORS]
    return own._replace(
        work={island: work[island] for island in largest},
        is_resumed=own.is_resumed or partner.is_resumed,
    )


def measure_lead(own: Standing, other: Standing) -> float:
    """Returns a lower bound on the work that `own` holds and `other` lacks.

    Any count may be out of date. So among the island IDs that both standings have, only
    the largest lead is counted. The work of IDs that only `own` has is counted in full,
    since each restart divides an island's work among more IDs.
    """
    leads = [n - other.work[x] for x, n in own.work.items() if x in other.work]
    unknown = [n for x, n in own.work.items() if x not in other.work]
    return max([0.0, *leads]) + math.fsum(unknown)


def check_norm(standing: Standing, norm: float, progress: Progress) -> Standing:
    """Marks weights as diverged if their norm is not finite, or has grown too fast."""
    now = progress.step / progress.steps
    usual = math.inf
    if standing.norm and standing.norm_at:
        usual = standing.norm * max(now / standing.norm_at, 1.0) ** GROWTH_POWER
    if not math.isfinite(norm) or norm > GROWTH_MARGIN * usual:
        return standing._replace(is_healthy=False)
    if norm <= usual:  # weights that have shrunk may grow back
        return standing._replace(norm=max(norm, standing.norm), norm_at=now)
    return standing


def encode_record(progress: Progress, standing: Standing) -> dict[str, Any]:
    """Returns both as JSON, in the form that stored lineages have."""
    *listed, is_resumed, valid_from = standing
    named = {"is_resumed": is_resumed, "valid_from": valid_from}
    return progress._asdict() | {"standing": listed} | named


def decode_standing(record: Mapping[str, Any], progress: Progress) -> Standing:
    """Parses `encode_record`; a lineage of 0.5 or of rounds has only its step."""
    try:
        work, is_healthy, norm, norm_at = record["standing"]
        numbers = norm, norm_at, *work.values()
    except KeyError, AttributeError, TypeError, ValueError:
        return start_standing(progress)
    if not all(type(x) is float and 0 <= x < math.inf for x in numbers):
        return start_standing(progress)
    valid_from = record.get("valid_from")
    return Standing(
        {str(k): x for k, x in work.items()},
        bool(is_healthy),
        norm,
        norm_at,
        bool(record.get("is_resumed")),
        valid_from if type(valid_from) is int else 0,
    )
