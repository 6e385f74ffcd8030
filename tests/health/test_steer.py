"""Tests the action that the recovery policy chooses for each diagnosis."""

import functools
import json
import math

import hypothesis.strategies as st
import pytest
from hypothesis import example, given

from jaxlab.health.retries import Attempt
from jaxlab.health.steer import (
    Job,
    Situation,
    Slot,
    SteerConfig,
    apply_restart,
    choose_recovery,
    decide_growth,
    from_json,
    next_members,
    readmit,
    should_report,
    to_json,
)
from jaxlab.health.types import Diagnosis, Kind

SLOTS = tuple(Slot("a", i) for i in range(4))
JOB = Job(SLOTS)
at_once = functools.partial(SteerConfig, evict_after=0.0, crashes=1)
"""Makes options that evict for the first fault, and without a wait."""
SPARE = Slot("b", 0)


def diagnose(kind, ranks=(), links=(), scope="rank"):
    return Diagnosis(kind, ranks, links, scope, "seen", 0.9)


def decide_repeatedly(
    diagnosis, times=2, job=JOB, step=10, slowdown=1.0, config=None, now=0.0
):
    """Returns the state and action after the same diagnosis `times` times in a row."""
    action = None
    for i in range(times):
        job, action = choose_recovery(
            job, diagnosis, Situation(now + i, step, slowdown), config or at_once()
        )
    return job, action


def fail_in_turn(job, kind, *failures):
    """Returns the job after its restarts for faults, each of a rank and an attempt."""
    config = SteerConfig(evict_after=0.0, sizes=(3, 4))
    for number, (rank, attempt) in enumerate(failures):
        fault, now = diagnose(kind, (rank,)), 100.0 * number
        job, action = choose_recovery(
            job, fault, Situation(now, 1, 1.0, 0.0, attempt, True), config
        )
        assert action.kind == "restart"
        job = apply_restart(job, action, now, 1)
    return job


def at_step(step, **more):
    return Attempt(50.0, step, has_stepped=step > 0, **more)


FAILURES = [Kind.CRASH, Kind.FROZEN, Kind.NONCOMM_HANG]


@pytest.mark.parametrize("kind", FAILURES)
@pytest.mark.parametrize(
    "attempts",
    [
        [at_step(10), at_step(20), at_step(30)],
        [at_step(90), at_step(-1), at_step(70)],
        [Attempt(5.0, is_blind=True)] * 3,
    ],
    ids=["further", "other steps", "unknown"],
)
def test_faults_that_a_restart_cures_cost_no_slot(kind, attempts):
    failures = [(2, attempt) for attempt in attempts]
    assert fail_in_turn(JOB, kind, *failures).members == SLOTS
    job = fail_in_turn(Job(SLOTS, (SPARE,)), kind, *failures[:2])
    assert SPARE in job.members and job.spares == SLOTS[2:3] and not job.evicted


def test_spare_replaces_only_a_slot_that_fails_twice_in_a_row():
    failures = [(step % 2, at_step(10 * step)) for step in range(1, 9)]
    assert fail_in_turn(Job(SLOTS, (SPARE,)), Kind.CRASH, *failures).members == SLOTS


@pytest.mark.parametrize("kind", FAILURES)
def test_slot_that_keeps_failing_in_start_up_is_evicted(kind):
    job = fail_in_turn(JOB, kind, (2, at_step(-1)), (2, at_step(-1)))
    assert job.members == (*SLOTS[:2], SLOTS[3]) and len(job.evicted) == 1


def test_programs_own_error_never_shrinks_the_job():
    failures = [(0, at_step(5, is_program_error=True))] * 3
    assert fail_in_turn(JOB, Kind.CRASH, *failures).members == SLOTS


@pytest.mark.parametrize(("times", "members"), [(2, SLOTS), (3, SLOTS[1:])])
def test_hang_at_one_step_evicts_only_for_the_last_retry(times, members):
    failures = [(0, at_step(5))] * times
    assert fail_in_turn(JOB, Kind.NONCOMM_HANG, *failures).members == members


