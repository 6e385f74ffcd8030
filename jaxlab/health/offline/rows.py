"""Turns the rows of a log, which may repeat or skip steps, into one time per step.

Shape suffixes in names: r is the row, t the step.
"""

import math
import re
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from jaxlab.errors import ConfigError, UserError
from jaxlab.health.detectors.step_times.sentences import format_seconds
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.cells import Rows
from jaxlab.health.offline.columns import Columns, is_throughput
from jaxlab.health.offline.counters import (
    drop_rows,
    find_relaunches,
    follow_steps,
    keep_rows,
    slice_stretches,
)
from jaxlab.health.offline.epochs import (
    check_counter,
    find_unsettled_losses,
    undo_running_mean,
)
from jaxlab.health.offline.ledger import Ledger

MAX_STEPS = 2_000_000  # to expand rows into; more are probably tokens or samples
STALL_RATIO = 1.15  # of a row's step time to its neighbors'
MIN_TICKS = 20  # of a clock that counts whole seconds, between two rows
TOLERANCE = 0.05  # by which the durations' sum may differ from the clock
MIN_STRETCH = 4  # rows after a restart that show their own interval of logging
DAY_S = 86400.0
_MEANINGS = {
    "sample": "the duration of the logged step alone",
    "mean": "the mean of the steps since the row before",
    "total": "the total of the steps since the row before",
}


class Reading(NamedTuple):
    """What is known about a file's rows, besides their values."""

    columns: Columns
    is_text: bool = False
    meaning: str | None = None
    """A key of `_MEANINGS` or "running", if the log shows what a duration covers."""
    assumed: str = "mean"
    """The same, if neither the format nor a clock shows it."""
    requested: str | None = None
    """The same, as the user states it."""
    epoch_seconds: float | None = None
    """The median time of an epoch, if other lines state it."""


class Spans(NamedTuple):
    """The steps that each row stands for; all arrays are [r]."""

    steps: np.ndarray
    usual: np.ndarray
    """The seconds of each of them."""
    extra: np.ndarray
    """Further seconds of one of them, which stalled."""
    stalls_last: bool = False
    """Whether that is the row's own step, and not the first after the row before."""

    @property
    def total(self) -> np.ndarray:
        """The seconds of all of them."""
        return self.steps * self.usual + self.extra


def to_step_times(rows: Rows, reading: Reading, ledger: Ledger) -> StepTimes:
    """Returns the step times in rows, which are consumed.

    Raises:
        UserError: no row has a time, or the rows are not those of one job.
    """
    columns = _convert_times(rows, reading.columns, ledger)
    if not reading.requested:
        check_counter(rows, reading.epoch_seconds, ledger)
    follow_steps(rows, reading.is_text, ledger)
    losses = _read_losses(rows, ledger)
    if "seconds" in rows:
        drop_rows(rows, ~(rows["seconds"] > 0), "without a time", ledger)
    else:
        drop_rows(rows, np.isnan(rows["clock"]), "without a time", ledger)
    if reading.requested and "seconds" not in rows:
        raise ConfigError(
            f"--durations {reading.requested} does not apply to {ledger.name}, which "
            "has a clock and no durations; leave it out"
        )
    is_unchecked = not (reading.requested or reading.meaning or "clock" in rows)
    if is_unchecked and "batch" in rows:
        if undo_running_mean(rows, columns["seconds"], ledger):
            reading = reading._replace(meaning="running")
    rows.pop("batch", None)
    launch_lines = rows["line"][find_relaunches(rows["step"])]
    spans = None
    if len(rows["line"]) and "seconds" in rows:
        spans = _measure_durations(rows, reading._replace(columns=columns), ledger)
    if len(rows["line"]) and spans is None:
        spans = _measure_clock(rows, columns["clock"], ledger)
    if spans is None or not len(spans.steps):
        raise UserError(f"{ledger.name} has no row with a positive step time")
    return _expand(rows, spans, losses, launch_lines, ledger)


