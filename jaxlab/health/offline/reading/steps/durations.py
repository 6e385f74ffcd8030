"""Measures the steps by a log's durations, and checks those against its clock.

Shape suffixes in names: r is the row.
"""

from dataclasses import replace

import numpy as np

from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Meaning, Rows
from jaxlab.health.offline.reading.steps import clock
from jaxlab.health.offline.reading.steps.counters import slice_stretches
from jaxlab.health.offline.reading.steps.spans import STALL_RATIO, Spans, divide_rows
from jaxlab.system.durations import format_seconds

MIN_STRETCH = 4
"""The rows that a stretch between restarts needs to get its own logging interval. Four
rows have three gaps, of which two can form a majority."""
EPOCH_GAPS = 3
"""The number of different gaps between the rows of a regular log with short epochs: the
logging interval, the rest of an epoch, and the gap into the next epoch."""
EPOCH_GAP_FRACTION = 0.9
"""The fraction of the rows that must have one of the `EPOCH_GAPS` most frequent gaps
for the log to count as regular. The remainder allows for lost lines."""
WAIT_ROUNDING = 1.01
"""Rounding alone may make a wait this much longer than the step that contains it."""
MAX_LONG_WAITS = 0.1
"""The fraction of the rows in which the wait for data may exceed the step's duration,
and still count as a part of that duration. A few such rows occur if one of the two
values is smoothed. With more, the wait is added to the duration."""
EXPECTED_DISCOUNT = 0.8
"""Scales the expected meaning's error, since with steady steps a sample and a mean fit
the clock equally well, and noise would decide."""
TOLERANCE = 0.05
"""The fraction by which durations may miss the clock. No finding is smaller."""
JITTER_S = 0.01
"""The resolution of a clock with fractions, since writing a line also takes time."""
PAUSE_TICKS = 1.5
"""Rounding adds up to one tick to an interval, so a pause must be longer."""
_DESCRIPTIONS: dict[Meaning, str] = {
    "sample": "the duration of the logged step alone",
    "mean": "the mean of the steps since the row before",
    "total": "the total of the steps since the row before",
}
_CLOCK_IS_USED = "so the clock is used; pass --durations to use the durations"


def measure_durations(
    rows: Rows, requested: Meaning | None, ledger: Ledger
) -> tuple[Rows, Spans | None]:
    """Returns the rows with their wait for data per step, and their spans.

    The spans are None if the clock contradicts the durations.
    """
    known = requested or rows.source.meaning
    are_means = known in ("mean", "total") or rows.waited is not None
    count_r, interval_r = _count_steps(rows.step, are_means)
    if rows.own and interval_r.max() > 1:
        ledger.note("rows with times by rank are samples, so each is one step")
        count_r = interval_r = np.ones_like(count_r)
    rows = _include_waits(rows, count_r, ledger)
    assert rows.seconds is not None

    meaning = known or rows.source.assumed
    if not requested and rows.clock is not None and interval_r.max() > 1:
        meaning = _fit_meaning(rows, count_r, interval_r, meaning)
    spans = divide_rows(rows.seconds, count_r, interval_r, meaning)
    if rows.input is not None:
        input_r = rows.input
        if np.isnan(input_r).any():
            input_r = np.nan_to_num(input_r)
        waits = divide_rows(input_r, count_r, interval_r, meaning)
        rows = replace(rows, input=waits.usual, input_stall=waits.extra)
    if rows.clock is not None:
        spans = _compare_with_clock(rows, spans, bool(requested), ledger)
        if spans is None:
            return rows, None
        clock.note_downtime(rows, ledger)

    is_assumed = not known and rows.clock is None
    _note_meaning(rows, interval_r, meaning, is_assumed, ledger)
    if uncovered := int((np.diff(rows.step) - count_r[1:]).clip(0).sum()):
        ledger.note(f"{uncovered:,} steps between the rows are not counted")
    return rows, spans


def _count_steps(step_r: np.ndarray, are_means: bool) -> tuple[np.ndarray, np.ndarray]:
    """Returns, for each row, the steps that it stands for and the logging interval.

    A row usually stands for the steps since the row before. The first row, and a row
    after a restart or a long gap, stands for at most one interval. For `are_means`, see
    `_find_interval`.
    """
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
    """Returns the usual number of steps from one logged row to the next.

    If the gaps between rows are irregular, the result is 1. But if each row has a mean
    or a total over the steps since the row before (`are_means`), irregular gaps give
    the largest gap instead.
    """
    gap_r = np.diff(step_r)
    gaps, counts = np.unique(gap_r[gap_r > 0], return_counts=True)
    if not len(gaps):
        return 1
    if counts.max() >= counts.sum() / 2:
        return int(gaps[counts.argmax()])
    if np.sort(counts)[-EPOCH_GAPS:].sum() > EPOCH_GAP_FRACTION * len(step_r):
        return int(gaps[np.argmax(counts * gaps)])
    return int(gaps.max()) if are_means else 1


