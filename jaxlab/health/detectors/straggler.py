"""Detects stragglers and slow communication with a sequential test.

As in C4 (arXiv 2406.04594), a straggler is the rank that reaches a collective last. The
test is ours. In its plain form, a rank's evidence grows with each block of steps in
which the rank is unusually late, and shrinks with every other block:

    >>> def has_alarm(delays, margin=0.1, p=0.2, threshold=1000):
    ...     evidence = 0.0
    ...     for delay in delays:  # seconds for which the other ranks waited
    ...         is_anomalous = delay > margin  # has probability p in a healthy job
    ...         evidence = (evidence + 1) * (0.2 + 0.8 * is_anomalous / p)
    ...     return evidence >= threshold
    >>> has_alarm([0.0, 0.3, 0.0, 0.0, 0.3])  # two bursts of load
    False
    >>> has_alarm([0.3, 0.3, 0.3, 0.3, 0.3])  # a straggler
    True

`update_slow` runs that test for each rank, for all ranks together and for the
communication. `excess_and_margin` compares a block with the job's history, which the
module `baseline` keeps. `_predict_anomaly` learns p, and `_observe` has the recursion.

The test needs many anomalous blocks in a row, against a baseline that follows the job.
It thus misses drift, periodic stalls and a straggler that moves. For those,
`update_slow` also runs the detectors of `step_times`, and raises an alarm once they
have cost a fifth of the time and half a minute.
"""

import math
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.baseline import (
    COMM_TIME,
    MEDIAN_BUSY,
    STEP_TIME,
    average_blocks,
    count_ranks,
    skip_seen,
    split_rank_columns,
)
from jaxlab.health.detectors.step_times.anomalies import FindingsState, update_findings
from jaxlab.health.detectors.step_times.history import Anomaly
from jaxlab.health.detectors.step_times.sentences import describe_anomaly
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.types import (
    Baseline,
    DetectConfig,
    Diagnosis,
    Kind,
    Window,
    format_list,
    format_ms,
)

_PRIOR_COUNT = 8.0  # pseudo-count of the configured probabilities
_BET_FRACTION = 0.8  # fraction of the evidence that is bet on "anomalous", at fair odds
_MAX_BLOCKS_PER_STEP = 5  # low enough that a single long step cannot raise an alarm
_MAD_STANDARD_ERROR = 1.17  # of the baseline's scale, in sigmas, times sqrt(blocks)
_COSTLY_FRACTION = 0.2  # a finding is an alarm once it has cost this much of the time
_COSTLY_S = 30.0  # and also this many seconds
_FINDINGS_INTERVAL_S = 5.0  # how often that is checked
_MAX_PROBABILITY = 0.9
"""Caps the learned p and q; at 1, an anomalous block would be no evidence at all."""
_MAX_AGE_STEPS = 8
"""Steps since a drift or a straggler was last seen, up to which it is ongoing."""
_MIN_STEPS_BEFORE = 8
"""Steps that must precede a finding for their mean to serve as the normal step time."""
_MIN_STEP_RATIO = 1.15
"""A finding's step time over that mean, from which steps count as longer."""

# Positions among the n + 2 hypotheses about what is slow.
_EACH_RANK = slice(None, -2)
_ALL_RANKS = -2
_COMMUNICATION = -1


class SlowState(NamedTuple):
    """State of the test for n + 2 hypotheses: each rank, all ranks, communication."""

    log_evidence: np.ndarray
    """float[n+2]: logarithm of the Shiryaev-Roberts sum."""
    active: np.ndarray
    """bool[n+2]: alarm flags; cleared when the evidence falls to half the threshold."""
    unusual: np.ndarray
    """bool[n+2]: whether the last block was anomalous."""
    chain: np.ndarray
    """float[4, n+2]: transition counts of healthy blocks: blocks after a normal one,
    the anomalous ones among them, and the same two counts after an anomalous one."""
    tentative: np.ndarray
    """float[4, n+2]: counts since evidence appeared. They are added to `chain` if it
    fades, and dropped if it leads to an alarm."""
    excess: np.ndarray
    """float[n+2]: seconds per step above the baseline, averaged over `run`."""
    run: np.ndarray
    """float[n+2]: number of blocks since evidence appeared."""
    pending: np.ndarray
    """float[steps, 3n+3]: steps of the current, incomplete block."""
    last: int = -1
    """Number of the last step seen."""
    last_seconds: float = math.nan
    """The duration of that step, since step numbers may restart in each epoch."""
    findings: FindingsState = FindingsState()
    """State of the detectors that judge by time lost."""
    announced: tuple[tuple[str, float], ...] = ()
    """The kinds of their findings that named no rank, and when each raised an alarm."""


