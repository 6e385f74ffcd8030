"""The supervisor finishes the simulated jobs that a restart loop finishes."""

import itertools
import random

import pytest

from benchmarks.health import lifetime
from benchmarks.health.support.simulated import (
    Cluster,
    Fault,
    Program,
    run_decisions,
    simulate,
    supervise,
)
from jaxlab.health.detectors import straggler
from jaxlab.health.steer import SteerConfig
from jaxlab.health.supervisor.context import Settings
from jaxlab.health.supervisor.detection import Memory
from tests.health.support.agents import supervise_by_messages
from tests.support.cases import slow_after

TRANSIENT = "crash", "error", "stop", "hang"


def finishes_in_a_loop(program, faults):
    """Runs `until train; do :; done`, with a watchdog that spares every stall."""
    pending = {fault.step: fault.kind for fault in faults}
    saved = 0
    for _ in range(100):
        for step in range(saved + 1, program.steps + 1):
            if pending.get(step) == "bug":
                break
            if pending.get(step) in TRANSIENT:
                del pending[step]
                break
            if step % program.checkpoint_every == 0:
                saved = step
        else:
            return True
    return False


def draw_job(rng):
    program = Program(
        steps=40,
        step_time=5.0,
        checkpoint_every=rng.choice([3, 10, 1000]),
        declares_checkpoints=rng.random() < 0.7,
        handles_sigterm=rng.random() < 0.5,
        ranks=rng.choice([2, 3]),
    )
    faults = []
    for step in rng.sample(range(3, 40), rng.randint(4, 8)):
        kind = rng.choice([*TRANSIENT, "crash", "error", "stall", "slow", "link"])
        seconds = rng.uniform(1, 400 if kind == "stall" else 10)
        faults.append(
            Fault(kind, step) if kind in TRANSIENT else Fault(kind, step, seconds)
        )
    if rng.random() < 0.25:
        faults[0] = Fault("bug", faults[0].step)
    return program, faults


def outcome(job):
    return job.events[-1]["event"]


@pytest.mark.seeds(0, 1, 2)
def test_random_job_ends_as_in_a_loop(seed):
    program, faults = draw_job(random.Random(seed))
    job = simulate(program, *faults)
    is_finished = outcome(job) == "done"
    assert is_finished == finishes_in_a_loop(program, faults), (faults, job.events)


@pytest.mark.seeds(4)
def test_supervisor_takes_the_same_decisions_from_the_agents_messages(seed, tmp_path):
    program, faults = draw_job(random.Random(seed))
    jobs = simulate(program, *faults), Cluster(program, faults)
    supervise_by_messages(jobs[1], tmp_path)
    names = "diagnosis", "restart", "reorder", "stop", "done", "give_up"
    direct, real = (
        [(x["event"], x["step"]) for x in job.select(*names)] for job in jobs
    )
    assert direct == real and len(direct) > 4


@pytest.mark.seeds(0)
def test_twenty_hangs_take_no_longer_with_the_defaults_than_in_a_loop(seed):
    program, events = lifetime.draw_job(seed, "hangs", period=100.0)
    job = lifetime.run_supervised(program, events, "defaults")
    assert len(job.select("restart")) == 20
    assert job.now < 1.01 * lifetime.run_loop(program, events)


@pytest.mark.seeds(0)
@pytest.mark.parametrize("scenario", slow_after(1, ["mix", "kills", "hangs"]))
def test_lifetime_of_twenty_faults_takes_no_longer_than_in_a_loop(scenario, seed):
    program, events = lifetime.draw_job(seed, scenario, period=100.0)
    job = lifetime.run_supervised(program, events, "timeout")
    healthy = lifetime.run_loop(program, [])
    lead = healthy / job.now - healthy / lifetime.run_loop(program, events)
    assert lead > -0.02
    if scenario != "mix":
        restarts = job.select("restart")
        assert len(restarts) == 20 and not any(x["without"] for x in restarts)
        assert len(job.members) == program.ranks


@pytest.mark.parametrize("checkpoint_every", [1, 10])
def test_last_hang_costs_no_more_than_the_first(checkpoint_every):
    program = Program(steps=110, step_time=2.0, checkpoint_every=checkpoint_every)
    hangs = [Fault("hang", 15 + 20 * i, host="ab"[i % 2]) for i in range(5)]
    job = simulate(program, *hangs)
    times = [event["time"] for event in job.select("restart")]
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert len(times) == 5 and max(gaps) <= 1.05 * min(gaps) and max(gaps) < 90


@pytest.mark.parametrize("kind", ["crash", "hang"])
def test_restart_for_another_fault_also_replaces_a_straggler(kind):
    program = Program(steps=60, step_time=2.0, startup=100.0)
    job = simulate(program, Fault("slow", 25, 1.0), Fault(kind, 45, host="c"))
    assert len(job.select("restart")) == 1 and sorted(job.members) == [*"bcde"]


def test_timeout_is_not_undercut():
    job = Cluster(Program(steps=30, step_time=2.0), [Fault("stall", 25, 250.0)])
    supervise(job, timeout=300.0)
    assert job.select("diagnosis") and not job.select("restart")