def _include_waits(rows: Rows, count_r: np.ndarray, ledger: Ledger) -> Rows:
    """Makes the wait for data a part of the duration."""
    assert rows.seconds is not None
    if rows.waited is not None:
        return replace(rows, input=rows.waited / count_r, waited=None)
    if rows.input is None:
        return rows
    if np.mean(rows.input > WAIT_ROUNDING * rows.seconds) <= MAX_LONG_WAITS:
        return rows
    name = rows.source.columns["seconds"]
    ledger.note(f"the wait for data exceeds {name}, so it is added to it")
    return replace(rows, seconds=rows.seconds + np.nan_to_num(rows.input))


def _fit_meaning(
    rows: Rows, count_r: np.ndarray, interval_r: np.ndarray, expected: Meaning
) -> Meaning:
    """Returns the meaning under which the durations fit the clock best."""
    elapsed_r = clock.measure_intervals(rows)

    def measure_error(meaning: Meaning) -> float:
        assert rows.seconds is not None
        total_r = divide_rows(rows.seconds, count_r, interval_r, meaning).total
        error = float(np.nansum(np.abs(total_r - elapsed_r)))
        return EXPECTED_DISCOUNT * error if meaning == expected else error

    return min(_DESCRIPTIONS, key=measure_error)


def _compare_with_clock(
    rows: Rows, spans: Spans, is_requested: bool, ledger: Ledger
) -> Spans | None:
    """Adds the pauses that only the clock shows; None if the two still disagree.

    If the user has requested the durations, a disagreement is only noted.
    """
    name = rows.source.columns["seconds"]
    clock_name = rows.source.columns["clock"]
    tick = 1.0 if clock.has_whole_seconds(rows) else JITTER_S
    elapsed_r = clock.measure_intervals(rows)
    is_known_r = np.isfinite(elapsed_r)
    missing_r = np.where(is_known_r, elapsed_r - spans.total, 0.0)
    elapsed = float(np.nansum(elapsed_r))
    missing = float(missing_r.sum())
    slack = TOLERANCE * elapsed + tick * np.count_nonzero(~is_known_r)
    conflict = (
        f"{name} adds up to {format_seconds(elapsed - missing)} where {clock_name} "
        f"advances by {format_seconds(elapsed)}"
    )
    if is_requested:
        if abs(missing) > slack:
            ledger.note(conflict)
        return spans

    pause_r = _find_pauses(missing_r, spans, tick)
    # Errors of single samples may cancel in the sum, and yet pass for slowdowns.
    scatter = float((np.abs(missing_r - pause_r) - tick).clip(0).sum())
    if spans.stalls_last and scatter > slack:
        unlike = f"the steps that {name} samples are unlike those between them"
        ledger.note(f"{unlike}, {_CLOCK_IS_USED}")
        return None
    pauses = np.count_nonzero(pause_r)
    paused = float(pause_r.sum())
    # Pauses are noise if shorter intervals cancel most of their time.
    fits = abs(missing - paused) <= slack and paused <= 2 * missing
    if fits and 0 < pauses <= len(rows) / 2:
        ledger.note(
            f"{clock_name} shows {pauses:,} pauses that {name} leaves out; their "
            f"{format_seconds(paused)} are added to the steps after them"
        )
        return spans._replace(extra=spans.extra + pause_r)
    if abs(missing) > slack:
        ledger.note(f"{conflict}, {_CLOCK_IS_USED}")
        return None
    return spans


def _find_pauses(missing_r: np.ndarray, spans: Spans, tick: float) -> np.ndarray:
    """Returns each row's seconds of a pause that only the clock shows; else 0.

    `missing_r` is the time by which the clock has advanced beyond a row's durations.
    That time counts as a pause if it is too long to be rounding or noise, and the
    neighboring rows do not make up for it. `tick` is the clock's resolution.
    """
    # A line that is written late makes one interval longer and the next one shorter.
    lasting_r = np.minimum(missing_r, np.convolve(missing_r, np.ones(3))[1:-1])
    is_pause_r = lasting_r > PAUSE_TICKS * tick + (STALL_RATIO - 1) * spans.total
    return np.where(is_pause_r, missing_r, 0.0)


def _note_meaning(
    rows: Rows,
    interval_r: np.ndarray,
    meaning: Meaning,
    is_assumed: bool,
    ledger: Ledger,
) -> None:
    name = rows.source.columns["seconds"]
    shortest = interval_r.min()
    longest = interval_r.max()
    if longest == 1:
        if name not in ("step_seconds", "step_ms"):  # these leave no doubt
            ledger.note(f"{name} is read as the duration of one {rows.unit}")
        return
    steps = f"{shortest:,} to {longest:,}" if shortest < longest else f"{longest:,}"
    note = f"a row stands for {steps} steps"
    if meaning != "running":
        note += f", and {name} is read as {_DESCRIPTIONS[meaning]}"
    if is_assumed:
        note += "; the log does not show this, and --durations changes it"
    ledger.note(note)
