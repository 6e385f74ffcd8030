"""Learns the usual step statistics of a healthy job, for the straggler test.

The statistics are, for each rank and step, in seconds:

    busy      the rank's local time, excluding waits for other ranks
    relative  busy minus the median of the other ranks, which cancels common load
    late      the others' median wait minus its own: the time they wait for it

and for each step, the median busy time and the communication time. Steps are averaged
over blocks of half a second. The baseline holds the median and robust standard
deviation of each statistic over healthy blocks. Each rank is thus compared with its own
history, and hosts may be heterogeneous.
"""

import math

import numpy as np

from jaxlab.health.detectors.step_times.history import median_of_others
from jaxlab.health.types import (
    Baseline,
    DetectConfig,
    Diagnosis,
    Kind,
    Window,
    nanmedian,
)

_MAD_TO_STD = 1.4826  # standard deviation / median absolute deviation, if Gaussian
_MIN_SHIFTED_BLOCKS = 8  # from which a new baseline is learned
_MIN_FAST_BLOCKS = 4  # after which the former baseline returns
_MIN_HEALTHY_CONFIDENCE = 0.5
"""Below this, the log evidence is over halfway to an alarm, so a fault may have
begun."""

# The last columns of `step_statistics`, which describe the whole job.
MEDIAN_BUSY = -3
COMM_TIME = -2
STEP_TIME = -1


def step_statistics(window: Window) -> np.ndarray:
    """Computes each step's statistics (see the module docstring), float64[T, 3n+3].

    The columns are busy, relative and late for each rank, then the median busy time,
    the communication time and the step time.
    """
    busy_tn = np.asarray(window.local, np.float64)
    relative_tn = busy_tn - median_of_others(busy_tn)
    # The upper median here, because a second straggler waits less.
    late_tn = -median_of_others(-window.wait) - window.wait
    job_t3 = np.stack([nanmedian(busy_tn, axis=1), window.pure_comm, window.step], 1)
    return np.concatenate([busy_tn, relative_tn, late_tn, job_t3], axis=1)


def count_ranks(statistics: np.ndarray) -> int:
    """Returns the number of ranks that rows of `step_statistics` describe."""
    return statistics.shape[-1] // 3 - 1


def split_rank_columns(row: np.ndarray) -> np.ndarray:
    """Returns busy, relative and late from a row of `step_statistics`, float[3, n]."""
    return row[:MEDIAN_BUSY].reshape(3, -1)


def skip_seen(window: Window, last: int, seconds: float) -> tuple[Window, int, float]:
    """Drops the steps of a window that an earlier call has already seen.

    Step numbers may restart, so the last step seen is identified by both its number,
    `last`, and its duration, `seconds`.

    Returns:
        The steps after that step, or the whole window if the step is not in it; and the
        values of `last` and `seconds` for the next call.
    """
    if window.number is None or not len(window.number):
        return window, last, seconds
    differs = np.abs(window.step - seconds) > 1e-9  # False if either is unknown
    seen = np.flatnonzero((window.number == last) & ~differs)
    new = slice(seen[0] + 1 if len(seen) else 0, None)
    rest = Window(*(np.asarray(x)[new] for x in window))
    return rest, int(window.number[-1]), float(window.step[-1])


