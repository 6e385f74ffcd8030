"""Tests evicted slots, and lets those that pass become spares again.

The test covers a slot's devices, its CPU and its links. It cannot see a fault that only
the job's own work brings out, so a slot that passes is on probation: see `detection`.
A straggler's slot needs no test if its rank turns out to be just as slow without it.
"""

from collections.abc import Container, Mapping

import numpy as np

from jaxlab.health import steer
from jaxlab.health.detectors.slow_link import classify_matrix
from jaxlab.health.detectors.straggler import SlowState
from jaxlab.health.steer import Job, Slot
from jaxlab.health.supervisor.actions import CheckSlot
from jaxlab.health.supervisor.context import Context
from jaxlab.health.supervisor.state import State
from jaxlab.health.types import Diagnosis, format_list

TRIAL = 40, 30.0
"""The steps and seconds in which a rank that is slow by its work is named again."""
LAG_MARGIN = 1.25
"""Factor by which the lag of that work may vary."""


def review_eviction(
    state: State, diagnosis: Diagnosis, context: Context
) -> State | None:
    """Takes back the eviction of a straggler whose rank is slow on its new slot too.

    Returns None if `diagnosis` does not show that.
    """
    stragglers = state.detectors.stragglers
    ranks = [
        rank
        for rank, _, slowdown in state.job.suspects
        if rank in diagnosis.ranks and stragglers.speedup - 1 > (slowdown - 1) / 2
    ]
    if not ranks or diagnosis.kind not in steer.SLOW_KINDS:
        return None
    text = f"rank {format_list(ranks)} is slow on any slot, so its work is the cause"
    context.record("test", f"{text}; its former slot is a spare", passed=True)
    return state._replace(
        job=steer.acquit(state.job, ranks, LAG_MARGIN * stragglers.lag),
        detectors=state.detectors._replace(stragglers=SlowState()),
    )


def check_evicted_slots(
    job: Job, tested_at: Mapping[Slot, float], broken: Container[Slot], context: Context
) -> tuple[Job, Mapping[Slot, float]]:
    """Readmits the slots that have passed, and starts the tests that are due.

    `tested_at` has the time of each slot's last test, and is returned updated.
    """
    results = context.observation.slot_tests
    for slot, evicted_at in job.evicted:
        if slot in job.barred or slot in broken or slot.host in job.absent:
            continue
        last = max(tested_at.get(slot, evicted_at), evicted_at)
        if slot in results and last > evicted_at:
            failure = results[slot] or _check_links(job, slot, context)
            if failure:
                context.record("test", f"{slot} stays evicted: {failure}", passed=False)
                continue
            context.record("test", f"{slot} has passed, and is a spare", passed=True)
            job = steer.readmit(job, slot)
        elif context.now - last >= context.settings.steer.readmit_after:
            tested_at = {**tested_at, slot: context.now}
            context.add(CheckSlot(slot))
    return job, tested_at


def _check_links(job: Job, slot: Slot, context: Context) -> str:
    """Returns what is wrong with a slot's links to the job; "" if nothing."""
    index = len(job.members)
    delay = context.probe_links((*job.members, slot))
    if np.isinf(delay[index]).any() or np.isinf(delay[:, index]).any():
        return "a link to the job's hosts is down"
    if np.isnan(delay).all() and any(x.host != slot.host for x in job.members):
        return "its links could not be measured"
    diagnosis = classify_matrix(delay, context.settings.detect)
    if index in diagnosis.ranks or any(index in link for link in diagnosis.links):
        return "a link to the job's hosts is slow"
    return ""
