"""Tests straggler detection for programs that do not call `monitor()`."""

import math
import os
import signal
import subprocess
import sys

import numpy as np
import pytest

from jaxlab.health import steer
from jaxlab.health.steer import Job, Slot
from jaxlab.health.supervisor import uninstrumented
from jaxlab.health.supervisor.context import Context, MissingReply, Settings
from jaxlab.health.supervisor.diagnostics import stack_report, stacks
from jaxlab.health.supervisor.diagnostics.process_stats import (
    ProcessStats,
    read_process_stats,
)
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.diagnostics.stacks import (
    list_process_tree,
)
from jaxlab.health.supervisor.observation import Observation, Ranks
from jaxlab.health.supervisor.uninstrumented import (
    Starvation,
    StatsSample,
    cpu_share,
    detect_starvation,
    update_starvation,
)
from jaxlab.health.types import Diagnosis, Kind
from tests.support.waiting import FOREVER_S, wait_until


@pytest.mark.parametrize(
    ("shares", "ranks"),
    [
        ({0: 0.9, 1: 0.1, 2: 0.95}, (1,)),
        ({0: 0.9, 1: 0.1}, (1,)),
        ({0: 0.9, 1: 0.4, 2: 0.95}, ()),  # as on a busy machine
        ({0: 0.1, 1: 0.1, 2: 0.1}, ()),  # all share one quota
        ({0: 0.1, 1: 0.1, 2: 0.9}, ()),  # the starved ranks are the majority
        ({0: math.nan, 1: 0.1}, ()),  # no peer to compare with
        ({}, ()),
    ],
)
def test_rank_with_much_lower_cpu_share_is_starved(shares, ranks):
    result = detect_starvation(shares)
    assert result.ranks == ranks
    assert result.kind == (Kind.NONCOMM_SLOW if ranks else Kind.HEALTHY)
    if ranks:
        assert "10% of its runnable" in result.evidence and 0.5 < result.confidence < 1


def test_cpu_share_is_relative_to_runnable_time():
    before = ProcessStats(5.0, 2.0)
    assert cpu_share(before, ProcessStats(6.0, 5.0), 10.0) == 0.25
    assert math.isnan(cpu_share(before, ProcessStats(5.1, 2.1), 10.0))  # it sleeps
    exited = ProcessStats(1.0, 9.0)  # CPU time drops when a child process exits
    assert math.isnan(cpu_share(before, exited, 10.0))