@pytest.mark.parametrize("kind", [Kind.FROZEN, Kind.NONCOMM_HANG])
def test_hung_rank_is_evicted_after_confirmation(kind):
    assert decide_repeatedly(diagnose(kind, (1,)), 1)[1].kind == "continue"
    _, action = decide_repeatedly(diagnose(kind, (1,)), 2)
    assert action.kind == "restart" and action.evict == (SLOTS[1],)
    assert action.members == (SLOTS[0], SLOTS[2], SLOTS[3])


def test_different_diagnosis_resets_the_count():
    job, _ = decide_repeatedly(diagnose(Kind.FROZEN, (1,)), 1)
    job, action = decide_repeatedly(diagnose(Kind.FROZEN, (2,)), 1, job)
    assert action.kind == "continue"
    job, _ = decide_repeatedly(Diagnosis(Kind.HEALTHY), 1, job)
    assert job.suspicion is None


def test_restart_uses_only_allowed_sizes():
    config = at_once(sizes=(1, 2, 4))
    job, action = decide_repeatedly(diagnose(Kind.FROZEN, (0,)), config=config)
    assert action.members == (SLOTS[1], SLOTS[2])
    job = apply_restart(job, action, 2.0, 10)
    assert job.spares == (SLOTS[3],)
    assert [slot for slot, _ in job.evicted] == [SLOTS[0]]
    # The spare replaces the next slot that fails.
    job, action = decide_repeatedly(
        diagnose(Kind.FROZEN, (1,)), 2, job, config=config, now=10.0
    )
    assert action.members == (SLOTS[1], SLOTS[3])


def test_evicted_slot_returns_by_readmission_and_not_by_time():
    config = at_once(readmit_after=100.0)
    job, action = decide_repeatedly(diagnose(Kind.FROZEN, (3,)), config=config)
    job = apply_restart(job, action, 2.0, 10)
    assert SLOTS[3] not in next_members(job, (), config)
    assert SLOTS[3] in next_members(readmit(job, SLOTS[3]), (), config)


@pytest.mark.parametrize(
    ("kind", "probation", "is_barred"),
    [(Kind.CORRUPT, (), True), (Kind.FROZEN, SLOTS, True), (Kind.FROZEN, (), False)],
)
def test_corruption_and_a_failed_probation_bar_a_slot(kind, probation, is_barred):
    job = JOB._replace(probation=probation)
    job, action = decide_repeatedly(diagnose(kind, (3,)), job=job)
    job = apply_restart(job, action, 2.0, 10)
    assert job.barred == SLOTS[3:] * is_barred
    assert from_json(json.loads(json.dumps(to_json(job)))) == job


def test_evicted_slot_fills_in_if_the_job_cannot_run_otherwise():
    job = Job((Slot("b", 0),), evicted=((SLOTS[0], 0.0),), absent=frozenset("b"))
    _, action = decide_repeatedly(diagnose(Kind.CRASH, (0,)), 1, job)
    assert (action.kind, action.members) == ("restart", SLOTS[:1])


@pytest.mark.parametrize(("kind", "left"), [(Kind.CORRUPT, 0), (Kind.FROZEN, 1)])
def test_slot_that_corrupted_data_does_not_fill_in(kind, left):
    job = Job((SLOTS[0], SPARE, Slot("b", 1)))
    job, action = decide_repeatedly(diagnose(kind, (0,)), job=job)
    job = apply_restart(job, action, 2.0, 10)._replace(absent=frozenset("b"))
    assert next_members(job, (), SteerConfig()) == SLOTS[:left]


def test_programs_own_error_undoes_a_readmission():
    failures = [(0, at_step(-1, is_program_error=True))] * 2
    job = fail_in_turn(JOB._replace(probation=SLOTS[:1]), Kind.CRASH, *failures)
    assert job.members == SLOTS[1:] and job.barred == SLOTS[:1]


