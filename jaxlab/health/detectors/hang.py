"""Finds the rank that stalls a distributed program (C4, arXiv 2406.04594).

Faults are checked in the order crash, freeze, hang: a dead rank explains why the others
wait, and a rank that only waits is not faulty.

The distinction between hangs inside and outside communication is the paper's. The
timeouts, the heartbeats and the rules for pauses are ours.
"""

import math

import numpy as np

from jaxlab.health.types import (
    Baseline,
    DetectConfig,
    Diagnosis,
    JobStatus,
    Kind,
    Phase,
    format_list,
)

NEW_PHASE_S = 1800.0
"""The timeout of a phase whose usual length is not known."""
_ALONE_FACTOR = 4
"""Multiplies a timeout while no rank is known to be waiting for another."""
_SILENCE_RATIO = 2
"""A frozen rank's silence over the shortest one. The test is relative because all
heartbeats stop together when every rank runs code that holds the GIL."""
_MIN_AGE_S = 1e-9
"""Avoids a division by zero for a rank that has only just left the loop."""


def stall_limit(baseline: Baseline, cfg: DetectConfig) -> float:
    """Returns the hang timeout of a step, in seconds."""
    if not math.isfinite(baseline.step):
        return NEW_PHASE_S
    return max(cfg.stall_min, cfg.stall_factor * baseline.step)


def detect_stall(
    board: JobStatus,
    now: float,
    baseline: Baseline,
    cfg: DetectConfig = DetectConfig(),  # noqa: B008  (frozen)
    steps_only: bool = False,
) -> Diagnosis:
    """Diagnoses a stalled program: a crash, a frozen process or a hang.

    Ranks that report a corrupt replica take precedence over all of these.

    A rank that stays outside a collective while others wait inside hangs in its local
    work; if all are inside, the communication hangs. A rank is inside if it has entered
    more collectives than it has left. These counts are not compared across ranks: ranks
    leave at different times, so in a hang they may differ by one.

    A process without a heartbeat has no status file yet, so its stall time is unknown
    and it is never reported as hung. A rank that others wait for may take twice as long
    as they took.

    If two ranks have different faults, both are named and `kind` is the more certain
    fault. Survivors of a crash are not reported. Call this again before acting on it.

    `board` is the status of all ranks, `now` the time in seconds on the same clock, and
    `baseline` provides the median step time. One status cannot tell a slow pause from a
    hung one, so pauses get 30 minutes. With `steps_only` they get none,
    and nor do start-up and the first steps.

    Returns:
        A `Diagnosis` with scope "rank", "all" (every rank hangs in local work) or
        "none". COMM_HANG names no rank; locating it takes a link probe.

    Raises:
        ValueError: the arrays of `board` differ in shape.
    """
    shapes = {np.shape(field) for field in board}
    if len(shapes) != 1 or len(next(iter(shapes))) != 1:
        raise ValueError(f"the status arrays have shapes {shapes}; all must be [n]")
    if (corrupt := board.phase == Phase.CORRUPT).any():
        return _diagnose_corruption(np.flatnonzero(corrupt), len(corrupt))
    done = board.phase == Phase.DONE
    dead = ~board.alive & ~done
    running = board.alive & ~done
    limit = stall_limit(baseline, cfg)
    limits = _select_limits(board, baseline, cfg, steps_only)
    age = now - board.progress
    silence = now - board.heartbeat  # NaN compares as False
    overdue = running & (age > limits)
    entered = board.enter_seq > board.exit_seq
    silent_limit = np.where(
        board.phase == Phase.STARTING, NEW_PHASE_S, cfg.heartbeat_after
    )
    if (running & entered).any():  # some rank is waiting
        silent_limit[overdue] = cfg.silent_after
    silent_limit[board.stopped] = cfg.silent_after
    min_silence = np.fmin.reduce(silence[running], initial=np.inf)
    stands_out = board.stopped | (silence > _SILENCE_RATIO * min_silence)
    frozen = running & (silence > silent_limit) & stands_out
    responsive = running & ~frozen
    inside = responsive & entered
    outside = responsive & ~inside
    # A pause may run steps of its own, as when one rank evaluates.
    is_ahead = board.exit_seq > board.exit_seq.min() + 1
    pausing = (outside | inside & is_ahead) & ~overdue & (board.phase != Phase.STEP)
    hung = outside & overdue & ~board.stopped & ~_in_grace_period(board, inside, age)
    # If no rank waits in a collective, this may be an undeclared pause of all ranks.
    if not inside.any() and (age < _ALONE_FACTOR * limits)[outside].all():
        hung[:] = False
    if not (inside & ~pausing).any() and (pausing.any() or done.any()):
        # They may be in a non-JAX barrier, waiting for a paused rank, or past the loop.
        hung[:] = False
    if inside.any() and (overdue | ~inside)[responsive].all() and not outside.any():
        furthest = board.enter_seq[inside].max()
        hung |= done & (board.exit_seq < furthest)  # exited while the others wait

    findings = []
    if dead.any():
        findings.append((Kind.CRASH, dead, "is dead", 1.0))
        hung[:] = False  # the others fail or wait because of the dead rank
    if frozen.any():
        evidence = f"is frozen, no heartbeat for {_format_longest(silence[frozen])}"
        if board.stopped[frozen].all():
            evidence += ", stopped by a signal"
        margin = (silent_limit[frozen] / silence[frozen]).max()
        findings.append((Kind.FROZEN, frozen, evidence, 1 - 0.5 * margin))
    if hung.any():
        waiting = int((inside & overdue).sum())
        evidence = _describe_hung(age[hung], bool(done[hung].all()), waiting)
        hung_age = np.maximum(age[hung], _MIN_AGE_S)
        margin = np.where(running, limits, limit)[hung] / hung_age
        confidence = 1 - 0.5 * min(margin.max(), 1)
        findings.append((Kind.NONCOMM_HANG, hung, evidence, confidence))
    if findings:
        return _merge_findings(findings, len(done), running)
    if inside.any() and not outside.any() and overdue[inside].all():
        return _diagnose_comm_hang(board, inside, age, limits)
    longest = _format_longest(age[running])
    evidence = f"longest without progress {longest}, limit {limit:.3g} s"
    awaited = np.flatnonzero(outside & ~overdue).tolist()
    if (inside & overdue).any() and awaited:
        phase = Phase(int(board.phase[awaited[0]])).name
        evidence += f"; waiting for rank {format_list(awaited)} in phase {phase}"
    confidence = float(np.clip(1 - (age / limits)[running].max(initial=0), 0, 1))
    return Diagnosis(Kind.HEALTHY, evidence=evidence, confidence=confidence)


