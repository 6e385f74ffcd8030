"""Reads the rows in tqdm's progress bars, of which each drawing is a line.

Several ranks may draw the same bar without labels. Each counts the time since it has
reached the loop, so their clocks differ by constants. At any step, the highest time is
that of the rank that came first, and only its rows are kept.

Shape suffixes in names: r is the row.
"""

import re
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.offline.reading.columns import EVALUATION, Columns
from jaxlab.health.offline.reading.formats.cells import Record, parse_rows
from jaxlab.health.offline.reading.formats.lines import TextFile
from jaxlab.health.offline.reading.formats.text_logs import LABEL, LOSS
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Rows
from jaxlab.health.offline.reading.steps.counters import keep_one_rank

_BAR = re.compile(
    r"\b(?P<step>\d+)(?:/(?P<total>\d+)|it) \[(?P<elapsed>\d+:[\d:]+)[<,]"
)
_TITLE = re.compile(r"(?:.*[\]>]:| *\d+: )?+(.*?): +\d+(?:%\||it )")
"""Its group is the text between a launcher's labels and the bar."""
_TRAINING = re.compile(r"(?i)epoch|train(?! split)|step|iter|loss")
_EPOCH = re.compile(r"(?i)epoch\W{0,3}(?P<epoch>\d+)")
_LOSS = re.compile(rf"(?i)(?<![\w/])(?<!val )(?:train.)?loss(?:_step)?[=: ]+{LOSS}")
_LONE_LOSS = re.compile(rf"\{{'loss': '?{LOSS}")
"""The line that transformers prints between two drawings."""
_ROLES = "step", "total", "epoch", "rank", "loss"
MIN_CONFLICTS = 6
"""Rows that contradict the one before, from which there are several bars. A single bar
has one such row for each restart at most."""
MAX_GAP = 0.1
"""The fraction of the rows that may pass without one of the rank that is followed."""
MIN_GAP_ROWS = 200
"""So many rows may pass in any case, since each rank may have written its buffer."""


def read_bars(file: TextFile) -> Rows | None:
    """Reads the training bar that ran longest; returns None if there is none."""
    ledger = file.ledger
    columns: Columns = {"clock": "elapsed", **{role: role for role in _ROLES}}
    rows = keep_one_rank(parse_rows(_list_drawings(file), columns, ledger), ledger)
    lone_losses = rows.select(np.isnan(rows.step))
    rows = rows.select(~np.isnan(rows.step))
    if not len(rows):
        return None
    ledger.note("the progress bar that ran longest is read; --pattern selects another")
    assert rows.total is not None and rows.clock is not None
    total_r = np.nan_to_num(rows.total)
    is_other_r = total_r != total_r[rows.clock.argmax()]
    rows = rows.drop(is_other_r, "of other progress bars", ledger)
    if _has_several_bars(rows):
        rows = _keep_first_bar(rows, ledger)
    rows = _attach_losses(rows, lone_losses)
    assert rows.loss is not None
    if np.isnan(rows.loss).all() and ledger.total - rows.line[-1] > len(rows):
        return None  # it precedes the lines of an unknown trainer, as a download does
    return _number_epochs(rows)


def _list_drawings(file: TextFile) -> Iterator[Record]:
    for number, line in enumerate(file, 1):
        loss = _LONE_LOSS.search(line)
        if (bar := _BAR.search(line)) and _is_training(line):
            cells = bar.groupdict()
            for match in LABEL.match(line), _EPOCH.search(line), _LOSS.search(line):
                cells |= match.groupdict() if match else {}
            yield number, cells
        elif not loss:
            file.ledger.skip("without a training step", number)
        if loss:
            yield number, loss.groupdict()


def _is_training(line: str) -> bool:
    """Returns whether a bar has no title that names other work, such as a download."""
    if title := _TITLE.match(line):
        return bool(_TRAINING.search(line)) and not EVALUATION.search(title[1])
    return True


def _attach_losses(rows: Rows, lone: Rows) -> Rows:
    """Gives each loss on a line of its own to the row before it."""
    assert rows.loss is not None and lone.loss is not None
    before = (np.searchsorted(rows.line, lone.line, "right") - 1).clip(0)
    loss_r = rows.loss.copy()
    np.fmax.at(loss_r, before, lone.loss)
    return replace(rows, loss=loss_r)


