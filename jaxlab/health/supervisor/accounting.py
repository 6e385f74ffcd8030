"""Tracks a job's goodput, and the step that it has reached since each restart."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from jaxlab.health import protocol
from jaxlab.health.retries import Attempt
from jaxlab.health.supervisor.actions import RecordSteps
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.observation import Ranks, Samples, join_samples
from jaxlab.health.supervisor.reporting.event_log import Downtime, Goodput
from jaxlab.health.types import Window

METRICS_PERIOD_S = 5.0
"""Seconds of steps that are averaged into one metrics point."""
MIN_SAVED_BYTES = 2**16
"""Bytes that a rank must have written for the next attempt to start differently."""


class Account(NamedTuple):
    """The job's time and steps; the fields from `samples` on are one generation's."""

    goodput: Goodput
    has_monitor: bool = False
    """Whether the program has opened a monitor, in any generation."""
    open_restart: Downtime | None = None
    """The last restart's downtime so far, until the first step after it."""
    samples: Samples = {}
    """The samples that are not yet accounted for."""
    unwritten: tuple[Window, ...] = ()
    metrics_at: float = 0.0
    stepped_at: float = 0.0
    first_step_at: float | None = None

    @property
    def step(self) -> int:
        """The job's highest completed step."""
        return self.goodput.step


def start_generation(account: Account, size: int, now: float) -> Account:
    """Returns the account for a new generation of `size` ranks."""
    return Account(
        account.goodput,
        account.has_monitor,
        account.open_restart,
        samples=dict.fromkeys(range(size), ()),
        metrics_at=now,
        stepped_at=now,
    )


def add_samples(account: Account, ranks: Ranks, samples: Samples) -> Account:
    """Keeps an observation's samples for `pop_window`."""
    return account._replace(
        has_monitor=account.has_monitor or ranks.has_monitor(),
        samples=join_samples(account.samples, samples),
    )


def pop_window(
    account: Account, generation: int, context: Context
) -> tuple[Account, Window | None]:
    """Accounts for the new steps; returns those that the detectors can use."""
    logs = {rank: list(log) for rank, log in account.samples.items()}
    step = context.ranks.completed_step() if any(logs.values()) else None
    if step is not None and account.first_step_at is None:
        account = account._replace(first_step_at=context.now)
    if (window := protocol.pop_window(logs)) is not None:
        account = _end_downtime(account, generation, context)
        account = _add_steps(account, window, context)
    if step is not None:  # steps that compile are in no window
        goodput = account.goodput._replace(step=max(step, account.step))
        account = account._replace(goodput=goodput, stepped_at=context.now)
        logs = {rank: [x for x in log if x.step > step] for rank, log in logs.items()}
    return account._replace(samples=logs), window


def _end_downtime(account: Account, generation: int, context: Context) -> Account:
    if account.open_restart is None:
        return account
    reinit = context.now - context.ranks.launched_at
    spent = account.open_restart._replace(reinit=reinit)
    fields = spent._asdict()
    causes = ", ".join(f"{k} {v:.2f} s" for k, v in fields.items() if v)
    text = f"generation {generation} is running; downtime: {causes}"
    context.record("recovered", text, **fields)
    goodput = account.goodput._replace(downtime=account.goodput.downtime.plus(spent))
    return account._replace(goodput=goodput, open_restart=None)


def _add_steps(account: Account, window: Window, context: Context) -> Account:
    windows = *account.unwritten, window
    account = account._replace(goodput=account.goodput.add_steps(window))
    if context.now - account.metrics_at < METRICS_PERIOD_S:
        return account._replace(unwritten=windows)
    context.add(RecordSteps(Window(*map(np.concatenate, zip(*windows, strict=True)))))
    return account._replace(unwritten=(), metrics_at=context.now)


def describe_attempt(
    ranks: Ranks,
    has_monitor: bool,
    until: float,
    faulty: Sequence[int] = (),
    is_program_error: bool = False,
) -> Attempt:
    """Returns how far a generation has got, for the rule on giving up.

    Args:
        ranks: the generation's reports.
        has_monitor: whether the program has opened a monitor, in any generation.
        until: the time at which the generation stopped working.
        faulty: the ranks whose step counts, of which the slowest is taken; () for all.
        is_program_error: whether the program itself has ended the attempt.
    """
    states = ranks.states.values()
    pauses = [state["pauses"] for state in states if "pauses" in state]
    attempt = Attempt(
        max(until - ranks.launched_at, 0.0),
        is_program_error=is_program_error,
        has_stepped=ranks.slowest_step() is not None,
    )
    is_numbered = False
    if has_monitor:
        epochs, step = _locate_ranks(ranks, faulty)
        attempt = attempt._replace(step=step, counters=(epochs,))
        is_numbered = not any(x.get("counts_from_zero") for x in pauses)
        if not attempt.has_stepped or (is_numbered and not epochs):
            return attempt

    # The monitor's numbers, if any, do not show how far the job is.
    printed = tuple(ranks.printed.latest.values())
    written = max((state.get("written", 0) for state in states), default=0)
    has_saved = any(x.get("has_saved") for x in pauses) or written >= MIN_SAVED_BYTES
    # Visible steps decide, since a program may save and yet fail at the same step. An
    # attempt can be killed between two rare lines of output, though.
    if ranks.printed.has_moved or (printed and is_program_error):
        has_saved = False
    has_saved |= any(x["saves"]["committed"] for x in states if "saves" in x)
    # An error repeats itself if its step does, or if the next start will be alike.
    is_repeatable = is_program_error and (has_monitor or not written)
    return attempt._replace(
        counters=(*attempt.counters, *printed),
        has_saved=has_saved,
        is_blind=not (is_numbered or printed or has_saved or is_repeatable),
    )


def _locate_ranks(ranks: Ranks, faulty: Sequence[int]) -> tuple[int, int]:
    """Returns the epoch and step of the slowest of `faulty`, or else of all."""
    points = {
        rank: (ranks.step_counts[rank].epochs, state["step"])
        for rank, state in ranks.states.items()
        if "step" in state
    }
    own = [points[rank] for rank in faulty if rank in points]
    return min(own or points.values(), default=(0, -1))
