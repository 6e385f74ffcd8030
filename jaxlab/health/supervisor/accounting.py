"""Tracks a job's goodput, and the step that it has reached since each restart."""

import math
from collections.abc import Sequence

import numpy as np

from jaxlab.health import protocol
from jaxlab.health.retries import Attempt
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.reporting.event_log import Downtime, EventLog, Goodput
from jaxlab.health.types import Window

METRICS_PERIOD_S = 5.0
"""Seconds of steps that are averaged into one metrics point."""


class StepAccount:
    """Takes the ranks' samples from the roster, and accounts for the job's time."""

    def __init__(self, roster: Roster, event_log: EventLog, now: float) -> None:
        self._roster = roster
        self._event_log = event_log
        self.goodput = Goodput(now)
        self.open_restart: Downtime | None = None
        """The last restart's downtime so far, until the first step after it."""
        self._has_had_monitor = False
        self._startup = math.inf  # the seconds of the latest one
        self.start_generation(0, now)

    def start_generation(self, generation: int, now: float) -> None:
        """Resets the times of the current generation."""
        self._has_had_monitor = self.has_monitor
        self._generation = generation
        self._unwritten: list[Window] = []
        self._metrics_at = now
        self.started_at = now
        self.stepped_at = now
        self.first_step_at: float | None = None
        self.extra_startup = 0.0
        """The seconds by which the start-up exceeded the last one, if the job has
        resumed right at the step that it had reached."""

    @property
    def step(self) -> int:
        """The job's highest completed step."""
        return self.goodput.step

    @property
    def has_monitor(self) -> bool:
        """Whether the program has opened a monitor, in any generation."""
        states = self._roster.rank_states.values()
        return self._has_had_monitor or any("phase" in state for state in states)

    def describe_attempt(
        self, until: float, ranks: Sequence[int] = (), is_program_error: bool = False
    ) -> Attempt:
        """Returns how far this generation has got, for the rule on giving up.

        Args:
            until: the time at which the generation stopped working.
            ranks: the ranks whose step counts, of which the slowest is taken; () for
                all ranks.
            is_program_error: whether the program itself has ended the attempt.
        """
        roster = self._roster
        states = roster.rank_states.values()
        pauses = [state["pauses"] for state in states if "pauses" in state]
        attempt = Attempt(
            max(until - self.started_at, 0.0),
            is_program_error=is_program_error,
            has_stepped=roster.slowest_step() is not None,
        )
        is_numbered = False
        if self.has_monitor:
            epochs, step = self._locate_ranks(ranks)
            attempt = attempt._replace(step=step, counters=(epochs,))
            is_numbered = not any(x.get("counts_from_zero") for x in pauses)
            if not attempt.has_stepped or (is_numbered and not epochs):
                return attempt

        # The monitor's numbers, if any, do not show how far the job is.
        printed = tuple(roster.printed_counters.latest.values())
        has_saved = any(x.get("has_saved") for x in (*pauses, *states))
        if printed and is_program_error:  # it may save, but start over each time
            has_saved = False
        # An error repeats itself if its step does, or if the next start will be alike.
        has_written = any(state.get("has_written") for state in states)
        is_repeatable = is_program_error and (self.has_monitor or not has_written)
        return attempt._replace(
            counters=(*attempt.counters, *printed),
            has_saved=has_saved,
            is_blind=not (is_numbered or printed or has_saved or is_repeatable),
        )

    def _locate_ranks(self, ranks: Sequence[int]) -> tuple[int, int]:
        """Returns the epoch and step of the slowest of `ranks`, or else of all."""
        points = {
            rank: (self._roster.step_counts[rank].epochs, state["step"])
            for rank, state in self._roster.rank_states.items()
            if "step" in state
        }
        faulty = [points[rank] for rank in ranks if rank in points]
        return min(faulty or points.values(), default=(0, -1))

    def pop_window(self, now: float) -> Window | None:
        """Accounts for the new steps; returns those that the detectors can use."""
        logs = self._roster.samples
        has_samples = any(logs.values())
        step = self._roster.completed_step()
        if has_samples and step is not None and self.first_step_at is None:
            self._end_startup(min(log[0].step for log in logs.values() if log), now)
        if (window := protocol.pop_window(logs)) is not None:
            self._account_for_steps(window, now)
        if has_samples and step is not None:  # steps that compile are in no window
            self.goodput = self.goodput._replace(step=max(step, self.goodput.step))
            logs |= {r: [x for x in log if x.step > step] for r, log in logs.items()}
            self.stepped_at = now
        return window

    def _end_startup(self, first_step: int, now: float) -> None:
        self.first_step_at = now
        startup = now - self.started_at
        if first_step > self.step:
            self.extra_startup = max(startup - self._startup, 0.0)
        self._startup = startup

    def _account_for_steps(self, window: Window, now: float) -> None:
        if self.open_restart is not None:
            spent = self.open_restart._replace(reinit=now - self.started_at)
            downtime = self.goodput.downtime.plus(spent)
            fields = spent._asdict()
            self.goodput = self.goodput._replace(downtime=downtime)
            self.open_restart = None
            causes = ", ".join(f"{k} {v:.2f} s" for k, v in fields.items() if v)
            text = f"generation {self._generation} is running; downtime: {causes}"
            self._event_log.record("recovered", self.step, text, **fields)
        self.goodput = self.goodput.add_steps(window)
        self._unwritten.append(window)
        if now - self._metrics_at >= METRICS_PERIOD_S:
            joined = Window(*map(np.concatenate, zip(*self._unwritten, strict=True)))
            self._event_log.write_metrics(joined, self.goodput, now)
            self._unwritten = []
            self._metrics_at = now
