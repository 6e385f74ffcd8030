"""Tests the deadline, which is short for a job that has hung before."""

import pytest

from benchmarks.health.support.simulated import Cluster, Fault, Program, supervise
from jaxlab.health.supervisor.deadline import Stakes, compute_deadline

PROGRAM = Program(steps=150, step_time=2.0, startup=12.0, checkpoint_every=50, ranks=2)
FIRST_HANG = Fault("hang", 60)
LONG_STEP = Fault("stall", 140, 40.0)
"""It takes less than a restart would cost, and more than a start-up."""


def run(*faults, cluster=Cluster, program=PROGRAM, **options):
    job = cluster(program, faults)
    supervise(job, **options)
    assert job.events[-1]["event"] == "done"
    return job


@pytest.mark.parametrize("kind", ["hang", "stop"])
def test_second_hang_is_ended_after_about_one_start_up(kind):
    job = run(FIRST_HANG, Fault(kind, 140, host="b"))
    recovered = job.select("recovered")[-1]
    assert 12 <= recovered["detection"] + recovered["isolation"] <= 18


@pytest.mark.slow
def test_job_that_has_never_hung_gets_its_long_step():
    assert not run(LONG_STEP).select("restart")
    assert len(run(Fault("crash", 60), LONG_STEP).select("restart")) == 1


def test_own_long_step_costs_one_restart_and_then_raises_the_patience():
    job = run(FIRST_HANG, LONG_STEP._replace(step=120), LONG_STEP)
    assert len(job.select("restart")) == 2


def test_long_step_before_the_first_hang_is_remembered():
    job = run(LONG_STEP._replace(step=30, seconds=21.0), FIRST_HANG, LONG_STEP)
    assert len(job.select("restart")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("sign", ["output", "cpu", "bytes"])
def test_each_sign_of_progress_spares_a_long_step(sign):
    class Working(Cluster):
        def diagnose(self, host):
            [(rank, processes, tail, stats)] = super().diagnose(host)["ranks"]
            printed = int(self.now) * (sign == "output")
            stats = self.now if sign == "cpu" else stats[0], 0, printed
            total = int(10**6 * self.now) * (sign == "bytes")
            row = rank, processes, tail, stats
            return {"ranks": [row], "transfers": [(rank, (total, printed))]}

    # The rule is in force, since the same job is restarted without the sign.
    faults = Fault("stop", 60), LONG_STEP
    assert len(run(*faults).select("restart")) == 2
    assert len(run(*faults, cluster=Working).select("restart")) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"timeout": 100.0},
        {"program": Program(**vars(PROGRAM) | {"declares_checkpoints": False})},
    ],
    ids=["timeout", "no checkpoints"],
)
def test_short_deadline_yields_to_the_users_timeout_and_to_an_unknown_cost(options):
    assert len(run(FIRST_HANG, LONG_STEP, **options).select("restart")) == 1


LONGEST = {"start-up": 20.0, "compilation": 10.0, "a step": 2.0, "evaluation": 100.0}


@pytest.mark.parametrize(
    ("phase", "stakes", "seconds"),
    [
        ("a step", Stakes(), 120),
        ("a step", Stakes(cost=600.0), 600),
        ("a step", Stakes(cost=9000.0), 1800),
        ("a step", Stakes(cost=600.0, has_hung=True), 30),
        ("a step", Stakes(has_hung=True, waited=30.0), 1800),
        ("a step", Stakes(waited=1800.0), 3600),
        ("evaluation", Stakes(has_hung=True), 300),
        ("checkpoint", Stakes(has_hung=True), 1800),
    ],
)
def test_deadline(phase, stakes, seconds):
    assert compute_deadline(phase, LONGEST, stakes) == seconds
