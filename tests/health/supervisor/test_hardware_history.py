"""Tests how hardware events annotate diagnoses and change evictions."""

import itertools

import pytest

from jaxlab.health.hardware.events import HardwareEvent
from jaxlab.health.protocol import parse_hello
from jaxlab.health.steer import (
    Action,
    Job,
    Situation,
    Slot,
    SteerConfig,
    apply_restart,
    choose_recovery,
    readmit,
)
from jaxlab.health.supervisor.hardware_history import (
    CORRELATION_WINDOW_S,
    RELOG_AFTER_S,
    HostEvent,
    add_events,
    annotate_diagnosis,
    evict_broken_slots,
    parse_host_events,
)
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.types import Diagnosis, Kind

SLOTS = tuple(Slot(host, i) for host in "ab" for i in range(2))
JOB = Job(SLOTS)
FELL_OFF_BUS = HardwareEvent(
    "xid 79", "GPU 1 fell off the bus (XID 79)", "broken", slot=1
)
OVERHEATED = HardwareEvent("heat", "GPU 0 is throttled by heat, 88 C", "slowed", slot=0)
OOM_KILL = HardwareEvent(
    "memory", "the kernel killed python3 (77): out of memory", "failed", pid=77
)
CRASH = Diagnosis(Kind.CRASH, (0,), (), "rank", "rank 0 is dead", 1.0)
CONFIG = SteerConfig(evict_after=0.0)


@pytest.fixture
def annotate(tmp_path):
    """Returns a function that records events of host b and annotates a diagnosis."""
    logged = []
    event_log = EventLog(tmp_path, None, lambda line: None, on_event=logged.append)
    history = {}

    def record_and_annotate(diagnosis, *events, job=JOB, rows=None, now=0.0, later=0.0):
        host_events = [HostEvent("b", "node-b", 2, event) for event in events]
        new, records = add_events(history, host_events, job.generation, now)
        history.update(new)
        for event, text, fields in records:
            event_log.record(event, 5, text, **fields)
        return annotate_diagnosis(history, diagnosis, job, rows or {}, now + later)

    def decide_with_history(
        diagnosis, now=0.0, job=JOB, rows=None, step=0, config=CONFIG
    ):
        job, action = choose_recovery(job, diagnosis, Situation(now, step), config)
        return evict_broken_slots(history, job, action, rows or {}, now, config)

    record_and_annotate.decide = decide_with_history
    record_and_annotate.events = logged
    yield record_and_annotate
    event_log.close()


def test_restart_after_a_crash_evicts_the_broken_slot(annotate):
    annotated = annotate(CRASH, FELL_OFF_BUS, OVERHEATED)
    # Throttling cannot explain a crash.
    assert annotated.evidence == "rank 0 is dead; b: GPU 1 fell off the bus (XID 79)"
    job, action = annotate.decide(annotated)
    assert action.kind == "restart" and action.members == SLOTS[:3]
    job = apply_restart(job, action, 0.0, 5)
    # Hardware evictions do not count against the eviction limit.
    assert job.evicted == ((SLOTS[3], 0.0),) and job.evictions == job.spares == ()
    # The slot can be used once it has passed a test, and the event has not recurred.
    later = CONFIG.readmit_after
    assert SLOTS[3] not in annotate.decide(CRASH, later, job, step=9)[1].members
    job = readmit(job, SLOTS[3])
    assert SLOTS[3] not in annotate.decide(CRASH, 1000.0, job, step=9)[1].members
    assert SLOTS[3] in annotate.decide(CRASH, later, job, step=9)[1].members


def test_events_alone_cause_no_action(annotate):
    healthy = Diagnosis(Kind.HEALTHY)
    assert annotate(healthy, FELL_OFF_BUS) == healthy
    assert annotate.decide(healthy) == (JOB, Action("continue"))
    (event,) = annotate.events
    assert (event["event"], event["host"], event["node"]) == ("hardware", "b", "node-b")
    assert event["verdict"] == "broken" and event["reason"] == FELL_OFF_BUS.text


