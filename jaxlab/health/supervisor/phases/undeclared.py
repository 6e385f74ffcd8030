"""Recognizes a rank that seems hung or frozen, but downloads, saves or logs."""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.phases.activity import (
    TRANSFER_WINDOW_S,
    has_printed,
    has_transferred,
)
from jaxlab.health.supervisor.phases.timeouts import MIN_PATIENCE_S
from jaxlab.health.types import Diagnosis, JobStatus, Kind, Phase

SAMPLE_INTERVAL_S = 2.0
"""Seconds between samples; less than any restart costs."""
MAX_OUTPUT_S = 1800.0
"""Seconds for which output alone is progress; a loop that only retries logs too."""


class _Transfer(NamedTuple):
    """The times of the first and last sample in which a stalled rank had new data."""

    began: float
    last: float
    enter_seq: int
    """The number of collectives that the rank had entered."""
    has_printed: bool = False

    def is_over(self, now: float) -> bool:
        """Returns whether the transfer has been idle for too long to count as ongoing.

        A transfer may be idle for as long as it had been active, but for at least
        `TRANSFER_WINDOW_S` and at most `MIN_PATIENCE_S`.
        """
        patience = min(max(self.last - self.began, TRANSFER_WINDOW_S), MIN_PATIENCE_S)
        return now - self.last > patience


class Transfers(NamedTuple):
    """The transfers of the ranks that are suspected of a hang."""

    sampled_at: float = -math.inf
    window_starts: Mapping[int, tuple[float, RankDiagnostics]] = {}
    ongoing: Mapping[int, _Transfer] = {}


def update_transfers(
    transfers: Transfers,
    status: JobStatus,
    suspected: Diagnosis | None,
    context: Context,
) -> Transfers:
    """Samples the suspected ranks if that is due, and drops the finished transfers."""
    watched = set(transfers.ongoing)
    if suspected is not None and suspected.kind in (Kind.NONCOMM_HANG, Kind.FROZEN):
        watched.update(suspected.ranks)
    if not watched:
        return Transfers(transfers.sampled_at)
    if context.now - transfers.sampled_at >= SAMPLE_INTERVAL_S:
        transfers = _sample(transfers, watched, status, context)
    ongoing = {
        rank: transfer
        for rank, transfer in transfers.ongoing.items()
        if transfer.enter_seq == status.enter_seq[rank]
        and not transfer.is_over(context.now)
    }
    return transfers._replace(ongoing=ongoing)


def _sample(
    transfers: Transfers, ranks: set[int], status: JobStatus, context: Context
) -> Transfers:
    now = context.now
    reports = context.read_stats()
    window_starts = dict(transfers.window_starts)
    ongoing = dict(transfers.ongoing)
    for rank in ranks & reports.keys():
        sample = now, reports[rank]
        since, before = window_starts.setdefault(rank, sample)
        has_new_data = has_transferred(before, reports[rank], now - since)
        is_recent = now - status.progress[rank] < MAX_OUTPUT_S
        has_output = is_recent and has_printed(before, reports[rank])
        if has_new_data or has_output:
            new = _Transfer(now, now, int(status.enter_seq[rank]))
            transfer = ongoing.get(rank, new)
            has_output |= transfer.has_printed
            ongoing[rank] = transfer._replace(last=now, has_printed=has_output)
        if has_new_data or has_output or now - since >= TRANSFER_WINDOW_S:
            window_starts[rank] = sample
    return Transfers(now, window_starts, ongoing)


def excuse_ranks(transfers: Transfers, status: JobStatus, now: float) -> JobStatus:
    """Returns `status` with the ranks that transfer data or print marked as paused."""
    # A single burst may be a background thread's, as when it imports a library.
    ongoing = transfers.ongoing.items()
    ranks = [rank for rank, x in ongoing if x.last > x.began or x.has_printed]
    if not ranks:
        return status
    excused = np.isin(np.arange(len(status.phase)), ranks) & ~status.stopped
    is_between_steps = excused & (status.phase == Phase.STEP)
    # Native code that writes a file may hold the GIL, which stops the heartbeat.
    has_heartbeat = excused & ~np.isnan(status.heartbeat)
    return status._replace(
        phase=np.where(is_between_steps, Phase.OTHER, status.phase),
        heartbeat=np.where(has_heartbeat, now, status.heartbeat),
    )
