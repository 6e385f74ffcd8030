"""Tests that valid agent messages are parsed and malformed ones rejected."""

import json
import math
import os
import time

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import example, given, settings

from jaxlab.health import protocol
from jaxlab.health.detectors.baseline import init_baseline
from jaxlab.health.detectors.hang import detect_stall
from jaxlab.health.types import Diagnosis, Kind, Phase, RankSample, align
from jaxlab.system.process import cpu_time

PARSE_ERRORS = (KeyError, TypeError, ValueError)
"""The errors that `Roster` catches; any other would crash the supervisor."""

HELLO = {
    "host": "a",
    "instance": "5f3a",
    "slots": 2,
    "address": "127.0.0.1",
    "probe": 4001,
    "port": 4002,
    "running": [[3, 0], [3, 1]],
}
ROW = {
    "rank": 0,
    "generation": 3,
    "pid": 77,
    "code": None,
    "stopped": False,
    "heartbeat": 0.25,
    "progress": 1.5,
    "enter_seq": 9,
    "exit_seq": 8,
    "phase": int(Phase.STEP),
    "step": 8,
    "samples": [[7, 10.0, 10.5, 11.0, int(Phase.STEP), 0.25]],
}

# Any result of `json.loads`, which accepts Infinity, NaN and huge integers.
LEAVES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.sampled_from([10**30, -(10**30), 10**400]),
    st.floats(),
    st.text(max_size=5),
)
JSON = st.recursive(
    LEAVES,
    lambda inner: (
        st.lists(inner, max_size=5)
        | st.dictionaries(st.text(max_size=5) | st.sampled_from([*ROW]), inner)
    ),
    max_leaves=12,
)


def mutations(message):
    """Returns a strategy for the message with some fields replaced or removed."""
    names = st.lists(st.sampled_from([*message]), min_size=1, unique=True)

    def replace(draw):
        mutated = dict(message)
        for name in draw[0]:
            mutated[name] = draw[1]
        for name in draw[2]:
            mutated.pop(name, None)
        return mutated

    missing = st.lists(st.sampled_from([*message]), max_size=2)
    return st.tuples(names, JSON, missing).map(replace)


def test_parse_hello():
    agent = protocol.parse_hello(b"me", HELLO, 5.0)
    assert agent == protocol.AgentInfo(
        b"me", "5f3a", 2, "127.0.0.1", 4001, 4002, [(3, 0), (3, 1)], 5.0
    )


def test_worker_report_converts_ages_to_times():
    state, samples = protocol.parse_worker_report(ROW, 100.0)
    assert state["heartbeat"] == 99.75 and state["progress"] == 98.5
    assert state["pid"] == 77 and state["code"] is None and state["told"] == 100.0
    assert samples == [RankSample(7, 10.0, 10.5, 11.0, Phase.STEP, 0.25)]
    before = {name: ROW[name] for name in ("rank", "pid", "code", "stopped")}
    state, samples = protocol.parse_worker_report(before | {"code": -9}, 100.0)
    assert state["code"] == -9 and "heartbeat" not in state and samples == []


@pytest.mark.parametrize("name", [n for n in ROW if n not in ("rank", "generation")])
def test_worker_report_with_a_missing_field_is_rejected(name):
    row = {key: value for key, value in ROW.items() if key != name}
    if name == "heartbeat":  # as for a process without a status file yet
        assert protocol.parse_worker_report(row, 0.0)[1] == []
    else:
        with pytest.raises(KeyError, match=name):
            protocol.parse_worker_report(row, 0.0)


@pytest.mark.slow
@settings(max_examples=300)
@given(message=JSON | mutations(HELLO))
@example(HELLO | {"slots": math.inf})
@example(HELLO | {"running": [[1]]})
def test_any_hello_is_parsed_or_rejected(message):
    message = json.loads(json.dumps(message))
    try:
        agent = protocol.parse_hello(b"", message, 0.0)
    except PARSE_ERRORS:
        return
    assert isinstance(agent.slots, int) and isinstance(agent.address, str)
    assert all(isinstance(x, int) for pair in agent.running for x in pair)


