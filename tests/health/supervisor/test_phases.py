"""Tests the measurements from which the supervisor judges a long phase."""

import json
import os
import socket

import jax
import pytest

from jaxlab.commands import supervise
from jaxlab.errors import ConfigError
from jaxlab.health import monitor
from jaxlab.health.measurement import pause_file
from jaxlab.health.protocol import STATUS_FILE_ENV, build_job_status
from jaxlab.health.supervisor import history
from jaxlab.health.supervisor.diagnostics import stack_report, transfers
from jaxlab.health.supervisor.diagnostics.activity import find_awaited
from jaxlab.health.supervisor.diagnostics.stacks import Frame, Process, Thread


def test_pauses_record_their_name_launches_and_lengths(tmp_path, monkeypatch):
    path = tmp_path / "status"
    monkeypatch.setenv(STATUS_FILE_ENV, str(path))
    evaluate = jax.jit(lambda x: x + 1)
    evaluate(0.0)
    with monitor() as health:
        for step in range(7):
            with health.pause(f"plot {step}"):
                assert pause_file.read_pauses(path)["name"] == "plot N"
                evaluate(0.0)
        with health.pause("checkpoint"), health.pause("checkpoint"):
            pass
    pauses = pause_file.read_pauses(path)
    assert (pauses["name"], pauses["launches"]) == ("", 7)
    counts = {name: len(x) for name, x in pauses["lengths"].items()}
    assert counts == {"plot N": pause_file.NUM_LENGTHS, "checkpoint": 1}


def test_transfers_include_sockets_and_files(tmp_path):
    def count():
        return transfers.read_transfers([os.getpid()], transfers.read_connections())

    chunk = bytes(10_000)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as peer,
    ):
        before = count()
        for _ in range(100):
            client.sendall(chunk)
            peer.recv(len(chunk), socket.MSG_WAITALL)
        assert transfers.read_connections()[os.fstat(peer.fileno()).st_ino] == 10**6
        sent = count()
        (tmp_path / "file").write_bytes(100 * chunk)
        assert sent.total - before.total >= 10**6
        assert count().total - sent.total >= 10**6


def test_rank_whose_background_save_hangs_is_named_with_that_thread():
    def make_report(writer):
        main = Thread("main", (Frame("join", "/lib/python3.11/threading.py", 9),))
        threads = main, Thread("", (writer,))
        return stack_report.RankDiagnostics((Process(1, "", "S", "futex", threads),))

    barrier = Frame("sync", "/site-packages/orbax/checkpoint/multihost.py", 3)
    reports = {0: make_report(barrier), 1: make_report(Frame("write", "save.py", 7))}
    status = build_job_status({}, 2, 0.0, 0.0)
    assert find_awaited(reports, status).ranks == (1,)
    assert "write (save.py:7)" in stack_report.format_report(
        "", reports, status, 0.0, "ab"
    )


def test_history_belongs_to_one_command(tmp_path):
    lengths = {"evaluation": 2.0}
    stored = history.to_json(lengths, ["train", "secret"])
    (tmp_path / history.HISTORY_FILE).write_text(json.dumps(stored))
    assert "secret" not in json.dumps(stored)
    assert history.load_longest(tmp_path, ["train", "secret"]) == lengths
    assert history.load_lengths(tmp_path, ["train", "other"]) == {}


@pytest.mark.parametrize("lengths", ["{", "[]", "null", '{"a": 1}', '{"a": ["b"]}'])
def test_corrupt_history_makes_all_phases_new(tmp_path, lengths):
    text = json.dumps(history.to_json({}, ["train"])).replace("{}", lengths)
    (tmp_path / history.HISTORY_FILE).write_text(text)
    assert history.load_lengths(tmp_path, ["train"]) == {}


@pytest.mark.parametrize(
    "flag", ["--detect.evaluation-limit", "--detect.stall_first=5", "--recovery.pause"]
)
def test_flags_of_the_former_timeouts_name_their_replacement(flag):
    with pytest.raises(ConfigError, match="pass --timeout"):
        supervise.main([flag, "1800", "--", "true"])
