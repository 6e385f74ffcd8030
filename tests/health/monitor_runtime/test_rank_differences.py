"""Tests which rank is named when the ranks' loops differ, on simulated jobs."""

import numpy as np
import pytest

from jaxlab.health.detectors.step_times.anomalies import (
    FindingsState,
    find_anomalies,
    update_findings,
)
from jaxlab.health.detectors.step_times.times import concatenate_times
from jaxlab.health.monitor_runtime.accounting import (
    IN_FLIGHT,
    MAY_WAIT,
    RankStep,
    Sweep,
    combine_ranks,
    split_steps,
    split_work,
)
from jaxlab.health.monitor_runtime.summary import suggest_remedy

STEPS = 160
BATCH = 10  # steps in a report
QUEUE = 32  # unfinished steps at which a launch blocks
READERS = [(), (0,), (1,), (0, 1, 2)]


class Rank:
    """A training thread that launches steps asynchronously."""

    def __init__(self, start):
        self.now = start
        self.events, self.launches, self.ends = [], [], []

    def spend(self, name, seconds):
        self.events += [(self.now, name, True), (self.now + seconds, name, False)]
        self.now += seconds

    def wait(self, name, steps_back):
        if len(self.ends) >= steps_back:
            self.spend(name, max(self.ends[-steps_back] - self.now, 0.0))

    def report(self):
        sweep = work_sweep = Sweep(0.0)
        events = self.events
        for first in range(0, STEPS, BATCH):
            rows = slice(first, first + BATCH)
            sweep, causes = split_steps(sweep, events, self.ends[rows])
            work_sweep, work = split_work(work_sweep, events, self.launches[rows])
            events = []
            yield [
                RankStep(0, t, self.ends[t], causes[t - first], work=work[t - first])
                for t in range(first, first + BATCH)
            ]


def simulate(prepare, readers, *, size=3, device=0.02, lag=1, evaluate=None):
    """Returns a job's times and findings; each step ends in a collective.

    `prepare(rank, n, t)` is the host's work before a step. The `readers` first read the
    loss from `lag` steps ago. `evaluate(n, t)` is device time after the collective.
    """
    rng = np.random.default_rng(0)
    ranks = [Rank(0.03 * n) for n in range(size)]
    for t in range(STEPS):
        for n, rank in enumerate(ranks):
            if n in readers:
                rank.wait("host", lag)
            prepare(rank, n, t)
            rank.spend("host", rng.uniform(1e-4, 1e-3))
            rank.wait("host", QUEUE)
            rank.launches.append(rank.now)
        end = device + max(max([rank.now, *rank.ends[-1:]]) for rank in ranks)
        for n, rank in enumerate(ranks):
            rank.ends.append(end + (evaluate(n, t) if evaluate else 0.0))
            seen = rank.ends[-1] + rng.uniform(0, 1e-3)  # by another thread
            rank.events += [(rank.now, IN_FLIGHT, True), (seen, IN_FLIGHT, False)]

    state, findings, parts = FindingsState(), [], [None]
    for by_rank in zip(*(rank.report() for rank in ranks), strict=True):
        parts.append(combine_ranks(by_rank, parts[-1]))
        state, new = update_findings(state, parts[-1])
        findings += new
    times = concatenate_times(parts[1:])
    totals = np.diff([[0.0, *rank.ends] for rank in ranks]).T
    np.testing.assert_allclose(sum(times.causes.values()), totals, atol=1e-9)
    assert min(x.min() for x in times.causes.values()) >= 0
    return times, findings + find_anomalies(times)


def work(cause, *seconds_n):
    return lambda rank, n, t: rank.spend(cause, seconds_n[n])


def named(findings):
    return {(x.ranks, x.cause) for x in findings if x.ranks}


