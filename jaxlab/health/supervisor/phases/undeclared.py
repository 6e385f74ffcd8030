"""Recognizes a rank that seems to hang or to be frozen, but downloads or saves."""

import math
from typing import NamedTuple

import numpy as np

from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.phases.activity import TRANSFER_WINDOW_S, has_transferred
from jaxlab.health.supervisor.phases.timeouts import MIN_PATIENCE_S
from jaxlab.health.types import Diagnosis, JobStatus, Kind, Phase

SAMPLE_INTERVAL_S = 2.0
"""Seconds between samples; less than any restart costs."""


class _Transfer(NamedTuple):
    """The times of the first and last sample in which a stalled rank had new data."""

    began: float
    last: float
    enter_seq: int
    """The number of collectives that the rank had entered."""

    def is_over(self, now: float) -> bool:
        """Returns whether the transfer has been idle for too long to count as ongoing.

        A transfer may be idle for as long as it had been active, but for at least
        `TRANSFER_WINDOW_S` and at most `MIN_PATIENCE_S`.
        """
        patience = min(max(self.last - self.began, TRANSFER_WINDOW_S), MIN_PATIENCE_S)
        return now - self.last > patience


class TransferTracker:
    """Treats a suspected rank as paused while it keeps transferring data."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._sampled_at = -math.inf
        self._window_starts: dict[int, tuple[float, RankDiagnostics]] = {}
        self._transfers: dict[int, _Transfer] = {}

    def excuse_ranks(
        self, status: JobStatus, suspected: Diagnosis | None, now: float
    ) -> JobStatus:
        """Returns `status` with the ranks that transfer data marked as paused."""
        watched = set(self._transfers)
        if suspected is not None and suspected.kind in (Kind.NONCOMM_HANG, Kind.FROZEN):
            watched.update(suspected.ranks)
        if not watched:
            self._window_starts = {}
        elif now - self._sampled_at >= SAMPLE_INTERVAL_S:
            for rank in self._find_transferring(watched, now):
                new = _Transfer(now, now, int(status.enter_seq[rank]))
                self._transfers[rank] = self._transfers.get(rank, new)._replace(
                    last=now
                )
        self._transfers = {
            rank: transfer
            for rank, transfer in self._transfers.items()
            if transfer.enter_seq == status.enter_seq[rank]
            and not transfer.is_over(now)
        }
        # A single burst may be a background thread's, as when it imports a library.
        ranks = [rank for rank, x in self._transfers.items() if x.last > x.began]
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

    def _find_transferring(self, ranks: set[int], now: float) -> list[int]:
        reports = self._roster.collect_diagnostics(0.0)
        self._sampled_at = now
        transferring = []
        for rank in ranks & reports.keys():
            sample = now, reports[rank]
            since, before = self._window_starts.setdefault(rank, sample)
            has_new_data = has_transferred(before, reports[rank], now - since)
            if has_new_data:
                transferring.append(rank)
            if has_new_data or now - since >= TRANSFER_WINDOW_S:
                self._window_starts[rank] = sample
        return transferring
