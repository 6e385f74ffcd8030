"""Tests the whole supervisor with its default thresholds, on a controlled clock."""

import pytest

from benchmarks.health.support.simulated import (
    Cluster,
    Fault,
    Program,
    simulate,
    supervise,
)
from jaxlab.health.supervisor import deadline


def evicted(job):
    """Returns the evicted hosts of each restart of a job that has completed."""
    assert job.events[-1]["event"] == "done", job.events
    return [[s.host for s in e["without"]] for e in job.select("restart", "reorder")]


@pytest.mark.parametrize(
    ("fault", "kind", "seconds"),
    [("crash", "crash", 0.5), ("stop", "frozen", 2), ("hang", "noncomm_hang", 2.5)],
)
def test_first_failure_is_detected_and_restarts_in_place(fault, kind, seconds):
    job = simulate(Program(step_time=0.1), Fault(fault, 51))  # at 15 s
    first = job.select("diagnosis")[0]
    assert (first["kind"], first["ranks"]) == (kind, (0,))
    assert first["time"] <= 15 + seconds
    assert evicted(job) == [[]]
    # A rank that still runs may be waiting for a slow disk, and gets the deadline.
    assert job.seconds_lost < (deadline.MIN_S + 13 if fault == "hang" else 26)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["stop", "hang"])
def test_second_hang_is_ended_soon_and_takes_the_spare(kind):
    job = simulate(Program(step_time=1.0), Fault(kind, 30), Fault(kind, 70))
    assert evicted(job) == [[], []] and "a" not in job.members
    first = deadline.MIN_S + 20 if kind == "hang" else 40
    assert len(job.members) == 4 and job.seconds_lost < first + 40


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "location", "without"),
    [
        ("slow", ("noncomm_slow", (0,), ()), ["a"]),
        ("starved", ("noncomm_slow", (0,), ()), ["a"]),
        ("slow_out", ("comm_slow", (0,), ()), ["a"]),
        ("link", ("comm_slow", (), ((0, 1),)), []),
    ],
)
def test_slow_job_saves_first_and_avoids_the_fault(fault, location, without):
    job = simulate(Program(), Fault(fault, 45, 0.5))
    diagnoses = job.select("diagnosis")
    assert {(e["kind"], e["ranks"], e["links"]) for e in diagnoses} == {location}
    (warning,) = [e["text"] for e in diagnoses if not e["lines"]]
    assert "evidence" not in warning
    assert evicted(job) == [without]
    assert job.steps_run == 120 and job.seconds_lost < 30


@pytest.mark.slow
def test_spare_replaces_an_end_of_a_slow_link_that_no_order_avoids():
    job = simulate(Program(ranks=3), Fault("link", 45, 0.5))
    assert evicted(job) == [["b"]] and job.seconds_lost < 30


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(), (3,)])
def test_slow_rank_that_cannot_be_replaced_gets_a_reason(sizes):
    job = Cluster(Program(sizes=sizes), [Fault("slow", 45, 0.5)])
    job.hosts = job.hosts[:4]  # without the spare
    supervise(job)
    reasons = [event["text"] for event in job.select("resigned")]
    assert len(reasons) == (not sizes) and all("--sizes" in x for x in reasons)
    assert evicted(job) == ([["a"]] if sizes else [])


@pytest.mark.slow
def test_straggler_of_50_ms_is_named():
    job = simulate(Program(step_time=0.25), Fault("slow", 60, 0.05))
    assert [e["ranks"] for e in job.select("diagnosis")] == [(0,)]


@pytest.mark.slow
@pytest.mark.parametrize(("handles", "restarts"), [(True, 1), (False, 0)])
def test_unsaved_work_counts_unless_the_program_handles_sigterm(handles, restarts):
    program = Program(steps=190, checkpoint_every=100, handles_sigterm=handles)
    assert len(evicted(simulate(program, Fault("slow", 140, 0.5)))) == restarts


@pytest.mark.slow
@pytest.mark.parametrize(("saves", "restarts"), [(False, 1), (True, 2)])
def test_handler_that_did_not_save_is_not_relied_on_again(saves, restarts):
    program = Program(steps=235, checkpoint_every=120, saves_on_sigterm=saves)
    job = simulate(program, Fault("link", 121, 0.5), Fault("slow", 190, 0.5))
    assert len(evicted(job)) == restarts


@pytest.mark.slow
@pytest.mark.parametrize("first", [21, 30])
def test_own_stall_in_every_epoch_costs_no_restart(first):
    stalls = [Fault("stall", step, 45.0) for step in range(first, 120, 40)]
    assert evicted(simulate(Program(), *stalls)) == []


@pytest.mark.slow
def test_stall_that_has_ended_by_itself_is_remembered():
    early, late = Fault("stall", 10, 30.0), Fault("stall", 70, 40.0)
    assert evicted(simulate(Program(), early, late)) == []


@pytest.mark.slow
def test_hang_without_checkpoints_is_reported_early_and_ended_at_the_deadline():
    job = simulate(Program(declares_checkpoints=False), Fault("hang", 30))
    warning, _, restart = job.select("diagnosis", "restart")
    hung_at = Program().startup + 29 * Program().step_time
    assert warning["time"] - hung_at < 10
    assert restart["time"] - hung_at == pytest.approx(deadline.MIN_S, abs=2)
    assert evicted(job) == [[]] and "train.py:7" in warning["text"]


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2])
def test_hang_of_the_whole_job_is_reported_with_its_line(ranks):
    program = Program(step_time=0.1, ranks=ranks)
    job = simulate(program, Fault("pause", 30, 15.0), Fault("pause", 60, 40.0))
    (warning,) = job.select("diagnosis")
    assert "no progress" in warning["text"] and "train.py:7" in warning["text"]
    assert warning["step"] == 59 and evicted(job) == []


@pytest.mark.slow
@pytest.mark.parametrize(("declares", "restarts"), [(True, [[]]), (False, [])])
def test_pause_of_the_whole_job_is_cut_short_at_most_once(declares, restarts):
    program = Program(steps=40, step_time=3.0, declares_checkpoints=declares)
    assert evicted(simulate(program, Fault("pause", 30, 500.0))) == restarts
