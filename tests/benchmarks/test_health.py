"""Tests the scoring and statistics of the health benchmarks."""

import collections

import numpy as np
import pytest

from benchmarks.common.faults import Victim
from benchmarks.common.hosts import Hosts
from benchmarks.health import fault_injection, goodput, lifetime
from benchmarks.health.fault_injection import is_correct
from benchmarks.health.lifetime import Event
from benchmarks.health.support.launchers import RestartLoop, Step
from benchmarks.health.support.simulated import Program


def make_event(name, time, kind="", ranks=(), links=()):
    event = {"event": name, "time": time, "text": name}
    if kind:
        event |= {"kind": kind, "ranks": list(ranks), "links": [*map(list, links)]}
    return event


def make_result(fault, victim, events, start=100.0, seed=0):
    expected = fault_injection.EXPECTED_KINDS[fault]
    result = {"fault": fault, "seed": seed, "expected": expected}
    result |= {"victim": victim._asdict(), "load": 1.25, "time": start}
    return result | fault_injection.summarize_events(events, start)


def test_verdict_is_last_diagnosis_before_action():
    events = [
        make_event("diagnosis", 105.0, "comm_slow"),
        make_event("diagnosis", 109.0, "comm_slow", links=[(1, 0)]),
        make_event("reorder", 109.0),
        make_event("diagnosis", 111.0, "crash", ranks=[2]),  # killed by the restart
    ]
    result = make_result("slow_link", Victim((), ((1, 0),)), events)
    assert result["first"]["seconds"] == 5.0 and result["verdict"]["seconds"] == 9.0
    assert result["action"]["event"] == "reorder" and result["recovered"] is None
    assert is_correct(result)
    other = make_result("slow_link", Victim((), ((0, 1),)), events)
    assert fault_injection.diagnosed_kind(other) == "comm_slow"
    assert not is_correct(other)


def test_missed_faults_and_false_alarms_are_incorrect():
    missed = make_result("stop", Victim((1,)), [])
    quiet = make_result("clean", Victim(), [])
    alarm = make_event("diagnosis", 103.0, "comm_slow")
    false_alarm = make_result("clean", Victim(), [alarm])
    assert [is_correct(r) for r in (missed, quiet, false_alarm)] == [False, True, False]


def test_compact_results_give_the_same_summary():
    events = [
        make_event("diagnosis", 100.12, "crash", ranks=[3]),
        make_event("restart", 100.13),
        make_event("recovered", 104.5) | dict(detection=0.1, isolation=0.1, reinit=4.0),
    ]
    results = [make_result("kill", Victim((3,)), events, seed=i) for i in range(3)]
    compact = [fault_injection.compact_result(r) for r in results]
    summary = fault_injection.summarize(compact)
    assert summary == fault_injection.summarize(results)
    kill = summary["kill"]
    assert (kill["trials"], kill["diagnosed_as"]) == (3, {"crash": 3})
    assert kill["kind"] == {"hits": 3, "interval": [0.44, 1.0]}
    assert kill["kind_and_location"] == kill["kind"]
    assert kill["seconds"]["first_alarm"] == {"p50": 0.1, "p90": 0.1}


@pytest.mark.parametrize(
    "hits, count, low, high",  # Wilson 1927, as R's prop.test without correction
    [(0, 20, 0.0, 0.1611), (10, 20, 0.2993, 0.7007), (20, 20, 0.8389, 1.0)],
)
def test_wilson_interval_matches_reference(hits, count, low, high):
    interval = fault_injection.wilson_interval(hits, count)
    np.testing.assert_allclose(interval, (low, high), atol=1e-4)


def make_steps(first, time, pid):
    return [Step(first + i, time + i, pid) for i in range(20)]


def test_downtime_lasts_until_the_job_has_caught_up():
    steps = make_steps(1, 1.0, pid=1) + make_steps(18, 51.0, pid=2)
    steps += make_steps(38, 80.0, pid=3)
    assert goodput.measure_downtime(steps, Event("hang", 19, 0)) == 34
    assert goodput.measure_downtime(steps, Event("crash", 36, 0)) == 10


def test_loop_is_tuned_to_the_healthy_job():
    healthy = goodput.Calibration(startup=10.0, step=1.0, save=0.2, evaluation=5.0)
    assert (healthy.longest_silence, healthy.young_interval) == pytest.approx((10, 4))
    assert healthy.predict_seconds(401) == 10 + 400 + 2 * 5


def test_real_lifetime_has_the_mix_of_a_cluster():
    kinds = collections.Counter(event.kind for event in goodput.draw_events(0))
    assert kinds == {"crash": 16, "hang": 2, "slow": 1, "link": 1}


def test_simulated_loop_pays_for_each_kind_of_fault():
    program = Program(steps=100, step_time=1.0, startup=8.5, checkpoint_every=10)
    costs = {"crash": 8.5 + 4, "hang": 11 + 8.5 + 4, "slow": 0.5 * 76, "link": 0.5 * 76}
    for kind, cost in costs.items():
        seconds = lifetime.run_loop(program, [Event(kind, 25, 0)])
        assert seconds == pytest.approx(108.5 + cost)


def test_watchdog_is_reset_by_each_step_and_each_start(tmp_path):
    loop = RestartLoop(Hosts("head", (), 0.0), tmp_path, 60.0, 5.0)
    (tmp_path / "progress").write_text("[2, 100.0]\n[1, 102.0]\n[2, 1")
    assert loop.measure_silence(162.0) == 60
    loop.started_at = 163.0
    assert loop.measure_silence(170.0) == 7
