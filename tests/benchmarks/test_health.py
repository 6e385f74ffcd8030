"""Tests the scoring and statistics of the health benchmarks."""

import json
import types

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.common.faults import Victim
from benchmarks.health import false_alarms, fault_injection, goodput
from benchmarks.health.fault_injection import is_correct
from jaxlab.errors import ConfigError
from jaxlab.health.steer import SteerConfig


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


@pytest.mark.slow
def test_false_alarms_are_reported_as_json(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(false_alarms, "stop_on_signals", lambda: None)
    row = dict(arm="clean", seconds=1800.0, steps=9, bursts=0, load=1.0, actions=[])
    (tmp_path / "rows").write_text(json.dumps(row | {"alarms": [[1.0], [2.0]]}))
    false_alarms.main(["--summary", "--out", str(tmp_path / "rows")])
    report = json.loads(capsys.readouterr().out)
    assert report["arms"]["clean"]["incidents"]["per_hour"] == 2
    assert report["versions"]["numpy"] == np.__version__


@pytest.mark.parametrize(
    "hits, count, low, high",  # Wilson 1927, as R's prop.test without correction
    [(0, 20, 0.0, 0.1611), (10, 20, 0.2993, 0.7007), (20, 20, 0.8389, 1.0)],
)
def test_wilson_interval_matches_reference(hits, count, low, high):
    interval = fault_injection.wilson_interval(hits, count)
    np.testing.assert_allclose(interval, (low, high), atol=1e-4)


def test_poisson_interval_matches_reference():
    """Garwood's table: at most 3.00 for no events (one-sided); 1.62-11.67 for five."""
    rate = false_alarms.poisson_rate
    np.testing.assert_allclose(rate(0, 1.0), (0, 0, 2.996), atol=1e-3)
    np.testing.assert_allclose(rate(5, 2.0), (2.5, 0.812, 5.834), atol=1e-3)


def test_nearby_alarms_count_as_one_incident():
    alarms = [[t, "", ""] for t in (300, 1, 30, 65, 301)]
    assert false_alarms.count_incidents(alarms) == 2
    assert false_alarms.count_incidents([]) == 0


STEPS = st.lists(st.tuples(st.integers(1, 50), st.floats(0, 100)), max_size=40)


@pytest.mark.slow
@given(STEPS, st.floats(0, 100), st.floats(0, 100), st.floats(0, 100))
def test_new_steps_are_additive_over_intervals(progress, a, b, c):
    count = goodput.count_new_steps
    progress.sort(key=lambda p: p[1])
    begin, middle, end = sorted((a, b, c))
    parts = count(progress, begin, middle), count(progress, middle, end)
    assert sum(parts) == count(progress, begin, end) and min(parts) >= 0


def test_default_schedule_has_each_fault_once():
    schedule = goodput.fault_schedule(goodput.Options())
    assert sorted(fault for fault, _ in schedule) == sorted(goodput.FAULTS)
    assert schedule == goodput.fault_schedule(goodput.Options())
    assert all(5 <= delay <= 60 for _, delay in schedule)


def test_goodput_is_measured_with_the_default_options():
    policy = goodput.Options().policy
    config = SteerConfig(evict_after=policy.evict_after, **policy.limits)
    assert config == SteerConfig() and not policy.profile


def test_watchdog_is_reset_by_each_step_and_each_start(tmp_path):
    hosts = types.SimpleNamespace(names=[], head="head")
    job = goodput.Job(hosts, tmp_path, goodput.Workload(), ranks=4)
    launcher = goodput.BaselineLauncher(hosts, job, watchdog=60.0)
    (tmp_path / "progress").write_text("10 100.0\n20 102.0\n")
    assert not launcher.is_overdue(162.0) and launcher.is_overdue(162.1)
    launcher.started_at = 163.0
    assert not launcher.is_overdue(223.0) and launcher.is_overdue(223.1)
    with open(tmp_path / "progress", "a") as file:
        print("10 180.0\n20 182.0", file=file, flush=True)  # repeated steps
        assert not launcher.is_overdue(223.1) and not launcher.has_new_steps()
        print("30 184.0", file=file, flush=True)
        assert launcher.has_new_steps()


def test_watchdog_just_spares_the_longest_healthy_pause():
    rows = [{"arm": "quiet", "longest_pause": 50.0}, {"arm": "plain"}]
    assert goodput.choose_watchdog(rows) == pytest.approx(55.0)
    with pytest.raises(ConfigError, match="--watchdog"):
        goodput.choose_watchdog(rows[1:])


def test_goodput_is_relative_to_the_quiet_arm():
    slots = [("quiet", 100), ("plain", 40), ("plain", 60)]
    rows = [dict(arm=arm, steps=n, seconds=10.0, diagnoses=0) for arm, n in slots]
    result = goodput.summarize(rows)["plain"]
    assert (result["goodput"], result["interval"]) == (0.5, (0.4, 0.6))
    assert "goodput" not in goodput.summarize(rows[1:])["plain"]