@pytest.mark.slow
@settings(max_examples=300)
@given(row=JSON | mutations(ROW))
@example(ROW | {"step": math.inf})
@example(ROW | {"used": None})
@example(ROW | {"step": 10**30})
@example(ROW | {"heartbeat": 10**400})
@example(ROW | {"samples": [[10**400, 0, 0, 0, 1, 0]]})
@example(ROW | {"samples": [[1, 0, 0, 0, 10**400, 0]]})
@example(ROW | {"samples": [[1, 0, 0, 0, 1, 10**400]]})
def test_any_worker_report_is_rejected_or_usable(row):
    """Anything that parses can be turned into a board, a window and a diagnosis."""
    row = json.loads(json.dumps(row))
    try:
        state, samples = protocol.parse_worker_report(row, 100.0)
    except PARSE_ERRORS:
        return
    board = protocol.build_job_status({0: state, 1: {}}, 2, 90.0, 100.0)
    assert {field.shape for field in board} == {(2,)}
    assert isinstance(detect_stall(board, 100.0, init_baseline()), Diagnosis)
    assert align({0: samples, 1: []}).local.shape[1] == 2


@pytest.mark.slow
@settings(max_examples=300)
@given(cells=JSON)
@example([[10**400]])
@example([[1.0], [1.0, 2.0]])
def test_any_delays_are_decoded_or_rejected(cells):
    cells = json.loads(json.dumps(cells))
    try:
        delays = protocol.decode_delays(cells)
    except PARSE_ERRORS:
        return
    assert delays.dtype == np.float64


def test_deeply_nested_delays_are_rejected():
    cells = 1.0
    for _ in range(5000):
        cells = [cells]
    with pytest.raises(PARSE_ERRORS):
        protocol.decode_delays(cells)


def test_delays_preserve_nan_and_infinity():
    delays = protocol.decode_delays([[None, 0.5], ["inf", None]])
    np.testing.assert_array_equal(delays, [[np.nan, 0.5], [np.inf, np.nan]])


def test_unreported_ranks_are_starting():
    board = protocol.build_job_status({}, 3, 90.0, 100.0)
    assert board.alive.all() and not board.stopped.any()
    assert (board.phase == Phase.STARTING).all() and (board.progress == 90.0).all()
    assert np.isnan(board.heartbeat).all() and (board.step == -1).all()
    assert detect_stall(board, 100.0, init_baseline()).kind == Kind.HEALTHY


def test_step_is_popped_once_all_ranks_report_it():
    def make_samples(*steps):
        return [RankSample(t, 10.0 * t, 10.0 * t + 1, 10.0 * t + 3) for t in steps]

    logs = {0: make_samples(0, 1, 2), 1: make_samples(0, 1), 2: []}
    assert protocol.pop_window(logs) is None and len(logs[0]) == 3
    logs[2] += make_samples(0)
    window = protocol.pop_window(logs)
    assert window is not None and window.number is not None
    assert window.number.tolist() == [0] and window.local.shape == (1, 3)
    assert {rank: len(log) for rank, log in logs.items()} == {0: 2, 1: 1, 2: 0}
    logs[2] += make_samples(1)
    window = protocol.pop_window(logs)
    assert window is not None and not np.isnan(window.local).any()
    assert protocol.pop_window({}) is None
    # A rank that never reports is not awaited forever.
    logs = {0: make_samples(*range(protocol.MAX_UNREPORTED_STEPS)), 1: []}
    window = protocol.pop_window(logs)
    assert window is not None and len(window.step) == protocol.MAX_UNREPORTED_STEPS
    assert np.isnan(window.local[:, 1]).all() and logs == {0: [], 1: []}


def test_exit_code_zero_is_done_and_nonzero_is_a_crash():
    rows = {
        r: protocol.parse_worker_report(ROW | {"code": c}, 100.0)[0]
        for r, c in ((0, 0),)
    }
    rows[1] = protocol.parse_worker_report(ROW | {"code": -9}, 100.0)[0]
    board = protocol.build_job_status(rows, 2, 90.0, 100.0)
    assert board.alive.tolist() == [False, False]
    assert board.phase.tolist() == [Phase.DONE, Phase.STEP]
    diagnosis = detect_stall(board, 100.0, init_baseline())
    assert (diagnosis.kind, diagnosis.ranks) == (Kind.CRASH, (1,))