def track_starvation(*periods):
    """Simulates periods of (seconds, counter rates); returns ranks and slowdown."""
    state, counters = Starvation(), np.zeros((len(periods[0][1]), 3))
    sample = StatsSample(0.0, dict.fromkeys(range(len(counters)), ProcessStats()))
    for seconds, rates in periods:
        for _ in range(seconds // 10):
            counters += 10 * np.array(rates)
            stats = [ProcessStats(float(a), float(b), int(c)) for a, b, c in counters]
            before, sample = (
                sample,
                StatsSample(sample.time + 10, dict(enumerate(stats))),
            )
            state, result = update_starvation(state, before, sample, 60.0)
    return result.ranks, state.slowdown


LOGGING, SILENT = (1.0, 0.0, 100), (1.0, 0.0, 0)
STARVED = (0.1, 0.9, 0)


@pytest.mark.parametrize(
    ("usual", "then", "ranks", "times"),
    [
        ((SILENT, SILENT), ((0.1, 0, 0), STARVED), (1,), 10),  # the other sleeps
        ((SILENT, SILENT), ((0.01, 0, 0), (0.01, 1, 0)), (1,), 100),  # nearly always
        (
            (LOGGING, SILENT),
            ((1.0, 0, 20), STARVED),
            (1,),
            5,
        ),  # the other spins, logs less
        ((LOGGING,), ((0.1, 0.9, 10),), (0,), 10),  # a single rank
        ((LOGGING, SILENT), (LOGGING, STARVED), (1,), 1),  # its GPU is still fed
        ((SILENT, SILENT), (SILENT, STARVED), (1,), 1),  # no evidence of a slowdown
        ((LOGGING, SILENT), ((0.1, 0, 0), (0.05, 0.2, 0)), (1,), 1),  # it is often idle
        (
            (LOGGING, SILENT),
            (SILENT, (4.0, 28, 0)),
            (1,),
            1,
        ),  # it evaluates on 32 threads
        ((LOGGING, SILENT), ((0, 0, 0), (4.0, 28, 0)), (), 1),  # while the other sleeps
        ((LOGGING, SILENT), (STARVED, STARVED), (), 1),  # all are starved
    ],
)
def test_slowdown_of_starved_rank_needs_evidence(usual, then, ranks, times):
    assert track_starvation((100, usual), (50, then)) == (ranks, 1)
    assert track_starvation((100, usual), (60, then)) == (ranks, pytest.approx(times))


def test_evaluation_is_not_attributed_to_harmless_starvation():
    harmless, evaluates = (LOGGING, STARVED), ((0.1, 0, 0), STARVED)
    assert (
        track_starvation((100, (LOGGING, SILENT)), (3600, harmless), (300, evaluates))[
            1
        ]
        < 1.1
    )


def test_initial_or_intermittent_starvation_gives_no_slowdown():
    slow, well = ((0.1, 0, 10), STARVED), (LOGGING, SILENT)
    assert track_starvation((600, slow)) == ((1,), 1)
    assert track_starvation((100, well), (50, slow), (10, well), (50, slow)) == (
        (1,),
        1,
    )


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_stats_include_child_processes():
    busy = "import os, time\nos.fork()\nwhile time.process_time() < 0.2: pass\n"
    command = [sys.executable, "-c", busy + f"time.sleep({FOREVER_S})"]
    with subprocess.Popen(command, start_new_session=True) as process:
        wait_until(
            lambda: (
                read_process_stats(list_process_tree(process.pid), {}).cpu_time >= 0.4
            )
        )
        seen = {}
        result = read_process_stats(list_process_tree(process.pid), seen)
        os.killpg(process.pid, signal.SIGKILL)
    assert 0.4 <= result.cpu_time < 2 and result.runqueue_wait > 0
    for _ in range(2):  # also after they have exited
        assert (
            result.cpu_time
            <= read_process_stats(list_process_tree(process.pid), seen).cpu_time
            < result.cpu_time + 0.2
        )


LOADS = RankDiagnostics(stats=ProcessStats(0.0, 0.0, 7))


class Polled:
    """Polls running ranks, whose agents answer any request with `reports`."""

    def __init__(self, size=2):
        self.states = {rank: {"code": None} for rank in range(size)}
        self.settings = Settings()
        self.reports = {0: LOADS, 1: LOADS}
        self.polls = uninstrumented.Polls()
        self.requests = []

    def poll(self, now):
        seen = Observation(float(now), Ranks(states=self.states))
        while True:
            try:
                context = Context(seen, self.settings)
                self.polls, diagnosis = uninstrumented.poll(self.polls, context)
                return diagnosis
            except MissingReply as missing:
                self.requests.append(missing.request)
                replies = {**seen.replies, missing.request: self.reports}
                seen = seen._replace(replies=replies)


def test_late_host_does_not_break_polling():
    job = Polled()
    for now in range(0, 700, 10):
        job.poll(now)
    job.reports = {0: LOADS}  # as if rank 1's reply came too late
    assert job.poll(700).kind == job.poll(710).kind == Kind.HEALTHY


def test_instrumented_program_is_not_polled():
    job = Polled()
    job.states[1]["phase"] = 1
    assert not any(job.poll(t).ranks for t in range(0, 5000, 50))
    assert not job.requests


@pytest.mark.parametrize(("sizes", "least"), [((2,), 1), (None, 2)])
def test_straggler_is_kept_if_job_cannot_shrink(sizes, least):
    job = Job((Slot("a", 0), Slot("a", 1)))
    slow = Diagnosis(Kind.NONCOMM_SLOW, (1,), (), "rank", "a quota", 1.0)
    config = steer.SteerConfig(sizes=sizes, least=least, evict_after=0.0)
    assert (
        steer.choose_recovery(job, slow, steer.Situation(0.0, 0, 50.0), config)[1].kind
        == "continue"
    )
    with_spare = job._replace(spares=(Slot("b", 0),))
    assert steer.choose_recovery(
        with_spare, slow, steer.Situation(0.0, 0, 50.0), config
    )[1].evict == (Slot("a", 1),)


def test_futex_wait_is_recognized_on_all_kernels():
    def waits(name):
        main = stacks.Thread("", (stacks.Frame("<module>", "train.py", 3),))
        return stack_report.is_waiting_in_jax(
            stack_report.RankDiagnostics(
                (stacks.Process(1, "python", "S", name, (main,)),)
            )
        )

    assert all(map(waits, ["futex_wait_queue", "futex_do_wait", "__futex_wait"]))
    assert not waits("hrtimer_nanosleep")
