"""Delays the monitor's warnings until it is clear that no other message covers them."""

import contextlib
import math
from pathlib import Path
from typing import NamedTuple

from jaxlab.health.detectors.step_times.sentences import format_ranks
from jaxlab.health.detectors.step_times.times import Finding, StepTimes

SAME_FAULT_S = 30.0  # between the supervisor's and the monitor's finding of a fault
SAME_FAULT_STEPS = 20  # the same, if that is longer
MAX_LOOKBACK_S = 300.0


class _Held(NamedTuple):
    finding: Finding
    since: float
    """The Unix time after which a warning of the supervisor concerns the same fault."""
    until: float
    is_divergence: bool
    """Whether the loss at the finding's first step is not finite."""


class WarningQueue:
    """Turns findings into the lines to log.

    A supervisor detects slowdowns and hangs itself, so it gets time to warn first. A
    loss spike in the last two steps waits for further ones, since a program that stops
    at a non-finite loss reports that itself.
    """

    def __init__(self, warned_file: Path | None) -> None:
        """`warned_file` is touched by each warning of a supervisor, if any."""
        self._warned_file = warned_file
        self._held: list[_Held] = []
        self._latest_step = 0

    def add(self, findings: list[Finding], times: StepTimes, now: float) -> None:
        """Queues findings that were made at a Unix time, after the steps `times`."""
        self._latest_step = int(times.steps[-1])
        step_s = float(times.seconds.mean())
        margin = max(SAME_FAULT_S, SAME_FAULT_STEPS * step_s)
        for finding in findings:
            age = max(self._latest_step - finding.first_step, 0) * step_s
            since = now - finding.seconds_lost - min(age, MAX_LOOKBACK_S) - SAME_FAULT_S
            waits = self._warned_file is not None and not is_single_stall(finding)
            is_divergence = _has_infinite_loss(times, finding.first_step)
            self._held.append(
                _Held(finding, since, now + margin * waits, is_divergence)
            )

    def pop(self, now: float, is_last: bool, is_explained: bool = False) -> list[str]:
        """Removes the findings that need wait no longer, and returns their lines.

        Args:
            now: the Unix time.
            is_last: the monitor is closing.
            is_explained: the program is stopping with an error message of its own.
        """
        lines = []
        kept = []
        for held in self._held:
            finding = held.finding
            if finding.kind == "loss_spike":
                is_latest = 0 <= self._latest_step - finding.first_step <= 1
                if is_latest and not is_last:
                    kept.append(held)
                elif not (is_latest and is_explained and held.is_divergence):
                    lines.append(f"warning: {finding}")
            elif self._read_warning_time() >= held.since:
                lines += [_format_cause(finding)] if finding.cause else []
            elif is_last or now >= held.until:
                lines.append(f"warning: {finding}")
            else:
                kept.append(held)
        self._held = kept
        return lines

    def _read_warning_time(self) -> float:
        if self._warned_file is not None:
            with contextlib.suppress(OSError):
                return self._warned_file.stat().st_mtime
        return -math.inf


def is_single_stall(finding: Finding) -> bool:
    """Returns whether a finding is one long step, as a hang is once it has ended."""
    return finding.first_step == finding.last_step and finding.kind != "loss_spike"


def _has_infinite_loss(times: StepTimes, step: int) -> bool:
    """The monitor records a NaN as infinite, since NaN stands for an unread loss."""
    return times.loss is not None and math.inf in times.loss[times.steps == step]


def _format_cause(finding: Finding) -> str:
    fault = "stall" if is_single_stall(finding) else "slowdown"
    where = f" on {format_ranks(finding.ranks)}" if finding.ranks else ""
    return f"most of that {fault} is {finding.cause} time{where}"
