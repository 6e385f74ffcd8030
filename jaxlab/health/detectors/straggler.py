"""Turns the findings of the monitor's detectors, `step_times`, into diagnoses.

As in C4 (arXiv 2406.04594), a straggler is the rank that reaches a collective last. It
is compared with its peers, so it is found even if it was slow from the start. Only a
steady one is named, since a named rank may be evicted.
"""

import math
from typing import Any, NamedTuple

import numpy as np

from jaxlab.health.detectors.step_times import stragglers
from jaxlab.health.detectors.step_times.anomalies import (
    FindingsState,
    is_ongoing,
    update_findings,
)
from jaxlab.health.detectors.step_times.history import Anomaly, Table
from jaxlab.health.detectors.step_times.sentences import describe_anomaly
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.types import Baseline, DetectConfig, Diagnosis, Kind, Window

RECENT_STEPS = 8
"""Number of steps that show the job's speed at one time."""
COSTLY_FRACTION = 0.2
COSTLY_S = 30.0
"""Stalls, drift and a moving straggler must cost this fraction, and these seconds."""


class SlowState(NamedTuple):
    """State of `update_slow`, and the measurements behind its last diagnosis."""

    findings: FindingsState = FindingsState()
    last: tuple[int, float] = (-1, math.nan)
    """The number and the seconds of the last step, since numbers may restart."""
    announced: tuple[Anomaly, float] | None = None
    """The last anomaly without a steady straggler, and the clock when it was found."""
    step: float = math.nan
    """The seconds of a recent step."""
    step_before: float = math.nan
    """Those of a step before the fault; NaN if the fault was there from the start."""
    lag: float = 0.0
    """The seconds by which the stragglers reach a collective after the rest."""
    lost: float = 0.0
    """The seconds that the fault has cost."""

    @property
    def speedup(self) -> float:
        """The factor by which the job would be faster without its stragglers."""
        return self.step / max(self.step - self.lag, 1e-3) if self.lag else 1.0


def init_slow(n: int, cfg: DetectConfig = DetectConfig()) -> SlowState:  # noqa: B008
    """Returns the initial state of `update_slow` for n ranks."""
    del cfg  # needed by `update_slow` only
    return SlowState(FindingsState(tuple(range(n))))


def update_slow(
    state: SlowState,
    window: Window,
    baseline: Baseline,
    cfg: DetectConfig = DetectConfig(),  # noqa: B008
) -> tuple[SlowState, Diagnosis]:
    """Feeds a window to `update_findings`; returns the new state and a diagnosis.

    Steps already seen are skipped; their numbers may restart.

    Returns:
        The state, and a `Diagnosis`: NONCOMM_SLOW with scope "rank" while a straggler
        lasts; UNKNOWN until `baseline` has a step; or HEALTHY. A slowdown that no rank
        explains is diagnosed for `cfg.rebaseline_after` seconds, as COMM_SLOW if it is
        in the collectives, and else as NONCOMM_SLOW with scope "all".
    """
    state = _add_steps(state, window)
    table = state.findings.table
    if table is None or not len(table.start):
        is_known = math.isfinite(baseline.step)
        return state, Diagnosis(Kind.HEALTHY if is_known else Kind.UNKNOWN)
    step = float(_average_recent(table, "level"))
    state = state._replace(step=step, step_before=math.nan, lag=0.0, lost=0.0)
    # A new slowdown comes first, or a lasting straggler would hide it.
    state, slowdown = _find_new_slowdown(state, cfg)
    if slowdown is not None:
        is_in_collectives = slowdown.cause == "peers" and len(state.findings.ranks) > 1
        kind = Kind.COMM_SLOW if is_in_collectives else Kind.NONCOMM_SLOW
        scope = "none" if is_in_collectives else "all"
        return _describe(state, slowdown, Diagnosis(kind, scope=scope))
    state, straggler = _find_straggler(state, table, cfg)
    if straggler is None:
        return state, Diagnosis(Kind.HEALTHY, confidence=1.0)
    fault = Diagnosis(Kind.NONCOMM_SLOW, straggler.columns, scope="rank")
    return _describe(state, straggler, fault)