def init_slow(n: int, cfg: DetectConfig = DetectConfig()) -> SlowState:  # noqa: B008
    """Returns the initial state of the straggler test for n ranks."""
    del cfg  # needed by `update_slow` only
    zeros = np.zeros(n + 2)
    false = np.zeros(n + 2, bool)
    return SlowState(
        log_evidence=np.full(n + 2, -np.inf),
        active=false,
        unusual=false,
        chain=np.zeros((4, n + 2)),
        tentative=np.zeros((4, n + 2)),
        excess=zeros,
        run=zeros,
        pending=np.zeros((0, 3 * n + 3)),
    )


def update_slow(
    state: SlowState,
    window: Window,
    baseline: Baseline,
    cfg: DetectConfig = DetectConfig(),  # noqa: B008
) -> tuple[SlowState, Diagnosis]:
    """Feeds a window to the straggler test; returns the new state and a diagnosis.

    `state` comes from `init_slow` or the previous call, and `baseline` must have the
    same `cfg.block`. Steps already seen are skipped; their numbers may restart.

    Returns:
        The state, and a `Diagnosis`: NONCOMM_SLOW with scope "rank", or with scope
        "all" and no ranks if all slowed down equally; COMM_SLOW with scope "none"
        (`classify_matrix` locates the link); HEALTHY; or UNKNOWN during warm-up. Since
        a straggler can slow the communication, COMM_SLOW is deferred while the evidence
        against a rank is above half the threshold. Drift of all ranks, periodic stalls
        and a moving straggler are NONCOMM_SLOW with scope "all", for about 10 s.

    Raises:
        ValueError: window, state and baseline differ in the number of ranks.
    """
    n = len(state.run) - 2
    window, last, seconds = skip_seen(window, state.last, state.last_seconds)
    blocks, pending = average_blocks(state.pending, window, cfg)
    steps = window.number
    if steps is None:
        steps = state.findings.count + np.arange(len(window.step))
    times = StepTimes(steps, window.step, window.local)
    findings, _ = update_findings(state.findings, times, interval=_FINDINGS_INTERVAL_S)
    state = state._replace(
        pending=pending, last=last, last_seconds=seconds, findings=findings
    )
    if baseline.center is None:
        count = 0 if baseline.history is None else len(baseline.history)
        evidence = f"the baseline has {count} of {cfg.warmup} blocks"
        return state, Diagnosis(Kind.UNKNOWN, evidence=evidence)
    if len(baseline.center) != 3 * n + 3:
        raise ValueError(
            f"the baseline has {count_ranks(baseline.center)} ranks, the state {n}: "
            "start with a new baseline and state"
        )
    for block in blocks:
        state = _advance(state, block, baseline, cfg)
    diagnosis = _diagnose(state, baseline, cfg)
    if diagnosis.kind != Kind.HEALTHY:
        return state, diagnosis
    state, costly = _diagnose_time_lost(state)
    return state, costly or diagnosis


def detect_slow(
    window: Window,
    baseline: Baseline,
    cfg: DetectConfig = DetectConfig(),  # noqa: B008
) -> Diagnosis:
    """Detects stragglers in a single window; use `update_slow` for a stream.

    With the default thresholds, an alarm takes 9 consecutive anomalous blocks of half a
    second (14 for 4096 ranks), or two or three steps that are many times slower than
    before. A shorter suspicious window is HEALTHY with a low confidence.

    Examples:
        >>> from jaxlab import health
        >>> def window(*local):  # 40 steps with these local times per rank
        ...     return health.align([
        ...         [health.RankSample(s, 9 * s, 9 * s + t, 9 * s + max(local))
        ...          for s in range(40)] for t in local])
        >>> baseline = health.update_baseline(health.init_baseline(), window(1, 1, 1))
        >>> health.detect_slow(window(1, 2, 1), baseline).ranks
        (1,)
    """
    return update_slow(init_slow(window.local.shape[1], cfg), window, baseline, cfg)[1]