@pytest.mark.slow
@given(age=st.floats(0, 100), sent=st.floats(0, 1000), late=st.floats(0, 100))
def test_late_report_does_not_age_a_rank(age, sent, late):
    """Ages are taken as of the report, however old the report is."""
    rows = {
        0: protocol.parse_worker_report(
            ROW | {"heartbeat": age, "progress": age}, sent
        )[0]
    }
    now = sent + late
    board = protocol.build_job_status(rows, 1, 0.0, now)
    assert now - board.heartbeat[0] == pytest.approx(age, abs=1e-9)
    assert now - board.progress[0] == pytest.approx(age, abs=1e-9)


def test_stop_of_an_uninstrumented_process_is_timestamped():
    def make_state(at, stopped):
        row = {"code": None, "stopped": stopped, "pid": 7}
        return protocol.parse_worker_report(row, at)[0]

    row, beats = {}, []
    for at, stopped in ((1.0, False), (2.0, True), (3.0, True), (4.0, False)):
        row = protocol.merge_rank_state(row, make_state(at, stopped))
        beats.append(protocol.build_job_status({0: row}, 1, 0.0, at).heartbeat[0])
    np.testing.assert_array_equal(beats, [np.nan, 2.0, 2.0, np.nan])
    row = protocol.merge_rank_state(
        row, protocol.parse_worker_report(ROW, 5.0)[0]
    )  # now it reports
    assert row["heartbeat"] == 4.75


@pytest.mark.slow
def test_cpu_time_grows_while_a_process_computes():
    before, start = cpu_time(os.getpid()), time.process_time()
    while time.process_time() < start + 0.2:
        pass
    assert cpu_time(os.getpid()) >= before + 0.1
    assert cpu_time(2**22 + 1) == 0  # no such process


@pytest.mark.parametrize(
    ("used", "kind"), [(1.0, Kind.HEALTHY), (0.1, Kind.NONCOMM_HANG)]
)
def test_computing_rank_is_paused_not_hung(used, kind):
    """`used` is in cores; the heartbeat stalls, as if the GIL were held."""
    rows = [{}, {}]
    for age in (i / 10 for i in range(1, 200)):
        more = {"used": 7 + used * age} if age > 0.5 else {}
        stalled = ROW | {"progress": age, "heartbeat": 0.1}
        reports = [stalled, stalled | {"enter_seq": 8, "heartbeat": used * age, **more}]
        for rank, row in enumerate(reports):
            rows[rank] = protocol.merge_rank_state(
                rows[rank], protocol.parse_worker_report(row, age)[0]
            )
        board = protocol.build_job_status(dict(enumerate(rows)), 2, 0.0, age)
        diagnosis = detect_stall(board, age, init_baseline()._replace(step=0.05))
        if diagnosis.kind != Kind.HEALTHY:
            break
    assert diagnosis.kind == kind
    if kind == Kind.HEALTHY:
        assert "waiting for rank 1 in phase OTHER" in diagnosis.evidence
        rows[1] = protocol.merge_rank_state(
            rows[1], protocol.parse_worker_report(ROW, 20.0)[0]
        )
        assert not protocol.is_computing(rows[1])  # it has resumed
    else:
        assert diagnosis.ranks == (1,) and age < 1.8


def test_crash_evidence_includes_the_exit_status():
    crash = Diagnosis(Kind.CRASH, (0, 2), evidence="ranks 0, 2 are dead")
    rows = {0: {"code": 3}, 1: {"code": -15}, 2: {"code": -9}}
    diagnosis = protocol.append_exit_status(crash, rows)
    assert diagnosis.evidence == "ranks 0, 2 are dead, killed by SIGKILL, exit code 3"
    assert protocol.append_exit_status(crash, {}) == crash
    assert protocol.format_exit_code(-64).startswith("killed by ")
    assert protocol.format_exit_code(-99) == "killed by signal 99"


def test_find_unreported():
    rows = {0: {"told": 10.0}, 2: {"told": 4.0}}
    assert protocol.find_unreported(rows, 4, 5.0) == [1, 2, 3]


@pytest.mark.parametrize(
    "codes, ranks",
    [
        ({}, ()),
        ({1: -9}, (1,)),
        ({1: 1}, ()),  # another rank may have caused it
        ({1: 1, 2: -9, 3: -6}, (2,)),  # regardless of the order of the reports
        ({0: -11, 3: -9}, (0, 3)),
        ({0: -6, 1: -6}, ()),
    ],
)
def test_find_first_killed(codes, ranks):
    assert protocol.find_first_killed(codes) == ranks
