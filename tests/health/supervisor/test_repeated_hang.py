"""A job that has hung before is restarted early, but only if it shows no progress."""

import pytest

from benchmarks.health.support.simulated import Cluster, Fault, Program, supervise
from jaxlab.health import DetectConfig

PROGRAM = Program(steps=150, step_time=2.0, startup=12.0, checkpoint_every=50, ranks=2)
FIRST_HANG = Fault("hang", 60)
LONG_STEP = Fault("stall", 140, 40.0)
"""It takes less than a restart would cost, and more than a start-up."""


def run(*faults, cluster=Cluster, program=PROGRAM, **options):
    job = cluster(program, faults)
    supervise(job, **options)
    assert job.events[-1]["event"] == "done"
    return job


def count_early(job):
    return sum("has hung before" in event["text"] for event in job.select("restart"))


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
    assert count_early(job) == 1 and len(job.select("restart")) == 2


def test_long_step_before_the_first_hang_is_remembered():
    job = run(LONG_STEP._replace(step=30, seconds=21.0), FIRST_HANG, LONG_STEP)
    assert len(job.select("restart")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("sign", ["stack", "cpu", "bytes", "unknown stack"])
def test_each_sign_of_progress_spares_a_long_step(sign):
    class Working(Cluster):
        def diagnose(self, host):
            [(rank, [process], tail, stats)] = super().diagnose(host)["ranks"]
            threads = process[-1]
            if sign == "stack":
                threads = [("main", [("load", "train.py", int(self.now))])]
            elif sign == "unknown stack":
                threads = []
            if sign == "cpu":
                stats = self.now, 0, 0
            total = int(10**6 * self.now) * (sign == "bytes")
            row = rank, [(*process[:-1], threads)], tail, stats
            return {"ranks": [row], "transfers": [(rank, (total, 0))]}

    # The rule is in force, since the same job is restarted without the sign.
    faults = Fault("stop", 60), LONG_STEP
    assert count_early(run(*faults)) == 1
    assert count_early(run(*faults, cluster=Working)) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"timeout": 100.0},
        {"detect": DetectConfig(stall_factor=12.0)},
        {"program": Program(**vars(PROGRAM) | {"declares_checkpoints": False})},
    ],
    ids=["timeout", "stall factor", "no checkpoints"],
)
def test_rule_yields_to_the_users_timeouts_and_to_an_unknown_cost(options):
    assert count_early(run(FIRST_HANG, LONG_STEP, **options)) == 0
