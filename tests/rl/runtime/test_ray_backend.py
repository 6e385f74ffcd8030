"""Tests that Ray's processes start and stop as local ones; see also multi/rl."""

import ipaddress
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from jaxlab.rl.runtime.ray_backend import ProcessActor
from jaxlab.system import ray_cluster
from jaxlab.training.signals import catch_stop_signals
from tests.support import ROOT


def test_joining_a_cluster_keeps_the_signal_handler():
    ray = SimpleNamespace(
        init=lambda *_, **__: signal.signal(signal.SIGTERM, signal.SIG_IGN)
    )
    with catch_stop_signals() as signals:
        ray_cluster.join(ray, "local", 1)
        signal.raise_signal(signal.SIGTERM)
    assert signals == ["SIGTERM"]


def check_new_cluster():
    """Starts a cluster and a task, and checks the sockets of all their processes."""
    import psutil
    import ray

    assert ray_cluster.join(ray, None, 1)
    try:
        assert ray.get(ray.remote(lambda: 7).remote()) == 7
        own = psutil.Process()
        exposed = {}
        for process in own, *own.children(recursive=True):
            for connection in process.net_connections("tcp"):
                address = ipaddress.ip_address(connection.laddr.ip)
                if connection.status == psutil.CONN_LISTEN and not address.is_loopback:
                    exposed[connection.laddr] = process.cmdline()[:3]
        assert not exposed, exposed
        assert "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER" not in os.environ
    finally:
        ray.shutdown()


@pytest.mark.slow
@pytest.mark.requires("ray", "psutil")
def test_new_cluster_listens_only_on_loopback():
    """Uses a subprocess, because Ray emits thread and socket warnings."""
    program = f"from {__name__} import check_new_cluster; check_new_cluster()"
    # Ray finds no other cluster in this folder, whose path is short enough for sockets.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        environment = os.environ | {"RAY_TMPDIR": folder}
        environment.pop("RAY_ADDRESS", None)
        command = [sys.executable, "-c", program]
        subprocess.run(command, cwd=ROOT, env=environment, check=True)


def test_actor_adopts_the_working_folder_or_warns(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path.parent)
    monkeypatch.setattr(sys, "path", list(sys.path))
    ProcessActor(str(tmp_path), ["beside the config"])
    assert Path.cwd() == tmp_path and "beside the config" in sys.path
    ProcessActor(str(tmp_path / "elsewhere"))
    assert "cannot enter the working folder" in caplog.text
