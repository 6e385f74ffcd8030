"""Leases, in a bucket and on a file system without flock."""

import contextlib
import errno
import fcntl
import json
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from jaxlab import storage
from jaxlab.errors import UserError
from jaxlab.storage import locks
from jaxlab.system import files
from jaxlab.training.metrics import open_writer

needs_server = pytest.mark.requires("weed", "obstore")


@pytest.fixture
def no_flock(tmp_path, monkeypatch):
    def flock(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", flock)
    return tmp_path


@pytest.fixture(
    params=["no_flock", pytest.param("bucket", marks=[pytest.mark.slow, needs_server])]
)
def folder(request, monkeypatch):
    monkeypatch.setattr(locks, "LEASE_SECONDS", 5.0)
    return storage.as_path(request.getfixturevalue(request.param))


def hold_elsewhere(folder, **record):
    record = {"token": "other", "host": "far", "pid": 7, **record}
    storage.write_text(folder / "lock", json.dumps(record))


def test_a_live_holder_keeps_the_lock_until_it_releases_it(folder):
    with storage.locked_folder(folder):
        with pytest.raises(UserError, match=r"another process \(pid \d+ on .*trains"):
            storage.locked_folder(folder).__enter__()
        storage.write_text(folder / "file", "still mine")
    assert json.loads((folder / "lock").read_text())["seconds"] == 0
    with storage.locked_folder(folder):
        pass


@pytest.mark.slow
def test_a_dead_holders_lock_is_taken_over(folder):
    hold_elsewhere(folder, seconds=0.2)
    with storage.locked_folder(folder):
        mine = json.loads((folder / "lock").read_text())
    assert mine["token"] != "other"
    if mine["pid_space"]:  # on the same host there is no wait
        with subprocess.Popen([sys.executable, "-Sc", ""]) as exited:
            pass
        hold_elsewhere(folder, seconds=1e6, pid=exited.pid, pid_space=mine["pid_space"])
        with storage.locked_folder(folder):
            pass
    storage.write_text(folder / "lock", "pid 12")  # copied from a folder with flock
    with storage.locked_folder(folder):
        pass


def test_a_holder_that_lost_the_lock_stops_writing(folder, monkeypatch):
    monkeypatch.setattr(locks, "LEASE_SECONDS", 100.0)
    with storage.locked_folder(folder):
        writer = open_writer(folder, None)
        hold_elsewhere(folder, seconds=100)
        locks._leases[folder]._renewed -= 100  # as after a suspension
        with pytest.raises(storage.LockLostError, match="lost the lock"):
            storage.write_text(folder / "file", "late")
        with pytest.raises(storage.LockLostError):
            storage.remove_tree(folder / "checkpoints")
        if storage.is_url(folder):
            with pytest.raises(storage.LockLostError):
                writer.scalars(1, {"a": 1.0})
        with contextlib.suppress(storage.LockLostError):
            writer.close()
    assert not (folder / "file").exists()
    assert json.loads((folder / "lock").read_text())["token"] == "other"


@pytest.mark.slow
def test_waiting_lock_admits_one_at_a_time(folder):
    barrier = threading.Barrier(4)
    storage.write_text(folder / "count", "0")

    def increment(_):
        barrier.wait()
        with storage.locked_file(folder / "count.lock"):
            count = int((folder / "count").read_text())
            time.sleep(0.02)
            storage.write_text(folder / "count", str(count + 1))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(4)))
    assert (folder / "count").read_text() == "4"


def test_the_plain_lock_gives_the_true_reason(no_flock):
    with pytest.raises(UserError, match=r"does not support flock \(Function not"):
        files.locked_folder(no_flock).__enter__()