@pytest.mark.slow
@pytest.mark.parametrize("readers", READERS, ids=str)
@pytest.mark.parametrize(
    ("cause", "device"), [("input", 0.001), ("gc", 0.03), ("compilation", 0.03)]
)
def test_equal_waste_is_the_whole_jobs(readers, cause, device):
    _, findings = simulate(work(cause, 0.1, 0.1, 0.1), readers, device=device)
    assert {(x.ranks, x.cause) for x in findings} == {((), cause)}


@pytest.mark.parametrize("readers", READERS[1:], ids=str)
@pytest.mark.parametrize("cause", ["host", "augmentation"])
def test_equal_work_on_the_host_names_no_rank(readers, cause):
    assert simulate(work(cause, 0.1, 0.1, 0.1), readers, device=0.03)[1] == []


def test_equally_erratic_loaders_name_no_rank():
    seconds_tn = np.random.default_rng(0).uniform(0.02, 0.18, (STEPS, 3))
    _, findings = simulate(lambda x, n, t: x.spend("input", seconds_tn[t, n]), (0,))
    assert findings and not named(findings)


@pytest.mark.parametrize("readers", READERS, ids=str)
@pytest.mark.parametrize("cause", ["input", "gc", "compilation", "host"])
def test_slower_rank_is_named(readers, cause):
    _, findings = simulate(work(cause, 0.05, 0.15, 0.05), readers)
    assert named(findings) == {((1,), cause)}


def test_slower_host_is_named_if_the_ranks_read_an_older_loss():
    _, findings = simulate(work("host", 0.02, 0.15, 0.02), (0, 1, 2), lag=2)
    assert named(findings) == {((1,), "host")}


def test_slower_host_is_named_if_all_ranks_often_do_long_work():
    def prepare(rank, n, t):
        rank.spend("host", 0.1 * (n == 1) + 0.2 * (t % 5 == 0))

    assert named(simulate(prepare, (0, 1, 2))[1]) == {((1,), "host")}


def test_loader_that_waits_for_the_device_is_not_taken_for_a_slow_one():
    def load(rank, n, t):
        start = rank.now
        rank.wait("input", 1)
        rank.spend("input", 0.12 if n == 1 else 0.02)
        rank.events += [(start, MAY_WAIT, True), (rank.now, MAY_WAIT, False)]

    assert named(simulate(load, ())[1]) == {((1,), "input")}


def test_loader_costs_only_what_the_busy_device_does_not_hide():
    times, findings = simulate(work("input", 0.08, 0.08, 0.08), (), device=0.1)
    assert findings == [] and not times.causes["input"][1:].any()
    times, findings = simulate(work("input", 0.08, 0.15, 0.08), (), device=0.1)
    assert named(findings) == {((1,), "input")}
    lost_n = times.causes["input"][1:].mean(0)
    assert lost_n == pytest.approx([0.0, 0.05, 0.0], abs=0.002)


@pytest.mark.slow
@pytest.mark.parametrize("readers", READERS, ids=str)
@pytest.mark.parametrize("cause", ["checkpoint", "host"])
def test_work_of_rank_0_alone_is_reported_only_if_undeclared(readers, cause):
    def prepare(rank, n, t):
        if n == 0 and t % 20 == 19:
            rank.wait(cause, 1)
            rank.spend(cause, 2.0)
        rank.spend("input", 0.01)

    _, findings = simulate(prepare, readers, device=0.1)
    expected = {("periodic_stall", (0,), "host")} if cause == "host" else set()
    assert {(x.kind, x.ranks, x.cause) for x in findings} == expected
    assert all("pause()" in suggest_remedy(x) for x in findings)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("at", [5, BATCH - 1], ids=["in a report", "at its end"])
def test_wait_in_the_step_after_an_evaluation_on_rank_0(size, at):
    def evaluate(n, t):
        return 2.0 * (n == 0 and t % 20 == at)

    prepare = work("input", 0.0, 0.0, 0.0)
    times, findings = simulate(prepare, (0,), size=size, evaluate=evaluate)
    assert times.causes["peers"][at + 1, 1:] == pytest.approx(2.0, abs=0.01)
    assert findings and {x.ranks for x in findings} <= {(), (0,)}