@pytest.mark.parametrize(("sizes", "size"), [(None, 3), ((2, 3), 2)])
def test_job_shrinks_only_to_a_size_that_was_chosen(sizes, size, tmp_path):
    job = Cluster(Program(steps=60, step_time=2.0, ranks=2), [Fault("slow", 25, 6.0)])
    job.sizes = sizes
    supervise_by_messages(job, tmp_path)
    assert len(job.members) == size and outcome(job) == "done"


def test_rerun_continues_the_generations_and_so_keeps_the_logs(tmp_path):
    first = Cluster(Program(steps=9), [Fault("crash", 5)])
    second = Cluster(Program(steps=9), [])
    for job in first, second:
        supervise_by_messages(job, tmp_path)
    assert (first.generation, second.generation) == (1, 2)


def test_job_that_advances_is_never_given_up():
    program = Program(steps=30, step_time=5.0, checkpoint_every=1, ranks=1)
    job = simulate(program, *(Fault("error", step) for step in range(1, 31)))
    assert outcome(job) == "done" and job.generation == 30


@pytest.mark.parametrize("step", [1, 25])
def test_job_that_always_fails_at_one_step_gets_three_restarts(step):
    job = simulate(Program(step_time=5.0, ranks=2), Fault("bug", step))
    assert outcome(job) == "give_up" and job.generation == 3
    assert f"always fails at step {step}" in job.events[-1]["text"]


def test_own_stall_gets_more_time_after_each_restart():
    job = simulate(Program(steps=30, step_time=5.0, ranks=2), Fault("stall", 22, 600.0))
    assert outcome(job) == "done"


def run_with_fault(kind, until=float("inf")):
    """Supervises a job without a spare, whose evicted slot is soon tested."""
    program = Program(steps=150, step_time=2.0, ranks=3, sizes=(4,))
    job = Cluster(program, [Fault(kind, 25, 6.0, until)])
    supervise(job, recovery=SteerConfig(readmit_after=40.0))
    assert outcome(job) == "done"
    return job, [event["passed"] for event in job.select("test")]


@pytest.mark.parametrize("kind", ["starved", "slow_out"])
def test_slot_that_fails_its_test_stays_evicted(kind):
    job, results = run_with_fault(kind)
    assert len(results) > 1 and not any(results)
    assert job.generation == 1 and "a" not in job.members


def test_slot_that_slows_the_job_again_is_evicted_for_good():
    job, results = run_with_fault("slow")
    assert results == [True]
    assert job.generation == 3 and "a" not in job.members


def test_repaired_slot_returns_and_stays():
    job, results = run_with_fault("starved", until=200.0)
    assert results[-2:] == [False, True]
    assert job.generation == 2 and "a" in job.members


@pytest.mark.parametrize("factor", slow_after(1, [1.3, 8.0]))
@pytest.mark.parametrize("onset", slow_after(1, [1, 5, 100]))
def test_slow_host_costs_a_fifth_of_what_it_costs_a_loop(onset, factor):
    program = Program(steps=600, step_time=1.0)
    job = simulate(program, Fault("slow", onset, factor - 1))
    named = job.select("diagnosis")[0]
    assert named["ranks"] == (0,) and named["step"] <= onset + 20
    assert job.generation == 1 and "a" not in job.members
    assert job.seconds_lost < (program.steps - onset) * (factor - 1) / 5


class HeavyRank(Cluster):
    """One rank has a second of further work in each step, on whichever host it is."""

    rank = 0

    def _arrival(self, host):
        return super()._arrival(host) + (self.members[host] == self.rank)


@pytest.mark.parametrize("rank", slow_after(1, [0, 2]))
@pytest.mark.parametrize("sizes", [(), (2,)])
def test_rank_that_is_slow_by_its_work_costs_one_restart_and_no_slot(rank, sizes):
    program = Program(steps=200, step_time=1.0, ranks=3, sizes=sizes)
    job = HeavyRank(program, [Fault("crash", 120, host="b")])
    job.rank = rank
    *_, last = run_decisions(job, Settings(), Memory({}))
    causes = [x["text"] for x in job.select("restart")]
    assert len(causes) == 2 and "SLOW" in causes[0] and "SLOW" not in causes[1]
    assert outcome(job) == "done" and len(job.members) == 3
    assert len(last.job.spares) == 1 and not last.job.evicted


def test_job_does_not_shrink_for_a_rank_that_was_always_late():
    job = HeavyRank(Program(steps=100, step_time=1.0, ranks=3, sizes=(4,)), [])
    supervise(job)
    assert job.select("diagnosis") and job.generation == 0


def test_host_of_a_rank_with_more_work_is_still_replaced_if_it_slows_down():
    program = Program(steps=250, step_time=1.0, ranks=3)
    job = HeavyRank(program, [Fault("slow", 120, 2.0, host="b")])
    supervise(job)
    assert job.generation == 2 and "b" not in job.members


def test_error_in_a_detector_does_not_end_the_job(monkeypatch):
    monkeypatch.setattr(straggler, "update_slow", lambda *_: 1 / 0)
    job = simulate(Program(steps=40), Fault("crash", 25))
    assert outcome(job) == "done" and job.generation == 1
    assert all("ZeroDivisionError" in x["text"] for x in job.select("warning"))
    assert len(job.select("warning")) == 2
