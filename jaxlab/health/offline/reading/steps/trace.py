"""Turns the rows of a log, which may repeat or skip steps, into one time per step.

Shape suffixes in names: r is the row, t the step, n the rank.
"""

from dataclasses import replace

import numpy as np

from jaxlab.errors import ConfigError, UserError
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Meaning, Rows
from jaxlab.health.offline.reading.steps import clock, counters, epochs, units
from jaxlab.health.offline.reading.steps.durations import measure_durations
from jaxlab.health.offline.reading.steps.losses import place_losses, read_losses
from jaxlab.health.offline.reading.steps.running_means import undo_running_mean
from jaxlab.health.offline.reading.steps.spans import Spans
from jaxlab.health.offline.records import Launch, Trace

MAX_STEPS = 2_000_000
"""Steps to expand rows into. This bounds the memory if the counter counts tokens."""


def make_trace(rows: Rows, requested: Meaning | None, ledger: Ledger) -> Trace:
    """Returns the step times in a log's rows.

    Args:
        rows: the rows. Each version of them is freed once the next one exists, so the
            caller should keep no reference to those of a long log.
        requested: the value of `--durations`.
        ledger: receives the notes and the skipped lines.

    Raises:
        UserError: no row has a time, or the rows are not those of one job.
    """
    rows = units.convert_to_seconds(rows)
    rows = units.invert_rate(rows, ledger)
    rows = units.check_clock(rows, ledger)
    rows = units.resolve_either(rows, ledger)
    if not requested:
        rows = epochs.convert_samples(rows, ledger)

    # Leave one row for each logged step, so that the step goes back only at a restart.
    rows = counters.drop_marked_evaluations(rows, ledger)
    rows = counters.keep_one_rank(rows, ledger)
    rows = counters.number_rows(rows, ledger)
    rows = rows.drop(np.isnan(rows.step), "without a step", ledger)
    rows = counters.drop_unmarked_evaluations(rows, ledger)
    rows = epochs.number_through_epochs(rows, ledger)
    rows = epochs.keep_epoch_ends(rows, ledger)
    rows = counters.merge_repeats(rows, ledger)
    rows = counters.drop_unnamed_ranks(rows, ledger)
    rows = counters.drop_strays(rows, ledger)
    counters.check_one_job(rows, ledger)

    # A loss counts even if its row has no time.
    losses, loss_counts = read_losses(rows, ledger)
    rows = replace(rows, loss=None, nans=None)
    rows = _drop_untimed(rows, requested, ledger)
    if not requested:
        rows = undo_running_mean(rows, ledger)
    rows = replace(rows, batch=None)
    launch_lines = rows.line[counters.find_relaunches(rows.step)]

    spans = None
    if len(rows) and rows.seconds is not None:
        rows, spans = measure_durations(rows, requested, ledger)
    rows = replace(rows, seconds=None)
    if len(rows) and spans is None:
        rows = clock.keep_usable_stamps(rows, ledger)
        rows, spans = clock.measure_clock(rows, ledger)
    if spans is None:
        raise UserError(f"{ledger.name} has no row with a positive step time")
    rows = replace(rows, clock=None)

    is_merged = float(spans.steps.sum(dtype=float)) > max(MAX_STEPS, len(rows))
    if is_merged:
        ledger.note(f"there are over {MAX_STEPS:,} steps, so each row is one")
        rows, spans = _merge_steps(rows, spans)
    launches = _locate_launches(rows, spans, launch_lines)
    loss_t = None if losses is None else place_losses(losses, rows, spans, is_merged)
    del losses  # they may hold on to earlier versions of the columns
    return Trace(
        times=_expand_rows(rows, spans, loss_t),
        launches=launches,
        unit=rows.unit,
        epochs=rows.epochs,
        losses=loss_counts,
        lines=ledger.count_lines(rows.source.line_count),
        notes=ledger.notes,
        is_relative=rows.is_relative,
    )


def _drop_untimed(rows: Rows, requested: Meaning | None, ledger: Ledger) -> Rows:
    if rows.seconds is not None:
        return rows.drop(~(rows.seconds > 0), "without a time", ledger)
    if requested:
        raise ConfigError(
            f"--durations {requested} does not apply to {ledger.name}, which "
            "has a clock and no durations; leave it out"
        )
    assert rows.clock is not None
    return rows.drop(np.isnan(rows.clock), "without a time", ledger)


def _merge_steps(rows: Rows, spans: Spans) -> tuple[Rows, Spans]:
    """Makes all steps of each row into a single one."""
    input_r = None if rows.input is None else rows.input * spans.steps
    usual_r = spans.usual * spans.steps
    spans = spans._replace(steps=np.ones_like(spans.steps), usual=usual_r)
    return replace(rows, input=input_r, unit="row"), spans


def _locate_launches(
    rows: Rows, spans: Spans, launch_lines: np.ndarray
) -> tuple[Launch, ...]:
    """Returns each launch's first step position, and its usual steps per row.

    `launch_lines` are the line numbers at which the launches after the first begin. A
    launch of which no rows remain is omitted.
    """
    firsts = np.unique(np.searchsorted(rows.line, launch_lines))
    launches = []
    start = 0
    for count_r in np.split(spans.steps, firsts):
        if len(count_r):
            launches.append(Launch(start, resolution=int(np.median(count_r))))
            start += int(count_r.sum())
    return tuple(launches)


def _expand_rows(rows: Rows, spans: Spans, loss_t: np.ndarray | None) -> StepTimes:
    """Returns a time for each step that the rows stand for."""
    count_r = spans.steps
    end_r = np.cumsum(count_r)

    def spread(usual_r: np.ndarray, extra_r: np.ndarray | None) -> np.ndarray:
        x_t = np.repeat(usual_r, count_r)
        if extra_r is not None:
            x_t[end_r - (1 if spans.stalls_last else count_r)] += extra_r
        return x_t

    seconds_t = spread(spans.usual, spans.extra)
    steps_t = np.repeat(rows.step.astype(np.int64) - end_r, count_r)
    steps_t += np.arange(1, end_r[-1] + 1)

    ranks = tuple(sorted(rows.own))
    own_tn = np.empty((len(steps_t), len(ranks)))
    for column, rank in enumerate(ranks):
        own_tn[:, column] = spread(rows.own[rank], None)

    causes = None
    if rows.input is not None:
        input_t = spread(np.nan_to_num(rows.input), rows.input_stall)
        input_t = np.minimum(input_t, seconds_t)
        shape = len(steps_t), max(len(ranks), 1)
        causes = {"input": np.broadcast_to(input_t[:, None], shape)}
    if not ranks:
        return StepTimes(steps_t, seconds_t, causes=causes, loss=loss_t)
    return StepTimes(steps_t, seconds_t, own_tn, causes, loss_t, ranks)
