"""Tests for which saves a stop waits, and which writes count as an attempt's."""

import contextlib
import os
import socket
import sys

import pytest

from jaxlab.health import protocol
from jaxlab.health.supervisor.accounting import describe_attempt
from jaxlab.health.supervisor.diagnostics.transfers import read_uploads
from jaxlab.health.supervisor.node import agent
from jaxlab.health.supervisor.observation import Ranks
from jaxlab.health.types import Phase
from jaxlab.system import save_reports
from tests.health.support.jobs import environment
from tests.support.waiting import wait_until

DECLARED = {"phase": int(Phase.CHECKPOINT)}
PAST_LOOP = {"phase": int(Phase.DONE)}
LOST = {"told": 0.0}
KILLED = {"code": -9, "exited": True}


@pytest.mark.parametrize(
    ("ranks", "is_awaited"),
    [
        ([DECLARED, {}], True),
        ([PAST_LOOP, {"code": 0, "exited": True}], True),
        ([PAST_LOOP | {"finished": True}, {}], False),
        ([{}, {}], False),
        ([DECLARED | {"code": 0, "exited": True}, {}], False),
        ([DECLARED | LOST], False),
        ([DECLARED, LOST], False),
        ([DECLARED, KILLED], False),
    ],
)
def test_only_a_live_save_delays_a_stop(ranks, is_awaited):
    entry = {"pid": 7, "code": None, "stopped": False}
    state, _ = protocol.parse_worker_report(entry, 100.0)
    job = Ranks(states={rank: state | x for rank, x in enumerate(ranks)})
    assert job.is_saving(100.0) == is_awaited


@pytest.mark.parametrize("size", [0, 2**20])
def test_files_count_as_written_but_output_does_not(size, tmp_path):
    program = f"print('x' * 10**5); {size} and open('w', 'wb').write(bytes({size}))"
    body = {"command": [sys.executable, "-BSc", program], "generation": 0}
    body |= {"folder": str(tmp_path), "env": environment()}
    worker = agent.start_worker(body, {"rank": 0, "env": {}}, tmp_path, tmp_path)
    wait_until(lambda: worker.exit_code() is not None)
    worker.kill()
    written = worker.count_written()  # a page counts again if it was flushed meanwhile
    assert written >= size and bool(written) == bool(size)


def test_report_shows_whether_a_save_is_moving_and_has_been_committed(
    tmp_path, monkeypatch
):
    status_file = tmp_path / "status"
    monkeypatch.setenv(save_reports.STATUS_FILE_ENV, str(status_file))
    monkeypatch.setattr(save_reports, "_counts", type(save_reports._counts)())

    def read_after(seconds):
        path = tmp_path / f"status{save_reports.SUFFIX}"
        os.utime(path, (0, path.stat().st_mtime - seconds))
        return save_reports.read_saves(status_file)

    assert save_reports.read_saves(status_file) is None
    save_reports.report(started=1)
    assert read_after(500)["is_moving"] and not read_after(200)["is_moving"]
    with save_reports.wait_for_peers():
        assert not read_after(10)["is_moving"]
    for changes, has_saved in ({}, False), ({"committed": 1, "ended": 1}, True):
        save_reports.report(**changes)
        ranks = Ranks(1, states={0: {"saves": read_after(0)}})
        assert describe_attempt(ranks, False, 5.0, (0,), True).has_saved == has_saved


@pytest.mark.parametrize("ports", [range(19200, 19300), [0]], ids=["fixed", "assigned"])
def test_only_bytes_for_a_fixed_port_are_an_upload(ports):
    for port in ports:
        with contextlib.suppress(OSError):
            server = socket.create_server(("127.0.0.1", port))
            break
    with server, socket.create_connection(server.getsockname()) as client:
        client.sendall(bytes(1000))
        with server.accept()[0] as connection:
            connection.recv(1000, socket.MSG_WAITALL)
            connection.sendall(b"?")  # which acknowledges them
            client.recv(1)
            sent = read_uploads([os.getpid()]).get(os.fstat(client.fileno()).st_ino, 0)
    assert sent == pytest.approx(1000 * bool(port), abs=1)  # the SYN counts as one