def test_communication_hang_is_probed_first():
    job, action = decide_repeatedly(diagnose(Kind.COMM_HANG, scope="none"))
    assert action.kind == "probe"
    links = ((1, 2), (2, 1), (2, 3))
    _, action = decide_repeatedly(diagnose(Kind.COMM_HANG, (), links, "point"), 2, job)
    assert action.kind == "restart" and action.evict == (SLOTS[2],)
    # An inconclusive probe restarts the same slots.
    _, action = decide_repeatedly(diagnose(Kind.COMM_HANG, scope="none"), 1, job)
    assert (action.kind, action.evict) == ("restart", ())


def test_hang_must_persist_to_be_confirmed():
    job, _ = choose_recovery(JOB, diagnose(Kind.FROZEN, (1,)), Situation(0.0))
    job, action = choose_recovery(
        job, diagnose(Kind.FROZEN, (1,)), Situation(0.05), at_once()
    )
    assert action.kind == "continue"
    _, action = choose_recovery(
        job, diagnose(Kind.FROZEN, (1,)), Situation(0.3), at_once()
    )
    assert action.kind == "restart"


@pytest.mark.parametrize(
    ("job", "diagnosis"),
    [
        (JOB, diagnose(Kind.NONCOMM_HANG, (0, 1, 2, 3), scope="all")),
        (Job(SLOTS[:1]), diagnose(Kind.NONCOMM_HANG, (0,))),
    ],
)
def test_pause_of_all_ranks_evicts_none(job, diagnosis):
    """For example an evaluation. If it never ends, the same slots are restarted."""
    slots = job.members
    for now in range(0, 7200, 60):
        job, action = choose_recovery(job, diagnosis, Situation(float(now), 10))
        assert action.kind == "continue" and not should_report(job)
    _, action = choose_recovery(job, diagnosis, Situation(7200.0, 10, is_final=True))
    assert (action.kind, action.members, action.evict) == ("restart", slots, ())


def test_fully_stopped_job_is_reported_and_awaited_until_its_deadline():
    frozen = diagnose(Kind.FROZEN, (0, 1, 2, 3))
    job, action = decide_repeatedly(frozen, 299)
    assert action.kind == "continue" and should_report(job)
    _, action = choose_recovery(job, frozen, Situation(301.0, 10, is_final=True))
    assert (action.kind, action.members) == ("restart", SLOTS)


def test_long_collective_with_working_links_is_awaited_until_its_deadline():
    hang = diagnose(Kind.COMM_HANG, scope="none")
    job, action = decide_repeatedly(hang)
    assert action.kind == "probe" and not should_report(job)
    job, action = decide_repeatedly(
        hang._replace(scope="all"), 1, job, now=1.0
    )  # probe result
    assert action.kind == "continue" and not should_report(job)
    job, action = decide_repeatedly(hang, 290, job, now=2.0)
    assert action.kind == "continue" and not should_report(job)
    _, action = choose_recovery(job, hang, Situation(301.0, 10, is_final=True))
    assert (action.kind, action.members, action.evict) == ("restart", SLOTS, ())


def test_slow_communication_is_profiled_probed_then_avoided():
    job, action = decide_repeatedly(
        diagnose(Kind.COMM_SLOW, scope="none"), 1, slowdown=3.0
    )
    assert action.kind == "profile"
    job, action = decide_repeatedly(
        diagnose(Kind.COMM_SLOW, scope="none"), 1, job, slowdown=3.0
    )
    assert action.kind == "probe"
    # A probe runs once, so its result counts as confirming the earlier suspicion.
    link = diagnose(Kind.COMM_SLOW, (), ((1, 2),), "point")
    _, action = decide_repeatedly(link, 1, job, slowdown=3.0)
    assert action.kind == "reorder" and action.links == ((1, 2),)
    node = diagnose(Kind.COMM_SLOW, (2,), (), "row")
    _, action = decide_repeatedly(node, 1, job, slowdown=3.0)
    assert action.kind == "restart" and action.evict == (SLOTS[2],)