def _select_limits(
    status: JobStatus, baseline: Baseline, cfg: DetectConfig, steps_only: bool
) -> np.ndarray:
    """Returns float[n]: each rank's hang timeout in its current phase."""
    limits = np.where(
        status.phase == Phase.STEP, stall_limit(baseline, cfg), NEW_PHASE_S
    )
    limits[status.phase == Phase.DONE] = np.inf
    limits[np.isnan(status.heartbeat)] = np.inf
    if steps_only:
        limits[(status.phase != Phase.STEP) | math.isnan(baseline.step)] = np.inf
    return limits


def _diagnose_corruption(ranks: np.ndarray, n: int) -> Diagnosis:
    evidence = "its replica of the state differs from the majority"
    if len(ranks) == n:
        evidence = "replicas of the state differ, and there is no majority"
    return Diagnosis(Kind.CORRUPT, tuple(ranks.tolist()), (), "rank", evidence, 1.0)


def _in_grace_period(
    status: JobStatus, inside: np.ndarray, age: np.ndarray
) -> np.ndarray:
    """Returns bool[n]: ranks that have taken less than twice as long as those waiting.

    This excuses the last rank to return from a common pause, such as an evaluation. If
    the other ranks took 60 s and then entered a collective, the last rank is excused
    until 120 s. A rank is not excused if the waiting ranks are several collectives
    ahead of it.

    Args:
        status: the status of all ranks.
        inside: bool[n]: the ranks that wait in a collective.
        age: float[n]: the seconds since each rank's last progress.
    """
    if not inside.any():
        return np.zeros(len(age), bool)
    waited = age[inside].min()
    in_step = status.exit_seq[inside].max() <= status.exit_seq + 1
    return in_step & (waited < age - waited)


def _describe_hung(age: np.ndarray, has_left: bool, waiting: int) -> str:
    """Returns the evidence against hung ranks, for which `waiting` others wait."""
    if has_left:
        return f"has left the loop early, {waiting} wait inside a collective"
    evidence = f"has made no progress for {_format_longest(age)}"
    if waiting:
        evidence += f", {waiting} wait inside a collective"
    return evidence


def _format_longest(seconds: np.ndarray) -> str:
    return f"{round(float(seconds.max(initial=0)), 2):g} s"


def _merge_findings(
    findings: list[tuple[Kind, np.ndarray, str, float]], n: int, running: np.ndarray
) -> Diagnosis:
    """Merges findings, ordered from most to least certain, into one diagnosis."""
    kind, _, _, confidence = findings[0]
    ranks = np.flatnonzero(np.any([mask for _, mask, _, _ in findings], axis=0))
    is_everyone = np.array_equal(ranks, np.flatnonzero(running))
    all_ranks = kind == Kind.NONCOMM_HANG and n > 1 and is_everyone
    evidence = "; ".join(
        f"rank {format_list(np.flatnonzero(mask).tolist())} {text}"
        for _, mask, text, _ in findings
    )
    scope = "all" if all_ranks else "rank"
    return Diagnosis(
        kind, tuple(ranks.tolist()), (), scope, evidence, float(confidence)
    )


def _diagnose_comm_hang(
    status: JobStatus, inside: np.ndarray, age: np.ndarray, limits: np.ndarray
) -> Diagnosis:
    last = float(age[inside].min())
    timing = f"the last to enter {last:.3g} s ago (limit {limits[inside].max():.3g} s)"
    confidence = float(1 - 0.5 * (limits[inside] / age[inside]).max())
    if len(inside) == 1:
        evidence = f"rank 0 is the only rank and its step does not finish, {timing}"
        return Diagnosis(Kind.NONCOMM_HANG, (0,), (), "rank", evidence, confidence)
    evidence = f"all {int(inside.sum())} ranks are in the collective, {timing}"
    behind = inside & (status.enter_seq < status.enter_seq[inside].max())
    if behind.any():  # a hint for where to probe, not an attribution
        ranks = format_list(np.flatnonzero(behind).tolist())
        evidence += f"; rank {ranks} still in the previous one"
    return Diagnosis(Kind.COMM_HANG, evidence=evidence, confidence=confidence)
