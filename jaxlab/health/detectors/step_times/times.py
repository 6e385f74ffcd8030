"""The detectors' input and output: step times and findings.

Shape suffixes in names: t is the step, n the rank.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np


class StepTimes(NamedTuple):
    """Durations in seconds of T consecutive or sampled steps; NaN where unknown."""

    steps: np.ndarray
    """int[T]: step numbers, which only label the findings; they may restart or skip."""
    seconds: np.ndarray
    """float[T]: the job's step time, from one step's end to the next one's."""
    own: np.ndarray | None = None
    """float[T, n]: each rank's own work: the step time less its wait for peers."""
    causes: Mapping[str, np.ndarray] | None = None
    """float[T, n] by name: disjoint parts of each rank's step time. The names are
    input, compilation, gc, checkpoint, host, device, peers, and the user's sections. A
    missing name counts as zero. The detectors subtract planned work from the step time:
    checkpoint, evaluation and pause."""
    loss: np.ndarray | None = None
    """float[T]: the training loss; NaN for steps in which it was not read."""
    ranks: tuple[int, ...] | None = None
    """The rank of each column; None: 0 to n - 1."""

    @property
    def rank_ids(self) -> tuple[int, ...]:
        """The rank of each column; empty if there are no times by rank."""
        tables = [self.own, *(self.causes or {}).values()]
        n = next((x.shape[1] for x in tables if x is not None), 0)
        return self.ranks or tuple(range(n))


class Finding(NamedTuple):
    """An anomaly and its cost. `str(finding)` is its one-sentence description."""

    kind: str
    """straggler, slowdown, drift, periodic_stall, stall, recompilation, input_stall,
    garbage_collection, loss_spike or, from the monitor, hang."""
    ranks: tuple[int, ...]
    """The responsible ranks; empty if all are affected alike, or they take turns."""
    first_step: int
    last_step: int
    """The last affected step that had been seen when the finding was made."""
    seconds_lost: float
    """Wall-clock time that the job lost from `first_step` to `last_step`."""
    message: str = ""
    cause: str | None = None
    """The name in `StepTimes.causes` that explains most of the loss, if any."""

    def __str__(self) -> str:
        return self.message


def slice_times(times: StepTimes, rows: slice | np.ndarray) -> StepTimes:
    """Selects steps by position."""
    steps, seconds, own, causes, loss, ranks = times
    return StepTimes(
        steps[rows],
        seconds[rows],
        None if own is None else own[rows],
        causes and {name: x_tn[rows] for name, x_tn in causes.items()},
        None if loss is None else loss[rows],
        ranks,
    )


def concatenate_times(parts: Sequence[StepTimes]) -> StepTimes:
    """Joins step times in order. Ranks that a part lacks get NaN, and causes zero."""
    steps = np.concatenate([part.steps for part in parts])
    seconds = np.concatenate([part.seconds for part in parts])
    ranks = sorted({rank for part in parts for rank in part.rank_ids})

    own = None
    own_tables = [part.own for part in parts]
    if any(table is not None for table in own_tables):
        own = _join_by_rank(parts, own_tables, ranks, default=np.nan)

    causes = {}
    causes_by_part = [part.causes or {} for part in parts]
    for name in dict.fromkeys(itertools.chain.from_iterable(causes_by_part)):
        tables = [part_causes.get(name) for part_causes in causes_by_part]
        causes[name] = _join_by_rank(parts, tables, ranks, default=0.0)

    return StepTimes(
        steps=steps.astype(np.int64),
        seconds=seconds.astype(np.float64),
        own=own,
        causes=causes or None,
        loss=_join_losses(parts),
        ranks=tuple(ranks) or None,
    )


def _join_by_rank(
    parts: Sequence[StepTimes],
    tables: Sequence[np.ndarray | None],
    ranks: Sequence[int],
    default: float,
) -> np.ndarray:
    """Stacks one table of each part into float[T, n], with a column for each rank.

    Where a part's table is None, its own ranks get `default`. Other ranks get NaN.
    """
    column_of = {rank: i for i, rank in enumerate(ranks)}
    total = sum(len(part.steps) for part in parts)
    out_tn = np.full((total, len(ranks)), np.nan)
    start = 0
    for part, table_tn in zip(parts, tables, strict=True):
        end = start + len(part.steps)
        columns = [column_of[rank] for rank in part.rank_ids]
        out_tn[start:end, columns] = default if table_tn is None else table_tn
        start = end
    return out_tn


def _join_losses(parts: Sequence[StepTimes]) -> np.ndarray | None:
    """Concatenates the losses, with NaN where a part has no losses.

    Returns None if no part has losses.
    """
    if all(part.loss is None for part in parts):
        return None
    losses = []
    for part in parts:
        if part.loss is None:
            losses.append(np.full(len(part.steps), np.nan))
        else:
            losses.append(part.loss)
    return np.concatenate(losses)