def _advance(
    state: SlowState, block: np.ndarray, baseline: Baseline, cfg: DetectConfig
) -> SlowState:
    """Updates the test with one block, counted several times if its steps are long.

    A step longer than a block counts as several blocks: one per half second (or normal
    step time, if longer) of excess, up to `_MAX_BLOCKS_PER_STEP`. A severe slowdown is
    thus detected after a few steps, but never after just one.
    """
    excess, margin = excess_and_margin(block, baseline, cfg)
    anomalous = excess > margin
    # Slow ranks may explain slow communication.
    anomalous[_COMMUNICATION] &= ~anomalous[_ALL_RANKS]
    excess_blocks = np.where(anomalous, excess, 0.0) / max(cfg.block, baseline.step)
    repeats = np.clip(np.rint(excess_blocks), 1, _MAX_BLOCKS_PER_STEP).astype(int)
    for i in range(repeats.max()):
        state = _observe(state, excess, anomalous, i < repeats, cfg)
    return state


def excess_and_margin(
    block: np.ndarray, baseline: Baseline, cfg: DetectConfig
) -> tuple[np.ndarray, np.ndarray]:
    """Returns a block's excess over the baseline, and the margin for an anomaly.

    A block is anomalous for a rank if all three of its statistics exceed the baseline
    by a margin; for the whole job if the median busy time does; and for the
    communication if that has grown by more than the busy time, since a loaded host is
    slow at both. Nothing is anomalous while the step time is normal: with asynchronous
    dispatch, ranks drift apart and wait for the last one without any step taking
    longer.

    `block` has the columns of `step_statistics`, and `baseline` must be warmed up. Both
    results are float64[n+2], in seconds per step; NaN if unknown.
    """
    center = baseline.center
    scale = baseline.scale
    assert center is not None and scale is not None
    n = count_ranks(center)
    delta = block - center
    busy, relative, late = split_rank_columns(delta)
    excess = np.full(n + 2, np.nan)
    margin = np.empty(n + 2)
    # All three must exceed the margin, but `fmin` ignores waits that are unknown.
    excess[_EACH_RANK] = np.fmin(np.minimum(busy, relative), late)
    excess[_ALL_RANKS] = delta[MEDIAN_BUSY]
    if n > 1:
        # On a loaded host, communication is expected to slow down as much as local
        # work. This does not apply if the busy time is a small part of the step: for an
        # unsplit step it is only the host's work before dispatch.
        informative = center[MEDIAN_BUSY] > cfg.min_slowdown * baseline.step
        growth = block[MEDIAN_BUSY] / center[MEDIAN_BUSY] if informative else 1.0
        expected = center[COMM_TIME] * np.fmax(growth, 1.0)
        excess[_COMMUNICATION] = block[COMM_TIME] - expected
    if delta[STEP_TIME] <= cfg.min_slowdown * baseline.step:
        excess = np.minimum(excess, 0.0)
    _, relative_scale, late_scale = split_rank_columns(scale)
    margin[_EACH_RANK] = np.fmax(relative_scale, late_scale)
    margin[_ALL_RANKS] = scale[MEDIAN_BUSY]
    margin[_COMMUNICATION] = scale[COMM_TIME]
    assert baseline.history is not None
    # A young baseline's estimates are less certain, so its margin is wider.
    inflation = 1 + _MAD_STANDARD_ERROR / math.sqrt(len(baseline.history))
    floor = cfg.min_slowdown * baseline.step
    return excess, np.fmax(inflation * cfg.deviations * margin, floor)


