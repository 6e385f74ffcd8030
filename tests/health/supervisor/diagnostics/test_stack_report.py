"""Tests stack dumps, log errors and the report that combines them."""

import numpy as np
import pytest

from jaxlab.health.detectors.baseline import init_baseline
from jaxlab.health.detectors.hang import detect_stall
from jaxlab.health.supervisor.context import Context, Settings
from jaxlab.health.supervisor.debugger import discount_pause
from jaxlab.health.supervisor.diagnostics import stack_report
from jaxlab.health.supervisor.diagnostics.log_errors import (
    LogTail,
    find_primary_failures,
    parse_log_tail,
)
from jaxlab.health.supervisor.diagnostics.stack_report import RankDiagnostics
from jaxlab.health.supervisor.diagnostics.stacks import Frame, Process, Thread
from jaxlab.health.supervisor.observation import Observation, Ranks
from jaxlab.health.types import JobStatus, Kind, Phase

LIBRARY = "/venv/lib/python3.11/site-packages"
MAIN = Frame("main", "/job/train.py", 24)
BOOT = Frame("_bootstrap", "/usr/lib/python3.11/multiprocessing/process.py", 314)


def make_diagnostics(*frames, children=(), state="S", tail=LogTail()):  # noqa: B008  (a tuple)
    """Returns the diagnostics of a rank whose main thread has these frames."""
    main = Process(7, "python", state, "", (Thread("MainThread", frames),))
    others = [
        Process(8 + i, "python", "S", "", (Thread("MainThread", stack),))
        for i, stack in enumerate(children)
    ]
    return RankDiagnostics((main, *others), tail)


def test_location_shows_user_frame_and_its_callee():
    sleep = Frame("clock_nanosleep", "/usr/lib/libc.so.6", 0)
    inner = Frame("read", f"{LIBRARY}/store/files.py", 7)
    assert stack_report.format_location([sleep, MAIN], "/job") == "main (train.py:24)"
    location = stack_report.format_location([inner, MAIN], "/job")
    assert location == "main (train.py:24), in read (store/files.py:7)"


def test_hung_loader_is_reported_but_idle_ones_are_not():
    wait = Frame("get", "/usr/lib/python3.11/multiprocessing/queues.py", 103)
    item = Frame("__getitem__", "/job/data.py", 5)
    # A forked child has its parent's stack below its own.
    diagnostics = make_diagnostics(
        wait, MAIN, children=[(wait, BOOT, MAIN), (item, BOOT, MAIN)]
    )
    assert stack_report.format_rank_location(diagnostics, "/job").endswith(
        "child process 9 in __getitem__ (data.py:5)"
    )


def test_report_of_hundreds_of_ranks_is_short():
    n = 512
    diagnostics = {
        r: make_diagnostics(MAIN, Frame("<module>", "/job/train.py", 30))
        for r in range(n)
    }
    diagnostics[77] = make_diagnostics(Frame("load", "/job/data.py", 9), MAIN)
    del diagnostics[300]
    ranks = np.arange(n)
    board = JobStatus(
        alive=ranks >= 0,
        stopped=ranks < 0,
        heartbeat=np.zeros(n),
        progress=np.where(ranks == 77, 1.0, 2.0),
        enter_seq=np.where(ranks == 77, 5, 6),
        exit_seq=np.full(n, 5),
        phase=np.full(n, int(Phase.STEP)),
        step=np.full(n, 6),
    )
    text = stack_report.format_report(
        "It hangs", diagnostics, board, 4.0, ["a"] * n, "/job"
    )
    assert text.index("rank 77: load (data.py:9)") < text.index("ranks 0-76, 78-299")
    assert "rank 300: no response from a" in text
    assert (
        "rank 77: entered 5, left 5, in step 6, phase step, last progress 3.0" in text
    )
    assert len(text.splitlines()) < 40


def test_python_debugger_is_detected():
    held = Frame("interaction", "/usr/lib/python3.11/pdb.py", 419)
    assert stack_report.is_in_debugger(
        make_diagnostics(held, MAIN)
    ) and not stack_report.is_in_debugger(make_diagnostics(MAIN))


