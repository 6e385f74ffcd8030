"""Tests that Ray's processes start and stop as local ones; see also multi/rl."""

import signal
import sys
from pathlib import Path
from types import SimpleNamespace

from jaxlab.rl.runtime.ray_backend import ProcessActor
from jaxlab.system import ray_cluster
from jaxlab.training.signals import catch_stop_signals


def test_joining_a_cluster_keeps_the_signal_handler():
    ray = SimpleNamespace(
        init=lambda *_, **__: signal.signal(signal.SIGTERM, signal.SIG_IGN)
    )
    with catch_stop_signals() as signals:
        ray_cluster.join(ray, "local", 1)
        signal.raise_signal(signal.SIGTERM)
    assert signals == ["SIGTERM"]


def test_actor_adopts_the_working_folder_or_warns(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path.parent)
    monkeypatch.setattr(sys, "path", list(sys.path))
    ProcessActor(str(tmp_path), ["beside the config"])
    assert Path.cwd() == tmp_path and "beside the config" in sys.path
    ProcessActor(str(tmp_path / "elsewhere"))
    assert "cannot enter the working folder" in caplog.text