def _number_epochs(rows: Rows) -> Rows:
    """Begins an epoch wherever a finished bar starts again, unless titles name them."""
    assert rows.epoch is not None and rows.total is not None
    if not np.isnan(rows.epoch).all():
        return rows
    gap_r = np.diff(rows.step)
    is_finished_r = rows.step + gap_r.max(initial=0) >= rows.total
    epoch_r = np.append(0.0, np.cumsum((gap_r < 0) & is_finished_r[:-1]))
    return replace(rows, epoch=epoch_r)


def _keep_first_bar(rows: Rows, ledger: Ledger) -> Rows:
    """Keeps one rank's bar; raises UserError if the bars do not advance together."""
    assert rows.clock is not None
    run_r = _number_runs(rows.step, rows.clock)
    # With these offsets, the steps and the times rise through all runs.
    step_r = rows.step + run_r * (rows.step.max() + 1)
    time_r = rows.clock + run_r * (rows.clock.max() + 1)
    order = np.lexsort((-time_r, step_r))
    is_leading_r = np.zeros(len(rows), bool)
    is_first = np.diff(step_r[order], prepend=-np.inf) > 0
    is_highest = time_r[order] >= np.maximum.accumulate(time_r[order])
    is_leading_r[order] = is_first & is_highest
    is_leading_r &= ~_is_in_brief_run(rows.step, run_r)
    # Ranks whose times are equal may have written their buffers in another order.
    is_leading_r &= step_r >= np.maximum.accumulate(np.where(is_leading_r, step_r, 0))

    gap = max(_measure_gap(is_leading_r), _measure_gap(is_leading_r[order]))
    if gap > max(MIN_GAP_ROWS, MAX_GAP * len(rows)):
        raise UserError(
            f"{ledger.name} has several progress bars that cannot be separated; give "
            "each rank a file of its own, as with srun --output=%j-%t.out, and pass one"
        )
    ledger.note("several ranks draw the progress bar; the one that began first is used")
    return rows.drop(~is_leading_r, "of other ranks", ledger)


def _measure_gap(mask_r: np.ndarray) -> int:
    """Returns the longest distance between marked rows, or to either end."""
    return int(np.diff(np.flatnonzero(mask_r), prepend=0, append=len(mask_r)).max())


def _has_several_bars(rows: Rows) -> bool:
    """Returns whether the step and the time often move in opposite directions."""
    assert rows.clock is not None and rows.total is not None and rows.epoch is not None
    steps = np.diff(rows.step)
    seconds = np.diff(rows.clock)
    conflicts = ((steps >= 0) & (seconds < 0)) | ((steps < 0) & (seconds > 0))
    conflicts &= ~(rows.step >= rows.total)[1:]  # a log may have only these drawings
    conflicts &= ~(np.abs(np.diff(rows.epoch)) >= 1)
    return int(np.count_nonzero(conflicts & (rows.clock[1:] > 0))) >= MIN_CONFLICTS


def _number_runs(step_r: np.ndarray, seconds_r: np.ndarray) -> np.ndarray:
    """Numbers the runs of the bar, which begins anew at an epoch or a restart."""
    jump_r = np.diff(step_r, prepend=step_r[0])
    before_r = np.append(0.0, seconds_r[:-1])
    is_reset_r = (seconds_r == 0) & ((before_r > 0) | (step_r == 0))
    begins_r = is_reset_r & (jump_r < 0)
    # A rank may finish its bar after another one has begun the next.
    returns_r = (before_r == 0) & (seconds_r > 0) & (jump_r > step_r.max() / 2)
    return np.cumsum(begins_r.astype(int) - returns_r) + returns_r.sum()


def _is_in_brief_run(step_r: np.ndarray, run_r: np.ndarray) -> np.ndarray:
    """Marks the runs that are only the first buffer of one rank."""
    lags = -np.diff(step_r)[np.diff(run_r) == 0]
    lowest = np.full(run_r.max() + 1, np.inf)
    highest = np.full(run_r.max() + 1, -np.inf)
    np.minimum.at(lowest, run_r, step_r)
    np.maximum.at(highest, run_r, step_r)
    return (highest - lowest <= lags.max(initial=0))[run_r]