def test_identified_straggler_is_evicted_immediately():
    """Whether a profile or the sequential test has identified it."""
    job, action = decide_repeatedly(
        diagnose(Kind.COMM_SLOW, scope="none"), 1, slowdown=3.0
    )
    assert action.kind == "profile"
    for before in (job, JOB):
        _, action = decide_repeatedly(
            diagnose(Kind.NONCOMM_SLOW, (2,)), 1, before, slowdown=3.0
        )
        assert action.kind == "restart" and action.evict == (SLOTS[2],)


@pytest.mark.parametrize("slowdown, kind", [(1.2, "continue"), (1.6, "restart")])
def test_straggler_is_evicted_only_for_a_net_speedup(slowdown, kind):
    """Three of four processes take 4/3 of the time."""
    slow = diagnose(Kind.NONCOMM_SLOW, (3,))
    assert decide_repeatedly(slow, slowdown=slowdown)[1].kind == kind


def test_spare_replaces_a_mild_straggler():
    job = JOB._replace(spares=(Slot("b", 0),))
    _, action = decide_repeatedly(
        diagnose(Kind.NONCOMM_SLOW, (3,)), job=job, slowdown=1.2
    )
    assert action.members == (*SLOTS[:3], Slot("b", 0))


def test_uniform_slowdown_evicts_none():
    slow = diagnose(Kind.NONCOMM_SLOW, scope="all")
    job, action = decide_repeatedly(slow, 1, slowdown=9.0)
    assert action.kind == "profile"
    assert decide_repeatedly(slow, 5, job, slowdown=9.0)[1].kind == "continue"


def test_eviction_limit_restarts_the_same_slots():
    config = at_once(evictions_per_hour=1)
    job, action = decide_repeatedly(diagnose(Kind.FROZEN, (3,)), config=config)
    job = apply_restart(job, action, 2.0, 10)
    job, action = decide_repeatedly(
        diagnose(Kind.FROZEN, (0,)), 2, job, config=config, now=9.0
    )
    assert action.kind == "restart" and action.evict == ()
    slow = diagnose(Kind.NONCOMM_SLOW, (0,))
    assert (
        decide_repeatedly(slow, 2, job, slowdown=9.0, config=config)[1].kind
        == "continue"
    )


def test_gives_up_after_restarts_without_progress():
    job, config = JOB, at_once(without_progress=3, crashes=99)
    crash = diagnose(Kind.CRASH, (0,))
    for i in range(3):
        job, action = decide_repeatedly(crash, 1, job, 7, config=config, now=float(i))
        assert action.kind == "restart"
        job = apply_restart(job, action, float(i), 7)
    _, action = decide_repeatedly(crash, 1, job, 7, config=config, now=9.0)
    assert action.kind == "give_up" and "without progress" in action.reason
    _, action = decide_repeatedly(crash, 1, job, 8, config=config, now=9.0)
    assert action.kind == "restart"


@pytest.mark.parametrize("minutes", [1, 30])
def test_job_without_steps_or_saves_is_restarted_as_in_a_loop(minutes):
    job = JOB
    for number in range(1, 10):
        now = number * minutes * 60.0
        job, action = choose_recovery(job, diagnose(Kind.CRASH, (0,)), Situation(now))
        assert (action.kind, action.members) == ("restart", SLOTS)
        assert "--recovery.restarts-per-hour" in action.reason
        job = apply_restart(job, action, now, 0)


def test_only_slot_is_never_evicted_for_crashes():
    job = Job(SLOTS[:1])
    for step in range(1, 9):
        job, action = decide_repeatedly(
            diagnose(Kind.CRASH, (0,)), 1, job, step, now=60.0 * step
        )
        assert (action.kind, action.members) == ("restart", SLOTS[:1])
        job = apply_restart(job, action, 60.0 * step, step)


def test_gives_up_for_too_few_slots_only_if_their_hosts_are_lost():
    config = at_once(least=4)
    frozen = diagnose(Kind.FROZEN, (0,))
    _, action = decide_repeatedly(frozen, config=config)
    assert (action.kind, action.members) == ("restart", SLOTS)
    lost = JOB._replace(absent=frozenset("a"))
    _, action = decide_repeatedly(frozen, job=lost, config=config)
    assert action.kind == "give_up" and "too few" in action.reason


