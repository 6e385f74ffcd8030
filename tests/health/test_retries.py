"""Tests the rule for giving up, and the progress that a monitor reports for it."""

import itertools

import pytest

from jaxlab.health import monitor, retries
from jaxlab.health.measurement import pause_file, status_file
from jaxlab.health.protocol import STATUS_FILE_ENV
from jaxlab.health.retries import Attempt


def count_attempts(attempts, limit=3):
    """Returns after how many failed attempts the job is given up; None if never."""
    state = retries.Retries()
    now = 0.0
    for count, attempt in enumerate(attempts, 1):
        now += attempt.seconds
        state = retries.record_failure(state, attempt, now)
        if retries.find_reason_to_give_up(state, limit):
            return count
    return None


def at_steps(*steps):
    return [Attempt(5.0, step) for step in steps]


CASES = {
    "one step": (at_steps(45, 44, 45, 44), 4),
    "two steps in turn": (at_steps(45, 20) * 9, 7),
    "ever earlier steps": (at_steps(990, 700, 500, 300, 100), None),
    "start-up, between advances": (at_steps(-1, -1, -1, 9, -1, -1, -1, 19), None),
    "a leak, with unnumbered steps": ([Attempt(5.0, 30, has_saved=True)] * 9, None),
    "no monitor": ([Attempt(600.0), Attempt(630.0)] * 2, 4),
    "no monitor, hours": ([Attempt(7200.0, None, (23,))] * 9, 4),
    "neither steps nor saves": ([Attempt(5.0, is_blind=True)] * 9, None),
    "a printed setting, between advances": (
        [Attempt(5.0, None, (i % 2 * i or 1000,)) for i in range(20)],
        None,
    ),
    "no monitor, other times": ([Attempt(20.0 * 2**i) for i in range(5)], None),
    "no monitor, an error after one printed step": (
        [Attempt(20.0 * i, None, (23,), is_program_error=True) for i in range(9)],
        4,
    ),
    "no monitor, printed steps": ([Attempt(5.0, None, (i,)) for i in range(9)], None),
}


@pytest.mark.parametrize("name", CASES)
def test_only_repeated_failures_end_a_job(name):
    attempts, expected = CASES[name]
    assert count_attempts(attempts) == expected


@pytest.mark.parametrize(("worked", "outage"), [(3000.0, 300), (1e6, 600)])
def test_long_job_outlasts_an_outage(worked, outage):
    attempts = itertools.chain([Attempt(worked, 500)], [Attempt(20.0, -1)] * 99)
    assert count_attempts(attempts) == 2 + outage // 20


@pytest.mark.parametrize(("printed", "attempts"), [(0, 4), (1, 1 + 300 // 20)])
def test_job_that_prints_only_step_0_waits_for_no_outage(printed, attempts):
    first = Attempt(3000.0, None, (printed,), is_program_error=True)
    later = first._replace(seconds=20.0)
    assert count_attempts([first] + [later] * 99) == attempts


def test_limit_of_zero_allows_no_retry():
    assert count_attempts([Attempt(1e6, 500)], limit=0) == 1
    assert count_attempts([Attempt(5.0, is_blind=True)], limit=0) == 1


@pytest.mark.parametrize(
    ("attempt", "waits"),
    [
        (Attempt(0.0, is_blind=True), [0, 1, 3, 7, 15, 30, 30]),
        (Attempt(600.0, is_blind=True), [0] * 7),
        (Attempt(0.0, 5), [0] * 7),
    ],
)
def test_only_short_blind_attempts_back_off(attempt, waits):
    state = retries.Retries()
    for wait in waits:
        state = retries.record_failure(state, attempt, 0.0)
        assert retries.compute_backoff(state) == wait


@pytest.mark.parametrize(
    ("first_step", "numbers", "last", "has_saved"),
    [
        (80, [None] * 3, 82, False),
        (0, [None] * 3, 2, False),
        (None, [None] * 3, 2, True),
        (None, [None], 0, False),
        (None, [0, 1, 2], 2, False),
        (None, [0, 1, 0], 0, True),
    ],
)
def test_checkpoint_counts_where_step_numbers_hide_progress(
    tmp_path, monkeypatch, first_step, numbers, last, has_saved
):
    path = tmp_path / "status"
    monkeypatch.setenv(STATUS_FILE_ENV, str(path))
    with monitor(first_step=first_step, profile="never") as health:
        train_step = health.wrap(lambda: None)
        for number in numbers:
            if number is not None:
                health.step(number)
            train_step()
        with health.pause("checkpoint"):
            pass
    assert status_file.read_status_file(path).step == last
    pauses = pause_file.read_pauses(path)
    assert pauses["has_saved"] == has_saved
    assert pauses["counts_from_zero"] == (first_step is None and None in numbers)