def average_blocks(
    pending: np.ndarray | None, window: Window, cfg: DetectConfig
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the complete blocks' means, and the leftover steps."""
    rows = step_statistics(window)
    if pending is not None:
        if pending.shape[1] != rows.shape[1]:
            raise ValueError(
                f"the window has {count_ranks(rows)} ranks, the state "
                f"{count_ranks(pending)}: start with a new baseline and state"
            )
        rows = np.concatenate([pending, rows])
    starts = [0]
    elapsed = 0.0
    for t, seconds in enumerate(rows[:, STEP_TIME]):
        elapsed += 0.0 if math.isnan(seconds) else seconds
        # Rounding must not add a step to a block that is exactly full.
        if elapsed >= cfg.block * (1 - 1e-9):
            starts.append(t + 1)
            elapsed = 0.0
    *starts, end = starts
    complete = rows[:end]
    if not starts:
        return complete, rows
    present = np.isfinite(complete)
    count = np.add.reduceat(present, starts, axis=0, dtype=np.float64)
    total = np.add.reduceat(np.where(present, complete, 0.0), starts, axis=0)
    mean = np.divide(total, count, out=np.full_like(total, np.nan), where=count > 0)
    return mean, rows[end:]


def init_baseline(cfg: DetectConfig = DetectConfig()) -> Baseline:  # noqa: B008
    """Returns an empty baseline."""
    return Baseline(cfg)


def update_baseline(
    baseline: Baseline, window: Window, diagnosis: Diagnosis | None = None
) -> Baseline:
    """Updates the baseline with a window's new steps, unless the job was slow in it.

    Call `update_slow` with the same window first, and pass its diagnosis (None means
    healthy). A window that is unhealthy, or healthy with a confidence below 0.5, is
    discarded. Below a confidence of 1, new blocks are held back; otherwise a young
    baseline would absorb the onset of a fault as noise, and then the rest of it. If
    an alarm that names no rank lasts for `cfg.rebaseline_after` seconds, as after a
    change of the batch size, its blocks become the baseline, until steps are as fast as
    before.

    Returns:
        The new baseline. Its `center` is None until it has `cfg.warmup` blocks.

    Raises:
        ValueError: the number of ranks has changed.
    """
    cfg = baseline.cfg
    window, last, seconds = skip_seen(window, baseline.last, baseline.last_seconds)
    blocks, pending = average_blocks(baseline.pending, window, cfg)
    baseline = baseline._replace(pending=pending, last=last, last_seconds=seconds)
    if diagnosis is not None and _is_level_shift(diagnosis):
        return _follow_level_shift(baseline, blocks)
    baseline = _undo_level_shift(baseline._replace(shifted=None), blocks)
    warming_up = baseline.center is None
    if diagnosis is not None and _may_be_faulty(diagnosis):
        return baseline._replace(pending=pending[:0], doubted=None)
    if baseline.doubted is not None:
        blocks = np.concatenate([baseline.doubted, blocks])
    if diagnosis is not None and diagnosis.confidence < 1 and not warming_up:
        return baseline._replace(doubted=blocks)
    baseline = baseline._replace(doubted=None)
    seen = baseline.seen + np.arange(len(blocks))
    stride = np.where(seen < cfg.history, 1, cfg.history_stride)
    blocks = blocks[seen % stride == 0]
    history = baseline.history
    if len(blocks):
        history = blocks if history is None else np.concatenate([history, blocks])
        history = history[-cfg.history :]
    baseline = baseline._replace(history=history, seen=baseline.seen + len(seen))
    if history is None:  # less than one block: a first estimate of the step time
        return baseline._replace(step=float(nanmedian(pending[:, STEP_TIME], axis=0)))
    if not len(blocks):
        return baseline
    if warming_up and len(history) < cfg.warmup:
        return baseline._replace(step=float(nanmedian(history[:, STEP_TIME], axis=0)))
    return _fit_baseline(baseline, history)


def _may_be_faulty(diagnosis: Diagnosis) -> bool:
    if diagnosis.kind == Kind.HEALTHY:
        return diagnosis.confidence < _MIN_HEALTHY_CONFIDENCE
    return diagnosis.kind != Kind.UNKNOWN


def _is_level_shift(diagnosis: Diagnosis) -> bool:
    is_slow = diagnosis.kind in (Kind.NONCOMM_SLOW, Kind.COMM_SLOW)
    return is_slow and not diagnosis.ranks and not diagnosis.links


def _follow_level_shift(baseline: Baseline, blocks: np.ndarray) -> Baseline:
    """Collects the blocks of an alarm, and adopts them once it has lasted."""
    cfg = baseline.cfg
    if baseline.shifted is not None:
        blocks = np.concatenate([baseline.shifted, blocks])
    enough = max(cfg.history, round(cfg.rebaseline_after / cfg.block))
    baseline = baseline._replace(shifted=blocks[-enough:], doubted=None)
    seconds = np.fmax(blocks[:, STEP_TIME], cfg.block).sum()
    if seconds < cfg.rebaseline_after or len(blocks) < _MIN_SHIFTED_BLOCKS:
        return baseline
    former = baseline.history if baseline.former is None else baseline.former
    return _replace_history(baseline, blocks[-cfg.history :], former)


def _undo_level_shift(baseline: Baseline, blocks: np.ndarray) -> Baseline:
    """Restores the baseline from before a slowdown that has ended.

    Otherwise the next fault would pass as normal for minutes.
    """
    if baseline.former is None:
        return baseline
    step = float(nanmedian(baseline.former[:, STEP_TIME], axis=0))
    limit = step * (1 + baseline.cfg.min_slowdown)
    count = baseline.fast_blocks
    for seconds in blocks[:, STEP_TIME]:
        count = count + 1 if seconds <= limit else 0
    if count < _MIN_FAST_BLOCKS:
        return baseline._replace(fast_blocks=count)
    return _replace_history(baseline, baseline.former, None)


def _replace_history(
    baseline: Baseline, history: np.ndarray, former: np.ndarray | None
) -> Baseline:
    baseline = baseline._replace(history=history, seen=len(history), former=former)
    baseline = baseline._replace(shifted=None, doubted=None, fast_blocks=0)
    return _fit_baseline(baseline, history)


def _fit_baseline(baseline: Baseline, history: np.ndarray) -> Baseline:
    center = nanmedian(history, axis=0)
    scale = _MAD_TO_STD * nanmedian(np.abs(history - center), axis=0)
    return baseline._replace(center=center, scale=scale, step=float(center[STEP_TIME]))
