"""Tests step numbers across epochs, the cost of a restart, and printed counters."""

import contextlib

import pytest

from jaxlab.health import retries
from jaxlab.health.measurement import status_file
from jaxlab.health.supervisor.accounting import describe_attempt
from jaxlab.health.supervisor.exits import has_failed_at_end
from jaxlab.health.supervisor.observation import Ranks
from jaxlab.health.supervisor.progress import (
    MAX_UNSAVED_S,
    PrintedCounters,
    StepCount,
    estimate_restart_cost,
    renumber_samples,
    update_counters,
)
from jaxlab.health.types import Phase, RankSample


def renumber(count, steps):
    samples = [RankSample(step, 0.0, 0.0, 1.0) for step in steps]
    count, samples = renumber_samples(count, samples)
    return count, [sample.step for sample in samples]


@pytest.mark.parametrize("first", [0, 1])
def test_steps_count_across_epochs(first):
    epoch = [*range(first, first + 100)]
    count, numbers = renumber(StepCount(), epoch * 2 + epoch[:10])
    assert numbers == [*range(first, first + 210)] and count.epochs == 2
    restored = count._replace(is_restored=True)
    assert renumber(restored, [5, 6])[1] == [205, 206]
    assert renumber(restored, epoch[-2:] + epoch[:1])[1] == [
        *range(first + 198, first + 201)
    ]


def test_steps_that_a_restart_repeats_keep_their_numbers():
    count, _ = renumber(StepCount(), range(1000, 1050))
    assert renumber(count._replace(is_restored=True), [1001, 1002])[1] == [1001, 1002]


def test_restart_costs_the_startup_and_the_unsaved_work():
    assert estimate_restart_cost([{"saved": 5000.0}, {}], 0.0, 30.0, 7000.0) == (
        30.0,
        2000.0,
        True,
    )
    assert estimate_restart_cost([{}], 0.0, 30.0, 100.0) == (30.0, 70.0, False)
    assert estimate_restart_cost([{}], 0.0, None, 7000.0).unsaved == MAX_UNSAVED_S


def test_status_file_remembers_the_last_checkpoint(tmp_path):
    path = tmp_path / "status"
    with contextlib.closing(status_file.create_status_file(path, 0, 4)) as mapped:
        status_file.write_state(mapped, 0, status_file.State(0.0, 0.0, 0, 0, 0, 0, 0))
        assert status_file.read_status_file(path).saved is None
        for i, phase in enumerate((Phase.CHECKPOINT, Phase.STEP, Phase.STEP), 1):
            state = status_file.State(0.0, 10.0 * i, 0, 0, 0, phase, 0)
            status_file.write_state(mapped, i, state)
    assert status_file.read_status_file(path).saved == 10.0


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("12:00:01 step 7\r\n12:00:02 Step: 8, loss 2.5", {"step": 8}),
        (
            "{'epoch': 1, 'global_step': 20} {'epoch': 2, 'global_step': 40}",
            {"epoch": 2, "global_step": 40},
        ),
        ("iteration   11/ 500 iteration   12/ 500", {"iteration": 12}),
        ("step 1 step 2 step 1", {"step": 1}),
        ("seconds per step: 12.53, pid 4711, seconds per step: 13.1", {}),
        ("warmup_steps=10 max_steps=201 warmup_steps=10", {}),
    ],
)
def test_counters_are_found_but_no_times_or_settings(output, expected):
    assert update_counters(PrintedCounters(), output).latest == expected


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ([{"code": 1, "phase": Phase.DONE}, {"code": None}], True),
        ([{"code": -9, "phase": Phase.DONE}, {"code": 0}], False),
        ([{"code": 1, "phase": Phase.STEP}, {"code": None}], False),
        ([{"code": -11}, {"code": 0}], True),
        ([{"code": 1}], False),
    ],
)
def test_has_failed_at_end(states, expected):
    assert has_failed_at_end(dict(enumerate(states)), (0,)) == expected


def is_given_up(monitor, prints, stores, resumes, is_error):
    """Fails a program nine times after 30 steps, as the agents would report that."""
    history = retries.Retries()
    for number in range(1, 10):
        step = 30 * number if resumes else 30
        state = {"written": {"": 0, "little": 4096, "saves": 2**20}[stores]}
        if monitor:
            state |= {"phase": 1, "step": step if monitor == "numbered" else 30}
            state["pauses"] = {"counts_from_zero": monitor != "numbered"}
        ranks = Ranks(
            size=1,
            states={0: state},
            step_counts={0: StepCount(29 if monitor else None)},
            printed=PrintedCounters(
                {}, {"step": step} if prints else {}, prints is True
            ),
        )
        attempt = describe_attempt(ranks, bool(monitor), 5.0, (0,), is_error)
        history = retries.record_failure(history, attempt, 5.0 * number)
        if retries.find_reason_to_give_up(history, 3):
            return True
    return False


@pytest.mark.parametrize("monitor", ["", "counting", "numbered"])
@pytest.mark.parametrize("stores", ["little", "saves"])
@pytest.mark.parametrize("prints", [False, True])
@pytest.mark.parametrize("is_error", [False, True])
def test_job_that_gets_further_is_never_given_up(monitor, prints, stores, is_error):
    # This one alone cannot be told from a bug at the 30th step.
    is_like_a_bug = (monitor, prints, stores, is_error) == ("counting", 0, "little", 1)
    assert is_given_up(monitor, prints, stores, True, is_error) == is_like_a_bug


@pytest.mark.parametrize("monitor", ["", "counting", "numbered"])
@pytest.mark.parametrize("stores", ["", "little", "saves"])
def test_bug_at_one_step_stops_the_job(monitor, stores):
    assert is_given_up(monitor, True, stores, resumes=False, is_error=True)


@pytest.mark.parametrize(("stores", "expected"), [("", True), ("little", False)])
def test_silent_program_is_given_up_only_if_it_has_stored_nothing(stores, expected):
    assert is_given_up("", False, stores, resumes=False, is_error=True) == expected


@pytest.mark.parametrize("monitor", ["", "counting", "numbered"])
def test_kill_at_one_printed_step_stops_the_job_whatever_it_writes(monitor):
    assert is_given_up(monitor, True, "saves", resumes=False, is_error=False)


def test_saves_decide_for_attempts_that_end_between_two_printed_steps():
    assert not is_given_up("", "earlier", "saves", resumes=False, is_error=False)
    counters = update_counters(PrintedCounters(), "epoch 1, epoch 2")
    assert counters.has_moved
    assert not update_counters(counters._replace(has_moved=False), "epoch 2").has_moved