def test_debugger_pause_is_not_a_hang():
    logged = []
    paused_until = -np.inf
    zeros = np.zeros(2)
    none, step = np.zeros(2, bool), np.full(2, int(Phase.STEP))
    counts = np.array([5, 4]), np.array([4, 4])
    board = JobStatus(~none, none, zeros, zeros, *counts, step, counts[0])
    learned = init_baseline()._replace(step=0.01)
    for now, traced, kind in (
        (50.0, True, Kind.HEALTHY),
        (50.5, False, Kind.HEALTHY),
        (60.0, False, Kind.NONCOMM_HANG),
    ):
        rows = {0: {"code": None}, 1: {"code": None, "traced": traced}}
        context = Context(Observation(now, Ranks(states=rows)), Settings())
        paused_until, adjusted = discount_pause(paused_until, board, context)
        logged += [record.text for record in context.actions]
        adjusted = adjusted._replace(heartbeat=np.full(2, now))  # heartbeats continue
        assert detect_stall(adjusted, now, learned).kind == kind
    assert len(logged) == 1 and "attached to rank 1" in logged[0]


TRACE = """step 3
Traceback (most recent call last):
  File "/job/train.py", line 24, in main
    load(3)
  File "/job/data.py", line 9, in load
    raise ValueError("bad record 3")
ValueError: bad record 3
E1221 03:44:57.831999   13290 coordination_service.cc:1520] barrier has failed
"""


@pytest.mark.parametrize(
    ("output", "error", "place"),
    [
        (TRACE, "ValueError: bad record 3", "load (data.py:9)"),
        (TRACE + "a step\n" * 50 + "error: no data\n", "error: no data", ""),
        ("12%|#  |\r99%|## |\rno such file: x\n", "no such file: x", ""),
        (
            "Fatal Python error: Segmentation fault\n\nCurrent thread 0x1 (most recent"
            ' call first):\n  File "/job/data.py", line 4 in crash\n',
            "Segmentation fault",
            "crash (data.py:4)",
        ),
        ("", "", ""),
    ],
)
def test_parse_log_tail(output, error, place):
    tail = parse_log_tail(output)
    assert (tail.error, stack_report.format_location(tail.stack, "/job")) == (
        error,
        place,
    )


def test_long_message_of_a_jax_error_is_no_later_output():
    output = f"{TRACE}\n" + "more of the message\n" * 20
    footer = "For simplicity, JAX has removed its internal frames from the traceback"
    assert parse_log_tail(output + footer) == parse_log_tail(TRACE)
    assert not parse_log_tail(output).is_fatal


def test_lost_connection_is_not_a_primary_failure():
    lost = LogTail(
        "jax.errors.JaxRuntimeError: Gloo all-reduce failed: Connection closed"
    )
    assert find_primary_failures({0: lost, 1: lost, 2: parse_log_tail(TRACE)}) == (2,)
    assert find_primary_failures({0: lost, 1: lost}) == ()
    assert (
        find_primary_failures({0: parse_log_tail(TRACE), 1: parse_log_tail(TRACE)})
        == ()
    )


@pytest.mark.parametrize(
    ("function", "file", "is_paused"),
    [
        ("main", "/pdb-diffusion/train.py", False),
        ("interaction", "/job/pdb.py", False),
        ("interaction", f"{LIBRARY}/proteins/pdb.py", False),
        ("run", "/usr/lib/python3.11/bdb.py", False),  # python -m pdb -c continue
        ("run", "/ide/pydevd.py", False),
        ("dispatch_line", "/usr/lib64/python3.13/bdb.py", True),
        ("do_wait_suspend", "/ide/pydevd.py", True),
    ],
)
def test_only_a_debuggers_pause_counts(function, file, is_paused):
    diagnostics = make_diagnostics(Frame(function, file, 1), MAIN)
    assert stack_report.is_in_debugger(diagnostics) == is_paused


@pytest.mark.parametrize(
    "folder",
    ["/jaxlab/health", "/jax/experimental", "/multiprocessing", "/lib/python3-jobs"],
)
def test_name_of_the_users_folder_has_no_effect(folder):
    own = Frame("_bootstrap", f"{folder}/train.py", 2)
    inner = Frame("read", f"{folder}{LIBRARY}/store.py", 7)
    location = stack_report.format_location([inner, own])
    assert location == f"_bootstrap ({own.file}:2), in read (store.py:7)"
    assert not stack_report.is_waiting_in_jax(make_diagnostics(own))


def test_ranks_are_formatted_compactly():
    assert stack_report.format_ranks([3]) == "rank 3"
    assert stack_report.format_ranks([8, *range(7)]) == "ranks 0-6, 8"
    assert stack_report.format_ranks(range(64, 128, 2)) == "32 ranks from 64 to 126"
