"""Reads the rows in TensorBoard's event files, from the scalars' wall times."""

import os
import re

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.columns import EVALUATION, find_role, normalize_name
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows
from jaxlab.storage import AnyPath
from jaxlab.storage.event_files import read_scalars

Series = dict[str, np.ndarray]
"""float[points, 3] by tag: the wall time, the step and the value."""


def read_run(files: list[AnyPath]) -> tuple[str, Series]:
    """Returns the folder of the training run, and its scalars.

    Raises:
        UserError: there are no scalars, or several runs.
    """
    runs: dict[str, dict[str, list]] = {}
    for file in files:
        for tag, *point in read_scalars(file):
            runs.setdefault(str(file.parent), {}).setdefault(tag, []).append(point)
    names = [x for x in runs if not EVALUATION.match(os.path.basename(x))] or [*runs]
    if not names:
        raise UserError(f"{files[0]} has no step times, because it has no scalars")
    if len(names) > 1:
        raise UserError(f"there are {len(names)} runs; name one, such as {names[-1]}")
    series = {tag: np.array(sorted(points)) for tag, points in runs[names[0]].items()}
    return names[0], series


def choose_rows(series: Series, ledger: Ledger) -> Rows:
    """Returns a row for each point of the scalar that was logged most often."""

    def rank_tag(tag: str) -> tuple:
        # Megatron also logs each scalar against the number of samples.
        steps = np.unique(series[tag][:, 1])
        is_evaluation = bool(EVALUATION.search(tag))
        return is_evaluation, -len(steps), _rank_loss_tag(tag), steps[-1]

    tag = min(series, key=rank_tag)
    clock, step, _ = series[tag].T
    loss = None
    losses = [x for x in series if _rank_loss_tag(x) < 2 and not rank_tag(x)[0]]
    if losses:
        loss_tag = min(losses, key=rank_tag)
        loss = _align_losses(series[loss_tag], clock, step)
        if loss_tag != tag:
            ledger.note(f"{loss_tag} is read as the loss")
    name = f"the wall time of {tag} in {ledger.name}"
    ledger.total = len(step)
    line = 1.0 + np.arange(len(step))
    return Rows({"step": "step", "clock": name}, line, step, clock=clock, loss=loss)


def _rank_loss_tag(tag: str) -> int:
    """Returns 0 for a usual name of the loss, 1 for another loss, and otherwise 2."""
    role, _ = find_role(normalize_name(tag)) or ("", 0)
    if role == "loss":
        return 0
    return 1 if re.search(r"loss$|^loss(es)?/", tag.lower()) else 2


def _align_losses(
    points: np.ndarray, clock: np.ndarray, step: np.ndarray
) -> np.ndarray:
    """Returns the loss of each row; NaN for a row that has none.

    `points` has the wall time, step and value of each loss, and `clock` and `step`
    describe the rows. Step numbers may repeat, so a loss goes only to the row just
    before or just after it in time, and only if that row has the same step. A loss that
    is not finite becomes infinity.
    """
    loss_clock, loss_step, value = points.T
    value = np.where(np.isfinite(value), value, np.inf)
    loss = np.full(len(step), np.nan)
    # Rows may share a time stamp, so ties are ordered by the step.
    later = np.searchsorted(clock + 1j * step, loss_clock + 1j * loss_step)
    for row in (later - 1, later):
        row = row.clip(0, len(step) - 1)
        fits = step[row] == loss_step
        loss[row[fits]] = value[fits]
    return loss