def _observe(
    state: SlowState,
    excess: np.ndarray,
    anomalous: np.ndarray,
    mask: np.ndarray,
    cfg: DetectConfig,
) -> SlowState:
    """Adds one block to the evidence of the hypotheses selected by `mask`.

    Under the null hypothesis of `_predict_anomaly`, 0.2 + 0.8 [anomalous] / p (or q) is
    an e-value: its conditional expectation is at most 1. The Shiryaev-Roberts sum of
    their products over all change points is an e-detector (Shin, Ramdas, Rinaldo, arXiv
    2203.03532): for any noise distribution, the average run length to a false alarm is
    at least the threshold. For n ranks and two more hypotheses (all ranks,
    communication) the threshold is multiplied by n + 2. The false alarm rate is thus at
    most the configured one as long as p and q hold. Unprecedented events, such as a
    host's first ten-second burst, do raise an alarm.
    """
    n = len(state.run) - 2
    p = _predict_anomaly(state, cfg)
    # This is the e-value. Betting everything would let one normal block erase all
    # evidence.
    ratio = 1 - _BET_FRACTION + _BET_FRACTION * anomalous / p
    limit = alarm_limit(n, cfg)
    # This is the Shiryaev-Roberts recursion, R <- (R + 1) e, in logarithms.
    log_evidence = np.logaddexp(state.log_evidence, 0.0) + np.log(ratio)
    log_evidence = np.minimum(log_evidence, limit)  # so that recovery shows quickly
    log_evidence = np.where(mask, log_evidence, state.log_evidence)
    above_half = log_evidence > limit / 2
    alarm = log_evidence >= limit
    suspects_ranks = above_half[_EACH_RANK].any() or above_half[_ALL_RANKS]
    alarm[_COMMUNICATION] &= not suspects_ranks  # they may be the cause
    active = alarm | (state.active & above_half)

    before = state.unusual
    transitions = np.stack([~before, ~before & anomalous, before, before & anomalous])
    # A fault's own blocks must not raise p and q, which describe a healthy job.
    tentative = np.where(active, 0.0, state.tentative + transitions)
    no_evidence = (log_evidence < 0) & ~active
    run = np.where(no_evidence, 0.0, state.run + 1)
    weight = 1 / np.fmax(run, 1)
    mean = state.excess + weight * (np.fmax(excess, 0.0) - state.excess)
    changes = dict(
        log_evidence=log_evidence,
        active=active,
        unusual=anomalous,
        chain=state.chain + np.where(no_evidence, tentative, 0.0),
        tentative=np.where(no_evidence, 0.0, tentative),
        excess=np.where(no_evidence, 0.0, mean),
        run=run,
    )
    masked = {k: np.where(mask, v, getattr(state, k)) for k, v in changes.items()}
    return state._replace(**masked)


def alarm_limit(n: int, cfg: DetectConfig) -> float:
    """Returns the log evidence at which one of n + 2 hypotheses raises an alarm."""
    blocks_per_hour = 3600 / cfg.block
    mean_blocks = max(blocks_per_hour / cfg.false_alarms_per_hour, 1.0)
    # An e-detector's mean run length to a false alarm is at least its threshold (Shin,
    # Ramdas, Rinaldo). The hypotheses share the allowed rate equally.
    return math.log((n + 2) * mean_blocks)


def _predict_anomaly(state: SlowState, cfg: DetectConfig) -> np.ndarray:
    """Returns the probability that a healthy job's next block is anomalous, [n+2].

    Load bursts cause runs of anomalous blocks in healthy jobs too. The null hypothesis
    is therefore a Markov chain in which a block is anomalous with probability at most p
    after a normal block and q after an anomalous one. Both are learned online and
    pooled across ranks.
    """
    after_normal, onsets, after_anomalous, continuations = state.chain
    min_p = np.full(len(onsets), cfg.chance, float)
    min_q = np.full(len(onsets), cfg.persistence, float)
    min_q[_ALL_RANKS] = cfg.persistence_all
    p = _estimate_probability(onsets, after_normal, min_p)
    q = _estimate_probability(continuations, after_anomalous, min_q)
    return np.where(state.unusual, q, p)


def _estimate_probability(
    hits: np.ndarray, trials: np.ndarray, floor: np.ndarray
) -> np.ndarray:
    """Estimates a transition probability of at least `floor` for each hypothesis.

    Counts are pooled across ranks, so a host that has had no load burst yet is expected
    to behave like the others.
    """
    pooled = floor.copy()
    pooled_hits = _PRIOR_COUNT * floor[_EACH_RANK] + hits[_EACH_RANK].sum()
    pooled[_EACH_RANK] = pooled_hits / (_PRIOR_COUNT + trials[_EACH_RANK].sum())
    pooled = np.fmax(pooled, floor)
    # This is the posterior mean under a beta prior whose mean is the pooled rate.
    posterior = (_PRIOR_COUNT * pooled + hits) / (_PRIOR_COUNT + trials)
    return np.clip(posterior, floor, _MAX_PROBABILITY)