def _convert_times(rows: Rows, columns: Columns, ledger: Ledger) -> Columns:
    """Leaves "seconds", "clock" or both in seconds; returns their columns."""
    columns = dict(columns)
    for role in rows.keys() & {"seconds", "clock", "either", "input"}:
        rows[role] *= _find_unit(columns[role], rows[role])
    if "rate" in rows:
        rate_r = rows.pop("rate")
        rows["seconds"] = 1 / np.where(rate_r > 1e-15, rate_r, np.nan)
        columns["seconds"] = f"the inverse of {columns['rate']}"
        if is_throughput(columns["rate"]) and np.isfinite(rows["seconds"]).any():
            rows["seconds"] /= np.nanmedian(rows["seconds"])
            rows.pop("input", None)
            ledger.is_relative = True
            ledger.notes.append(
                f"{columns['rate']} gives no seconds, so times are multiples of the "
                "median step, and all steps are taken to be of one size"
            )
    if "clock" in rows:
        _unwrap_days(rows["clock"], columns["clock"])
        if rows.keys() & {"seconds", "either"} and not _rises(rows["clock"], rows):
            del rows["clock"]
            ledger.notes.append(f"{columns['clock']} is no usable clock")
    if (either_r := rows.pop("either", None)) is not None:
        # A name such as `time` fits a clock and a duration, so the values decide.
        role = "clock" if _is_clock(either_r, rows) else "seconds"
        if role in rows:
            ledger.notes.append(f"{columns['either']} is unused")
        else:
            rows[role] = either_r
            columns[role] = columns["either"]
    return columns


def _rises(values_r: np.ndarray, rows: Rows) -> bool:
    """Returns whether values rise with the step, as a clock does."""
    is_known_r = np.isfinite(values_r)
    gaps = np.diff(values_r[is_known_r])
    if "step" in rows:
        advances = np.diff(rows["step"][is_known_r]) > 0
        gaps = gaps[advances] if advances.any() else gaps
    return bool(np.sum(gaps > 0) > max(5 * np.sum(gaps < 0), min(3, len(gaps) - 1)))


def _is_clock(values_r: np.ndarray, rows: Rows) -> bool:
    """Returns whether values rise, and by more than a slowly rising mean would."""
    if not _rises(values_r, rows):
        return False
    lowest = np.nanmin(values_r)
    return bool(lowest > 60 or np.nanmax(values_r) > 1.9 * lowest)


