"""Tests which work counts as a save, and when the supervisor waits for one."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from jaxlab.health import protocol
from jaxlab.health.supervisor.diagnostics import transfers
from jaxlab.health.supervisor.diagnostics.worker_log import WorkerLog
from jaxlab.health.supervisor.node import agent, saves
from jaxlab.health.supervisor.observation import Ranks
from jaxlab.health.types import Phase
from tests.support.waiting import wait_until

SAVES = "file = open('weights', 'wb'); file.write(bytes(2**20))"
TRAINS = """
import os, socket
server = socket.create_server(("127.0.0.1", 0))
rank = socket.create_connection(server.getsockname())
peer, _ = server.accept()
log = open("metrics", "a")
for step in range(100):
    peer.recv(os.write(rank.fileno(), bytes(2**14)), socket.MSG_WAITALL)
    os.write(2, bytes(2**14))
    print("step", step, "loss 1.0", file=log, flush=True)
    open("/proc/self/maps").read()
"""
DECLARED = {"phase": int(Phase.CHECKPOINT)}
LOST = {"told": 0.0}
KILLED = {"code": -9, "exited": True}


def track(program, folder):
    """Returns a tracker that has sampled a program's work at time 0."""
    command = [sys.executable, "-BSuc", f"{program}\nprint(); input()"]
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    tracker = saves.SaveTracker()
    with subprocess.Popen(
        command, cwd=folder, stderr=subprocess.DEVNULL, **pipes
    ) as process:
        assert process.stdout and process.stdout.readline()
        downloads = transfers.read_downloads()
        tracker.sample([process.pid], transfers.read_uploads(), 0.0, downloads)
    return tracker


@pytest.mark.parametrize(("ending", "is_save"), [("file.close()", True), ("", False)])
def test_file_that_stays_open_is_a_log_and_no_progress(ending, is_save, tmp_path):
    program = f"{SAVES}\nprint(); input()\n{ending}\nprint(); input()"
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
    tracker = saves.SaveTracker()
    command = [sys.executable, "-BSuc", program]
    with subprocess.Popen(command, cwd=tmp_path, **pipes) as process:
        for now in 0.0, saves.SAMPLE_PERIOD_S:
            assert process.stdout.readline() and not tracker.has_saved
            tracker.sample([process.pid], {}, now)
            process.stdin.write(b"\n")
    tracker.sample([process.pid], {}, 1.0)  # the exit has closed the file too
    assert tracker.has_saved == is_save


def test_save_ends_after_a_lull(tmp_path):
    tracker = track(SAVES, tmp_path)
    assert tracker.is_saving(0.0, is_expected=False)
    assert not tracker.is_saving(saves.LULL_S, is_expected=False)
    assert tracker.is_saving(saves.LULL_S, is_expected=True)
    assert not tracker.is_saving(saves.EXPECTED_LULL_S, is_expected=True)


@pytest.mark.parametrize(("is_finished", "is_saving"), [(False, True), (True, False)])
def test_failed_rank_that_only_waits_for_its_peers_is_not_saving(
    is_finished, is_saving, tmp_path
):
    entry = {"code": 1, "exited": False, "stopped": False, "finished": is_finished}
    with subprocess.Popen(["true"]) as process:
        log = WorkerLog(tmp_path / "log", is_displayed=False)
        log.close()
    worker = agent.Worker(0, 0, process, tmp_path / "status", log, entry=entry)
    worker.save_tracker = track(SAVES, tmp_path)
    assert worker.is_saving(saves.LULL_S) == is_saving


def test_collectives_logs_and_reads_are_no_save(tmp_path):
    assert not track(TRAINS, tmp_path).is_saving(0.0, is_expected=True)


@pytest.mark.parametrize(("echoes", "is_save"), [(False, False), (True, True)])
def test_download_is_no_save_but_collectives_hide_none(echoes, is_save, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        program = f"""
import socket
link = socket.create_connection({server.getsockname()})
data = link.recv(2**20, socket.MSG_WAITALL)
if {echoes}:
    link.sendall(data)
    link.recv(1)
file = open('weights', 'wb'); file.write(data); file.close()
"""

        def serve():
            link = server.accept()[0]
            link.sendall(bytes(2**20))
            if echoes:
                link.recv(2**20, socket.MSG_WAITALL)
                link.sendall(b"!")
            return link

        with ThreadPoolExecutor() as pool:
            link = pool.submit(serve)
            tracker = track(program, tmp_path)
        link.result().close()
    assert tracker.has_written and tracker.has_saved == is_save
    assert tracker.is_saving(0.0, is_expected=True) == is_save


def test_bytes_to_a_fixed_port_are_an_upload(tmp_path, monkeypatch):
    ports = tmp_path / "ports"
    monkeypatch.setattr(transfers, "_EPHEMERAL_PORTS", ports)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        with socket.create_connection(address) as client:
            inode = os.fstat(client.fileno()).st_ino
            client.sendall(bytes(1000))
            ports.write_text(f"{address[1] + 1} 65535")
            wait_until(lambda: transfers.read_uploads()[inode] >= 1000)
            ports.write_text(f"{address[1]} 65535")
            assert inode not in transfers.read_uploads()


@pytest.mark.parametrize(
    ("ranks", "delays_stop", "delays_restart"),
    [
        ([{"saving": True}, KILLED], True, True),
        ([{"saving": True, "code": 1}], True, True),
        ([{"saving": True} | LOST], False, False),
        ([DECLARED, {}], True, False),
        ([DECLARED | {"code": 0, "exited": True}, {}], False, False),
        ([DECLARED, LOST], False, False),
        ([DECLARED, KILLED], False, False),
    ],
)
def test_only_a_live_save_is_awaited(ranks, delays_stop, delays_restart):
    entry = {"pid": 7, "code": None, "stopped": False}
    state, _ = protocol.parse_worker_report(entry, 100.0)
    job = Ranks(states={rank: state | x for rank, x in enumerate(ranks)})
    assert job.is_saving(100.0, is_stopping=True) == delays_stop
    assert job.is_saving(100.0, is_stopping=False) == delays_restart