def _diagnose(state: SlowState, baseline: Baseline, cfg: DetectConfig) -> Diagnosis:
    """Returns the diagnosis; single ranks take precedence, communication comes last."""
    n = len(state.run) - 2
    limit = alarm_limit(n, cfg)
    assert baseline.center is not None
    margin = excess_and_margin(baseline.center, baseline, cfg)[1]
    step = baseline.step
    ranks = np.flatnonzero(state.active[_EACH_RANK])
    if len(ranks):
        # Once one rank has an alarm, half the threshold suffices to name another.
        ranks = np.flatnonzero(state.log_evidence[_EACH_RANK] > limit / 2)
        kind = Kind.NONCOMM_SLOW
        scope = "rank"
        flagged = ranks
        subject = "local work"
    elif state.active[_ALL_RANKS]:
        kind = Kind.NONCOMM_SLOW
        scope = "all"
        flagged = [_ALL_RANKS]
        subject = "all ranks' work"
    elif state.active[_COMMUNICATION]:
        kind = Kind.COMM_SLOW
        scope = "none"
        flagged = [_COMMUNICATION]
        subject = "communication"
    else:
        confidence = float(np.clip(1 - state.log_evidence.max() / limit, 0, 1))
        evidence = f"a step takes {format_ms(step)}"
        return Diagnosis(Kind.HEALTHY, evidence=evidence, confidence=confidence)
    excess = state.excess[flagged]
    worst = float(excess.max())
    evidence = (
        f"{subject} takes {format_list([*map(format_ms, excess)])} longer than "
        f"usual ({worst / step:.0%} of a step of {format_ms(step)})"
    )
    if scope == "rank" and state.log_evidence[_COMMUNICATION] >= limit:
        evidence += "; communication has slowed down too, possibly as a result"
    confidence = 1 - 0.5 * margin[flagged] / np.fmax(excess, margin[flagged])
    stragglers = tuple(int(rank) for rank in flagged) if scope == "rank" else ()
    return Diagnosis(kind, stragglers, (), scope, evidence, float(confidence.min()))


def _diagnose_time_lost(state: SlowState) -> tuple[SlowState, Diagnosis | None]:
    """Turns a costly finding of the `step_times` detectors into a diagnosis.

    Only a steady straggler's ranks are named, because a named rank may be evicted. A
    periodic stall of one rank, for example, may only be a checkpoint that the rank
    writes. A finding that names no rank gives a diagnosis only for a short time after
    its kind first appears.

    Returns:
        The new state, and the diagnosis or None.
    """
    findings = state.findings
    for anomaly in findings.current:
        if not _is_costly(anomaly, findings):
            continue
        is_steady = anomaly.kind == "straggler" and not anomaly.moving
        ranks = anomaly.columns if is_steady else ()
        if not ranks:
            announced = {anomaly.kind: findings.clock} | dict(state.announced)
            state = state._replace(announced=tuple(announced.items()))
            if findings.clock - announced[anomaly.kind] > 2 * _FINDINGS_INTERVAL_S:
                continue
        evidence = describe_anomaly(anomaly, findings.ranks, ongoing=True).message
        confidence = 1 - 0.5 * _COSTLY_FRACTION * anomaly.seconds / anomaly.lost
        scope = "rank" if ranks else "all"
        return state, Diagnosis(
            Kind.NONCOMM_SLOW, ranks, (), scope, evidence, confidence
        )
    return state, None


def _is_costly(anomaly: Anomaly, findings: FindingsState) -> bool:
    """Returns whether an anomaly is ongoing, costly, and of a kind the test misses."""
    table = findings.table
    assert table is not None
    if anomaly.lost < max(_COSTLY_FRACTION * anomaly.seconds, _COSTLY_S):
        return False
    length = anomaly.end - anomaly.start
    age = findings.summarized - anomaly.end
    if anomaly.kind == "periodic_stall":
        return age <= length / 3
    if anomaly.kind not in ("drift", "straggler") or age > _MAX_AGE_STEPS:
        return False
    # Steps must have become longer: with asynchronous dispatch a rank may be late at no
    # cost, and a host that was slower from the start may be intended.
    before = table.start < anomaly.start
    count, seconds = (table.sums[name][before].sum() for name in ("count", "seconds"))
    if count < _MIN_STEPS_BEFORE:
        return anomaly.moving
    return bool(anomaly.seconds / length >= _MIN_STEP_RATIO * seconds / count)