def _find_unit(column: str, values: np.ndarray) -> float:
    """Returns a time column's unit in seconds; that of a date shows in its size."""
    if (largest := np.nanmax(values, initial=0)) > 1e12:
        return 1e3 ** -(math.log10(largest) // 3 - 3)
    if re.fullmatch(r"\w*(stamp|date)\w*", column) and 4e4 < largest < 6e4:
        gaps = np.diff(values[np.isfinite(values)])
        if len(gaps) and 0 < np.median(gaps) < 0.01:
            return DAY_S  # a spreadsheet's days since 1900
    return 1e-3 if "ms" in column.split("_") else 1.0


def _unwrap_days(clock_r: np.ndarray, column: str) -> None:
    """Adds a day at each midnight, if the clock is the time of day."""
    if "stamp" in column and np.nanmax(clock_r, initial=0) < DAY_S:
        at = np.flatnonzero(np.isfinite(clock_r))
        clock_r[at[1:]] += DAY_S * np.cumsum(np.diff(clock_r[at]) < -DAY_S / 2)


def _read_losses(rows: Rows, ledger: Ledger) -> Rows:
    """Takes the known losses out of the rows, with their lines and steps."""
    loss_r = rows.pop("loss", None)
    if "nans" in rows:  # Megatron may leave out the loss of such steps
        has_nan_r = rows.pop("nans") > 0
        loss_r = np.where(has_nan_r, np.inf, np.nan if loss_r is None else loss_r)
    if loss_r is None or np.isnan(loss_r).all():
        return {}
    finite = np.flatnonzero(np.isfinite(loss_r))
    gaps = np.diff(finite)
    if len(gaps) >= 3 and np.median(gaps) > 1 and np.isinf(loss_r[: finite[-1]]).any():
        is_placeholder_r = np.isinf(loss_r)
        is_placeholder_r[finite[-1] + gaps.max() :] = False
        if is_placeholder_r.sum() >= len(gaps):
            loss_r[is_placeholder_r] = np.nan
            ledger.notes.append("NaN between the logged losses is read as no value")
    is_known_r = ~np.isnan(loss_r)
    placed = int(is_known_r.sum())
    ledger.losses = ledger.losses or placed
    if ledger.losses > placed:
        ledger.notes.append(
            f"{ledger.losses - placed:,} losses have no step of their own, as in "
            "buffered output, so they are only checked for NaN, and the steps of the "
            "others may be too late"
        )
    last = len(loss_r) - 1 - int(is_known_r[::-1].argmax())
    if len(loss_r) - last > 3 * gaps.max(initial=1) + 3:
        step = rows["step"][last]
        ledger.notes.append(f"the rows after step {step:,.0f} have no loss")
    if np.isinf(loss_r).any():
        ledger.first_nonfinite = int(rows["step"][np.isinf(loss_r).argmax()])
    if "batch" in rows:
        is_known_r &= ~find_unsettled_losses(rows, loss_r, ledger)
    losses: Rows = {"loss": loss_r, "line": rows["line"], "step": rows["step"]}
    if not is_known_r.all():
        keep_rows(losses, is_known_r)
    return losses


def _measure_durations(rows: Rows, reading: Reading, ledger: Ledger) -> Spans | None:
    """Returns the spans by the logged durations; None if the clock contradicts them."""
    name = reading.columns["seconds"]
    is_mean = (reading.requested or reading.meaning) in ("mean", "total")
    count_r, interval_r = _count_steps(rows["step"], is_mean or "waited" in rows)
    interval = int(interval_r.max())
    if interval > 1 and any(isinstance(key, int) for key in rows):
        ledger.notes.append("rows with times by rank are samples, so each is one step")
        count_r = np.ones_like(count_r)
        interval = 1
    if "waited" in rows:
        rows["input"] = rows.pop("waited") / count_r
    elif "input" in rows and np.mean(rows["input"] > 1.01 * rows["seconds"]) > 0.1:
        rows["seconds"] = rows["seconds"] + np.nan_to_num(rows["input"])
        ledger.notes.append(f"the wait for data exceeds {name}, so it is added to it")

    def divide(meaning: str, key: str = "seconds") -> Spans:
        return _divide_rows(np.nan_to_num(rows[key]), count_r, interval_r, meaning)

    meaning = reading.requested or reading.meaning or reading.assumed
    elapsed_r = _measure_intervals(rows) if "clock" in rows else None
    if interval > 1 and elapsed_r is not None and not reading.requested:
        errors = {x: np.nansum(np.abs(divide(x).total - elapsed_r)) for x in _MEANINGS}
        errors[meaning] *= 0.8
        meaning = min(errors, key=errors.__getitem__)
    if "input" in rows:
        waits = divide(meaning, "input")
        rows["input"] = waits.usual
        rows["input_extra"] = waits.extra
    spans = divide(meaning)
    if elapsed_r is not None:
        spans = _compare_with_clock(rows, spans, elapsed_r, reading, ledger)
    if spans is None:
        return None
    if interval > 1:
        shortest = f"{interval_r.min():,} to " * int(interval_r.min() < interval)
        note = f"a row stands for {shortest}{interval:,} steps"
        if meaning != "running":
            note += f", and {name} is read as {_MEANINGS[meaning]}"
        if not (reading.requested or reading.meaning) and elapsed_r is None:
            note += "; the log does not show this, and --durations changes it"
        ledger.notes.append(note)
    elif name not in ("step_seconds", "step_ms"):
        ledger.notes.append(f"{name} is read as the duration of one {ledger.unit}")
    if uncovered := int((np.diff(rows["step"]) - count_r[1:]).clip(0).sum()):
        ledger.notes.append(f"{uncovered:,} steps between the rows are not counted")
    return spans


def _count_steps(step_r: np.ndarray, are_means: bool) -> tuple[np.ndarray, np.ndarray]:
    """Returns the steps that each row stands for, and its interval of logging."""
    gap_r = np.diff(step_r, prepend=0)
    interval_r = np.full(len(step_r), _find_interval(step_r, are_means))
    for at in slice_stretches(gap_r < 0):  # a job may return with other settings
        if MIN_STRETCH <= len(step_r[at]) < len(step_r):
            interval_r[at] = _find_interval(step_r[at], are_means)
    # An epoch's last steps lie in no row, and lengthen the gap to the next one.
    is_covered_r = (gap_r > 0) & (gap_r < 2 * interval_r)
    is_covered_r[0] = False
    count_r = np.where(is_covered_r, gap_r, step_r.clip(1, interval_r))
    return count_r.astype(np.int64), interval_r


def _find_interval(step_r: np.ndarray, are_means: bool) -> int:
    """Returns the interval of logging; 1 if it is irregular, unless rows are means."""
    gap_r = np.diff(step_r)
    gaps, counts = np.unique(gap_r[gap_r > 0], return_counts=True)
    if 2 * counts.max(initial=0) >= max(counts.sum(), 1):
        interval = gaps[counts.argmax()]
    elif len(step_r) >= 10 and np.sort(counts)[-3:].sum() > 0.9 * len(step_r):
        interval = gaps[np.argmax(counts * gaps)]  # short epochs end with other gaps
    else:
        interval = gaps.max(initial=1) if are_means else 1
    return int(interval)


def _divide_rows(
    value_r: np.ndarray,
    count_r: np.ndarray,
    interval: np.ndarray | int,
    meaning: str,
    tick: float = 0.0,
) -> Spans:
    """Divides each row's time among its steps.

    The excess of one or two rows over their neighbors is a stall, and so is that of
    up to four rows of twice the length. An excess within the rounding of a clock that
    counts in units of `tick` is none.
    """
    if count_r.max() == 1:
        return Spans(count_r, value_r, np.zeros(len(value_r)))
    measured_r = np.minimum(count_r, interval)
    if meaning == "total":
        value_r = value_r / measured_r
    # A row of one step among longer ones is an epoch's first, which sets no level.
    is_level_r = count_r > ((interval > 2) & (not tick))
    if not is_level_r.any():
        is_level_r[:] = True
    levels = value_r[is_level_r] + tick / count_r[is_level_r] / 2
    narrow = _remove_peaks(levels, 3)
    wide = _remove_peaks(levels, 5)
    usual_r = np.where(narrow > 2 * wide, wide, narrow)
    usual_r = usual_r[(np.cumsum(is_level_r) - 1).clip(0)]
    is_stall_r = value_r > STALL_RATIO * usual_r + 2 * tick / count_r
    usual_r = np.where(is_stall_r, usual_r, value_r)
    if meaning in ("sample", "running"):
        return Spans(count_r, usual_r, value_r - usual_r, stalls_last=True)
    return Spans(count_r, usual_r, measured_r * (value_r - usual_r))


def _remove_peaks(values: np.ndarray, width: int) -> np.ndarray:
    """Returns the morphological opening, which keeps levels of `width` values."""
    padded = np.pad(values, width - 1, "reflect")
    lowest = sliding_window_view(padded, len(values) + width - 1).min(0)
    return sliding_window_view(lowest, len(values)).max(0)


def _measure_intervals(rows: Rows) -> np.ndarray:
    """Returns the clock's seconds since the row before; NaN after a restart."""
    elapsed_r = np.diff(rows["clock"], prepend=np.nan)
    goes_back_r = np.diff(rows["step"], prepend=np.inf) <= 0
    return np.where(goes_back_r | (elapsed_r < 0), np.nan, elapsed_r)


def _compare_with_clock(
    rows: Rows, spans: Spans, elapsed_r: np.ndarray, reading: Reading, ledger: Ledger
) -> Spans | None:
    """Adds the pauses that only the clock shows; None if the two still disagree."""
    name = reading.columns["seconds"]
    clock = reading.columns["clock"]
    tick = 1.0 if np.all(np.nan_to_num(rows["clock"]) % 1 == 0) else 0.01
    is_known_r = np.isfinite(elapsed_r)
    missing_r = np.where(is_known_r, elapsed_r - spans.total, 0.0)
    elapsed = float(np.nansum(elapsed_r))
    missing = float(missing_r.sum())
    slack = TOLERANCE * elapsed + tick * np.count_nonzero(~is_known_r)
    # A line that is written late makes one interval longer and the next one shorter.
    pause_r = np.minimum(missing_r, np.convolve(missing_r, np.ones(3))[1:-1])
    is_pause_r = pause_r > 1.5 * tick + (STALL_RATIO - 1) * spans.total
    pause_r = np.where(is_pause_r, missing_r, 0.0)
    paused = float(pause_r.sum())
    # Errors of single samples may cancel in the sum, and yet pass for slowdowns.
    scatter = float((np.abs(missing_r - pause_r) - tick).clip(0).sum())
    if spans.stalls_last and scatter > slack and not reading.requested:
        ledger.notes.append(
            f"the steps that {name} samples are unlike those between them, so the "
            "clock is used"
        )
        return None
    fits = abs(missing - paused) <= slack and paused <= 2 * missing
    if paused and fits and is_pause_r.mean() <= 0.5 and not reading.requested:
        ledger.notes.append(
            f"{clock} shows {is_pause_r.sum():,} pauses that {name} leaves out; their "
            f"{format_seconds(paused)} are added to the steps after them"
        )
        spans = spans._replace(extra=spans.extra + pause_r)
    elif abs(missing) > slack:
        note = (
            f"{name} adds up to {format_seconds(elapsed - missing)} where {clock} "
            f"advances by {format_seconds(elapsed)}"
        )
        if not reading.requested:
            ledger.notes.append(f"{note}, so the clock is used")
            return None
        ledger.notes.append(note)
    _note_downtime(rows, ledger)
    return spans


def _note_downtime(rows: Rows, ledger: Ledger) -> None:
    gaps = np.diff(rows["clock"])[np.diff(rows["step"]) < 0]
    if downtime := float(gaps[gaps > 0].sum()):
        ledger.notes.append(
            f"{format_seconds(downtime)} passed where the step goes back; that time "
            "is in no step"
        )


def _measure_clock(rows: Rows, name: str, ledger: Ledger) -> Spans | None:
    """Returns the spans between the rows' time stamps, and drops rows without one."""
    ledger.notes.append(f"{name} is read as a clock")
    rows.pop("seconds", None)
    drop_rows(rows, np.isnan(rows["clock"]), "without a time", ledger)
    _note_downtime(rows, ledger)
    _thin_to_clock(rows, ledger)
    elapsed_r = _measure_intervals(rows)
    count_r = np.diff(rows["step"], prepend=0).clip(1).astype(np.int64)
    is_known_r = elapsed_r > 0
    if breaks := np.count_nonzero(~is_known_r[1:]):
        ledger.notes.append(
            f"no time is known for {breaks:,} rows where the step or the clock goes "
            "back or stands still"
        )
    keep_rows(rows, is_known_r)
    count_r = count_r[is_known_r]
    if not len(count_r):
        return None
    mean_r = elapsed_r[is_known_r] / count_r
    if (interval := int(np.median(count_r))) > 1:
        ledger.notes.append(f"a row is the mean of about {interval:,} steps")
    tick = float(np.all(rows["clock"] % 1 == 0))
    return _divide_rows(mean_r, count_r, int(count_r.max()), "mean", tick)


def _thin_to_clock(rows: Rows, ledger: Ledger) -> None:
    """Drops the rows whose time stamps are too close together to give a step time."""
    gap_r = np.diff(rows["clock"]).clip(0)
    if not gap_r.any():
        return
    if np.all(rows["clock"] % 1 == 0):
        usual = np.minimum(gap_r, np.median(gap_r) + 1).mean()
        is_long_r = gap_r > 2 * np.quantile(gap_r, 0.25) + 3  # rounding cannot do that
        stride = min(math.ceil(MIN_TICKS / usual), max(len(gap_r) // 4, 1))
        if stride > 1:
            ledger.notes.append(f"times are whole seconds, so {stride} rows are joined")
            is_start_r = np.isnan(_measure_intervals(rows))
            is_start_r[1:] |= is_long_r
            keep_rows(rows, _select_every(stride, is_start_r))
            keep_rows(rows, _measure_intervals(rows) != 0)
        return
    in_burst_r = gap_r < min(0.01, gap_r.mean() / 20)
    if 0.5 <= in_burst_r.mean() and np.count_nonzero(~in_burst_r) > 3:
        ledger.notes.append("rows were written in bursts, so each burst is joined")
        keep_rows(rows, np.append(~in_burst_r, True))


def _select_every(stride: int, is_start_r: np.ndarray) -> np.ndarray:
    """Returns a mask of every `stride`-th row of each stretch, and of its last one."""
    starts = np.flatnonzero(is_start_r)
    lengths = np.diff(starts, append=len(is_start_r))
    done_r = np.arange(len(is_start_r)) - np.repeat(starts, lengths)
    left_r = np.repeat(lengths, lengths) - 1 - done_r
    return is_start_r | (left_r == 0) | ((done_r % stride == 0) & (left_r >= stride))


def _expand(
    rows: Rows, spans: Spans, losses: Rows, launch_lines: np.ndarray, ledger: Ledger
) -> StepTimes:
    """Returns a time for each step that the rows stand for."""
    rows.pop("clock", None)
    count_r = spans.steps
    is_merged = float(count_r.sum(dtype=float)) > max(MAX_STEPS, len(count_r))
    if is_merged:
        ledger.unit = "row"
        ledger.notes.append(f"there are over {MAX_STEPS:,} steps, so each row is one")
    width_r = np.ones_like(count_r) if is_merged else count_r
    end_r = np.cumsum(width_r)
    firsts = np.unique(np.append(0, np.searchsorted(rows["line"], launch_lines)))
    firsts = firsts[firsts < len(end_r)]
    ledger.launches = tuple((end_r[firsts] - width_r[firsts]).tolist())
    widths = np.split(width_r, firsts[1:])
    ledger.resolutions = tuple(int(np.median(x)) for x in widths)
    loss_t = _place_losses(losses, rows, end_r, is_merged) if losses else None
    losses.clear()

    def spread(usual_r: np.ndarray, extra_r: np.ndarray | float) -> np.ndarray:
        x_t = np.repeat(usual_r * count_r if is_merged else usual_r, width_r)
        x_t[end_r - (1 if spans.stalls_last else width_r)] += extra_r
        return x_t

    seconds_t = spread(spans.usual, spans.extra)
    steps_t = np.repeat(rows["step"].astype(np.int64) - end_r, width_r)
    steps_t += np.arange(1, end_r[-1] + 1)
    times = StepTimes(steps_t, seconds_t, loss=loss_t)
    if "input" in rows:
        input_t = spread(np.nan_to_num(rows["input"]), rows.get("input_extra", 0.0))
        input_t = np.minimum(input_t, seconds_t)
        times = times._replace(causes={"input": input_t[:, None]})
    if ranks := tuple(sorted(key for key in rows if isinstance(key, int))):
        own_rn = np.stack([rows.pop(rank) for rank in ranks], 1)
        own_tn = np.repeat(own_rn, width_r, axis=0)
        causes = times.causes and {
            name: np.repeat(x_tn, len(ranks), 1) for name, x_tn in times.causes.items()
        }
        times = times._replace(own=own_tn, causes=causes, ranks=ranks)
    return times


def _place_losses(
    losses: Rows, rows: Rows, end_r: np.ndarray, is_merged: bool
) -> np.ndarray:
    """Returns each step's loss, also from rows that were joined or had no time."""
    if end_r[-1] == len(losses["line"]) and np.array_equal(
        rows["line"], losses["line"]
    ):
        return losses["loss"]
    row = np.searchsorted(rows["line"], losses["line"]).clip(max=len(end_r) - 1)
    behind = (rows["step"][row] - losses["step"]).astype(np.int64)
    at = end_r[row] - 1 - behind * (not is_merged)
    fits = (behind >= 0) & (at >= np.append(0, end_r)[row])
    loss_t = np.full(end_r[-1], np.nan)
    loss_t[at[fits]] = losses["loss"][fits]
    return loss_t