def _add_steps(state: SlowState, window: Window) -> SlowState:
    """Runs the detectors on the steps that follow `state.last`."""
    numbers = window.number
    if numbers is None:
        numbers = state.findings.count + np.arange(len(window.step))
    if not len(numbers):
        return state
    number, seconds = state.last
    seen = np.flatnonzero((numbers == number) & np.isclose(window.step, seconds))
    new = slice(seen[0] + 1 if len(seen) else 0, None)
    causes = {"host": window.local[new], "peers": window.wait[new]}
    times = StepTimes(numbers[new], window.step[new], window.local[new], causes)
    findings, _ = update_findings(state.findings, times, eager=True)
    return state._replace(findings=findings, last=(numbers[-1], window.step[-1]))


def _average_recent(table: Table, name: str) -> Any:
    recent = slice(-RECENT_STEPS, None)
    return table.sums[name][recent].sum(0) / table.sums["count"][recent].sum()


def _measure_step_before(table: Table, anomaly: Anomaly) -> float:
    """Returns the seconds of a step before an anomaly; NaN if there were too few."""
    step_r = (table.sums["level"] / table.sums["count"])[table.start < anomaly.start]
    if table.sums["count"][: len(step_r)].sum() < RECENT_STEPS:
        return math.nan
    # Another fault may have slowed down the last of them.
    return float(min(np.median(step_r[-RECENT_STEPS:]), np.median(step_r)))


def _find_straggler(
    state: SlowState, table: Table, cfg: DetectConfig
) -> tuple[SlowState, Anomaly | None]:
    """Returns the anomaly of the ranks that are now the latest by far, if any."""
    excess_n = _average_recent(table, "excess")
    is_steady_n = _average_recent(table, "late") >= stragglers.MIN_LATE
    is_late_n = is_steady_n & (excess_n > excess_n.max() / 2)
    named = []
    for anomaly in state.findings.current:
        columns = tuple(x for x in anomaly.columns if is_late_n[x])
        # With asynchronous dispatch, a rank may become late at no cost.
        limit = _measure_step_before(table, anomaly) * (1 + cfg.min_slowdown)
        is_current = state.findings.summarized - anomaly.end < RECENT_STEPS
        if columns and is_current and not (anomaly.moving or state.step <= limit):
            named.append(anomaly._replace(columns=columns))
    if not named:
        return state, None
    ranks = sorted({rank for anomaly in named for rank in anomaly.columns})
    lag = excess_n[ranks].max() - np.delete(excess_n, ranks).max(initial=0.0)
    latest = max(named, key=lambda anomaly: anomaly.start)
    return state._replace(lag=max(float(lag), 0.0)), latest._replace(columns=(*ranks,))


def _find_new_slowdown(
    state: SlowState, cfg: DetectConfig
) -> tuple[SlowState, Anomaly | None]:
    """Returns a costly anomaly without a steady straggler, for a while after its start.

    After that it is the job's new normal, as after a change of the batch size.
    """
    findings = state.findings
    ongoing = [x for x in findings.current if _is_unlocated(x, findings.summarized)]
    if not ongoing:
        return state, None
    anomaly = max(ongoing, key=lambda x: x.start)
    known, found_at = state.announced or (anomaly, findings.clock)
    if anomaly.start >= known.end - RECENT_STEPS // 2:  # else it is still that one
        known, found_at = anomaly, findings.clock
    is_new = findings.clock - found_at < cfg.rebaseline_after
    state = state._replace(announced=(known, found_at), lost=anomaly.lost)
    return state, anomaly if is_new else None


def _is_unlocated(anomaly: Anomaly, now: int) -> bool:
    """Returns whether an anomaly is ongoing and costly, but has no steady straggler."""
    if anomaly.kind == "slowdown":  # a past burst may begin a level that has faded
        is_large = anomaly.lost >= stragglers.FRACTION * anomaly.seconds
        return is_large and is_ongoing(anomaly, now)
    is_costly = anomaly.lost >= max(COSTLY_FRACTION * anomaly.seconds, COSTLY_S)
    is_lasting = anomaly.moving or anomaly.kind in ("drift", "periodic_stall")
    return is_costly and is_lasting and is_ongoing(anomaly, now)


def _describe(
    state: SlowState, anomaly: Anomaly, fault: Diagnosis
) -> tuple[SlowState, Diagnosis]:
    """Adds an anomaly's cost to the state, and its sentence to the diagnosis."""
    assert state.findings.table is not None
    before = _measure_step_before(state.findings.table, anomaly)
    evidence = describe_anomaly(anomaly, state.findings.ranks, ongoing=True).message
    margin = min(stragglers.FRACTION * anomaly.seconds / anomaly.lost, 1.0)
    fault = fault._replace(evidence=evidence, confidence=1 - 0.5 * margin)
    return state._replace(step_before=before, lost=anomaly.lost), fault