def first_restart(diagnosis, cost, slowdown=1.0, job=JOB):
    """Returns the time and action of the restart under the default options."""
    for now in range(0, 7200, 10):
        job, action = choose_recovery(
            job, diagnosis, Situation(float(now), 10, slowdown, cost)
        )
        if action.kind == "restart":
            return now, action
        assert should_report(job) or not now
    raise AssertionError("no restart")


@pytest.mark.parametrize(
    ("kind", "slowdown", "cost", "seconds"),
    [
        (Kind.NONCOMM_SLOW, 2.0, 20.0, 180),
        (Kind.NONCOMM_SLOW, 2.0, 1200.0, 2400),  # half of the time is lost
        (Kind.CRASH, 1.0, 600.0, 0),
        (Kind.CORRUPT, 1.0, 600.0, 10),
    ],
)
def test_live_rank_is_killed_after_minutes_and_once_that_pays(
    kind, slowdown, cost, seconds
):
    assert first_restart(diagnose(kind, (1,)), cost, slowdown)[0] == seconds


def test_probed_location_outlasts_the_wait():
    hang = diagnose(Kind.COMM_HANG, scope="none")
    job, _ = decide_repeatedly(hang)
    job, _ = choose_recovery(
        job, diagnose(Kind.COMM_HANG, (2,), scope="row"), Situation(2.0)
    )
    job, _ = decide_repeatedly(hang, 100, job, config=SteerConfig(), now=3.0)
    _, action = choose_recovery(job, hang, Situation(120.0, 10, is_final=True))
    assert action.evict == (SLOTS[2],)


def test_job_grows_once_the_missing_slots_have_cost_a_restart():
    half, config = Job(SLOTS[:2]), SteerConfig()
    assert not decide_growth(half, SLOTS, 59.0, 30.0, config)
    assert decide_growth(half, SLOTS, 60.0, 30.0, config)
    assert not decide_growth(JOB, SLOTS, 1e9, 0.0, config)
    assert not decide_growth(half, SLOTS, 1e9, 0.0, SteerConfig(grow_after=math.inf))


KINDS = st.sampled_from(list(Kind))
RANKS = st.sets(st.integers(0, 3), max_size=2).map(lambda r: tuple(sorted(r)))
EVENTS = st.lists(st.tuples(KINDS, RANKS, st.floats(0, 600)), max_size=60)


@example(
    [
        (Kind.NONCOMM_SLOW, (0, 1), 0.0),
        *[(Kind.HEALTHY, (), 600.0)] * 3,
        *[(Kind.NONCOMM_SLOW, (0,), 10.0)] * 3,
    ]
)
@example(  # the sixth restart would readmit a slot
    [
        (Kind.NONCOMM_SLOW, (0,), 0.0),
        (Kind.CRASH, (0,), 300.0),
        *[(Kind.CRASH, ranks, 0.0) for ranks in ((), (), (0,), ())],
    ]
)
@given(EVENTS)
def test_slots_are_conserved_and_limits_hold(events):
    config = at_once(evictions_per_hour=3, restarts_per_hour=5, without_progress=99)
    job, now, restarts, evictions = JOB, 0.0, [], []
    for kind, ranks, wait in events:
        now += wait
        ranks = tuple(r for r in ranks if r < len(job.members))
        diagnosis = diagnose(kind, ranks)
        job, action = choose_recovery(job, diagnosis, Situation(now, 1, 5.0), config)
        if action.kind in ("restart", "reorder"):
            job = apply_restart(job, action, now, 1)
            restarts.append(now)
            evictions += [now] * len(action.evict)
        all_slots = [*job.members, *job.spares, *(slot for slot, _ in job.evicted)]
        assert sorted(all_slots) == sorted(SLOTS)
        assert job.members or action.kind == "give_up"
    for times, limit in ((restarts, 5), (evictions, 3)):
        assert all(sum(t <= u < t + 3600 for u in times) <= limit for t in times)
