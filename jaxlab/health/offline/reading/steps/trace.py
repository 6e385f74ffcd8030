"""Turns the rows of a log, which may repeat or skip steps, into one time per step.

Shape suffixes in names: r is the row, t the step, n the rank.
"""

from dataclasses import replace

import numpy as np

from jaxlab.errors import ConfigError, UserError
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Meaning, Rows
from jaxlab.health.offline.reading.steps import clock, counters, epochs, losses, units
from jaxlab.health.offline.reading.steps.durations import measure_durations
from jaxlab.health.offline.reading.steps.spans import Spans
from jaxlab.health.offline.records import Launch, Trace

MAX_STEPS = 2_000_000
"""Steps to expand rows into. This bounds the memory if the counter counts tokens."""


def make_trace(rows: Rows, requested: Meaning | None, ledger: Ledger) -> Trace:
    """Returns the step times in a log's rows.

    Args:
        rows: the rows.
        requested: the value of `--durations`.
        ledger: receives the notes and the skipped lines.

    Raises:
        UserError: no row has a time, or the rows are not those of one job.
    """
    rows = units.invert_rate(rows, ledger)
    rows = units.check_clock(rows, ledger)
    rows = units.resolve_either(rows, ledger)

    # Leave one row for each logged step, so that the step goes back only at a restart.
    if rows.mode is not None:
        rows = rows.drop(rows.mode > 0, "of evaluations", ledger)
    rows = counters.keep_one_rank(rows, ledger)
    rows = counters.number_rows(rows, ledger)
    rows = rows.drop(np.isnan(rows.step), "without a step", ledger)
    rows = epochs.number_through_epochs(rows, ledger)
    rows = counters.merge_repeats(rows, ledger)
    rows = counters.keep_one_job(rows, ledger)

    logged = losses.read_losses(rows, ledger)  # they count even without a time
    if rows.seconds is not None:
        rows = rows.drop(~(rows.seconds > 0), "without a time", ledger)
    elif requested:
        raise ConfigError(
            f"--durations {requested} does not apply to {ledger.name}, which "
            "has a clock and no durations; leave it out"
        )
    launch_lines = rows.line[counters.find_relaunches(rows.step)]

    spans = None
    if len(rows) and rows.seconds is not None:
        rows, spans = measure_durations(rows, requested, ledger)
    if len(rows) and spans is None:
        rows = clock.keep_usable_stamps(rows, ledger)
        rows, spans = clock.measure_clock(rows, ledger)
    if spans is None:
        raise UserError(f"{ledger.name} has no row with a positive step time")

    if spans.steps.sum(dtype=float) > max(MAX_STEPS, len(rows)):
        ledger.note(f"there are over {MAX_STEPS:,} steps, so each row is one")
        rows, spans = _merge_steps(rows, spans)
    loss_t = losses.place_losses(logged, rows, spans)
    return Trace(
        times=_expand_rows(rows, spans, loss_t),
        launches=_locate_launches(rows, spans, launch_lines),
        unit=rows.unit,
        epochs=rows.epochs,
        losses=losses.count_losses(logged.loss, logged.step),
        lines=ledger.count_lines(),
        notes=tuple(ledger.notes),
        is_relative=rows.is_relative,
    )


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