def test_hang_is_attributed_to_the_broken_rank(annotate):
    everyone = "all 4 ranks are in the collective"
    hang = Diagnosis(Kind.COMM_HANG, (), (), "none", everyone, 0.6)
    annotated = annotate(hang, FELL_OFF_BUS)
    assert annotated.ranks == (3,) and FELL_OFF_BUS.text in annotated.evidence
    job, kinds = JOB, []
    for now in (0.0, 1.0, 2.0):
        job, action = annotate.decide(annotated, now, job)
        kinds.append(action.kind)
    assert kinds == ["continue", "probe", "restart"] and action.evict == (SLOTS[3],)
    # Old events, and those of an earlier generation, explain nothing.
    assert annotate(hang, later=CORRELATION_WINDOW_S) == hang
    assert annotate(hang, job=JOB._replace(generation=1)) == hang


def test_slowdown_cites_only_the_stragglers_events(annotate):
    slow = Diagnosis(Kind.NONCOMM_SLOW, (2,), (), "rank", "rank 2 works 60 ms", 0.9)
    annotated = annotate(slow, OVERHEATED, OOM_KILL)
    assert annotated == slow._replace(evidence=f"{slow.evidence}; b: {OVERHEATED.text}")
    assert annotate(annotated) == annotated  # cited only once
    assert annotate(slow._replace(ranks=(1,))).evidence == slow.evidence


@pytest.mark.parametrize("pid", [77, None])
def test_oom_kills_do_not_evict_the_slot(annotate, pid):
    rows = {2: {"pid": 76, "code": None}, 3: {"pid": 77, "code": -9}}
    crash, job = CRASH._replace(ranks=(3,)), JOB
    for now in (0.0, 100.0, 200.0):
        event = OOM_KILL._replace(pid=pid)
        annotated = annotate(crash, event, job=job, rows=rows, now=now)
        assert "out of memory" in annotated.evidence
        job, action = annotate.decide(annotated, now, job, rows, int(now))
        assert action.kind == "restart" and action.members == SLOTS
        job = apply_restart(job, action, now, int(now))
    # Without a new OOM event, the same exit is an ordinary crash.
    assert annotate(crash, job=job, rows=rows, now=250.0) == crash
    assert annotate.decide(crash, 250.0, job, rows)[0].crashes == ((SLOTS[3], 250.0),)


def test_broken_slots_are_kept_if_too_few_remain(annotate):
    annotate(CRASH, FELL_OFF_BUS)
    for config in (SteerConfig(sizes=(4,)), SteerConfig(least=4)):
        assert annotate.decide(CRASH, config=config)[1].members == SLOTS
    assert len(annotate.decide(CRASH)[1].members) == 3
    # If most slots are reported as broken, a shared cause is assumed.
    job = Job(SLOTS[1:])
    annotate(CRASH, FELL_OFF_BUS._replace(slot=None), job=job)
    assert annotate.decide(CRASH, job=job)[1].members == job.members


def test_repeated_event_is_logged_once(annotate):
    for now in itertools.takewhile(
        lambda t: t < 3 * RELOG_AFTER_S, itertools.count(0.0, 60.0)
    ):
        annotate(CRASH, OVERHEATED, now=now)
    assert len(annotate.events) == 1
    annotate(
        CRASH,
        OVERHEATED,
        HardwareEvent("unread", "no log", "note"),
        now=5 * RELOG_AFTER_S,
    )
    assert [event["text"] for event in annotate.events[1:]] == [
        f"b: {OVERHEATED.text}",
        "",
    ]


def test_parse_host_events_maps_events_to_slots():
    hello = {"instance": "i", "slots": 1, "address": "", "probe": 1, "port": 2}
    agent = parse_hello(b"", hello | {"running": [], "node": "n1"}, 0.0)
    (host_event,) = parse_host_events("a", agent, {"facts": [FELL_OFF_BUS._asdict()]})
    assert host_event.affected_slots() == [Slot("a", 0)]  # a single slot uses all GPUs
    assert host_event._replace(slots=2).affected_slots() == [Slot("a", 1)]
    assert host_event._replace(
        slots=4, event=FELL_OFF_BUS._replace(slot=None)
    ).affected_slots()[3] == ("a", 3)
    unused = host_event._replace(slots=2, event=FELL_OFF_BUS._replace(slot=2))
    assert unused.affected_slots() == [] and parse_host_events("a", agent, {}) == []
    with pytest.raises(ValueError):
        parse_host_events(
            "a", agent, {"facts": [{**FELL_OFF_BUS._asdict(), "verdict": ""}]}
        )
