"""Tests agents on a real local Ray cluster."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

from jaxlab.errors import UserError
from jaxlab.health.steer import SteerConfig
from jaxlab.health.supervisor.context import Settings
from jaxlab.health.supervisor.membership import Roster
from jaxlab.health.supervisor.node import launch_ray
from jaxlab.health.supervisor.reporting.event_log import EventLog
from jaxlab.health.supervisor.supervisor import Supervisor
from jaxlab.system import channel
from tests.support import ROOT

WORKER = Path(__file__).parent / "worker.py"

pytestmark = [
    pytest.mark.requires("ray"),
    # If an earlier test has initialized JAX in this process, it warns of Ray's forks.
    pytest.mark.filterwarnings("ignore:os.fork:RuntimeWarning"),
]


@pytest.mark.slow
def test_job_runs_on_ray_and_survives_a_killed_agent(tmp_path, monkeypatch):
    """The job completes although an agent is killed along with its workers."""
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    keys = channel.generate_keys(free_address())
    hosts, events, killed = {"ray0": 1, "ray1": 1}, [], threading.Event()

    with contextlib.ExitStack() as stack:
        event_log = EventLog(
            tmp_path / "health", None, lambda line: None, on_event=events.append
        )
        stack.callback(event_log.close)
        master = stack.enter_context(channel.listen(keys))
        agents = launch_ray.ray_agent_launcher(
            keys._replace(master_secret=""),
            hosts,
            tmp_path / "health",
            address="local",
        )
        start_agent = stack.enter_context(agents)
        roster = Roster(master, event_log, start_agent=start_agent)

        def kill_one():
            """Kills the agent of rank 0 once that rank has done a few steps."""
            row = roster.ranks.states.get(0, {})
            if row.get("step", 0) < 5:
                timer = threading.Timer(0.2, kill_one)
                timer.daemon = True
                timer.start()
                return
            killed.set()
            os.kill(psutil.Process(row["pid"]).ppid(), signal.SIGKILL)

        command = [sys.executable, str(WORKER), str(tmp_path), "250"]
        supervisor = Supervisor(
            command,
            roster,
            event_log,
            Settings(SteerConfig(sizes=(2,)), folder=tmp_path),
        )
        kill_one()
        assert supervisor.run(hosts, gather=300.0) == 0
    kinds = [event["event"] for event in events]
    # The other rank may exit first, because its connection breaks.
    assert kinds.count("start") >= 2 and kinds[-1] == "done"
    assert "lost" in kinds and killed.is_set()
    assert (tmp_path / "steps").read_text().splitlines()[-1] == "2 250"


def free_address():
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return f"tcp://127.0.0.1:{free.getsockname()[1]}"


@pytest.mark.slow
def test_unreachable_cluster_is_reported(tmp_path):
    with socket.socket() as closed:  # bound but not listening: refuses connections
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(UserError, match=f"no Ray cluster at {address}"):
            connect(tmp_path, address)


@pytest.mark.slow
def test_missing_local_cluster_is_reported(tmp_path):
    """Ray searches all processes for a cluster, so hide them with a pid namespace."""
    unshare = [
        "unshare",
        "--user",
        "--map-root-user",
        "--pid",
        "--fork",
        "--mount-proc",
    ]
    if shutil.which("unshare") is None or subprocess.run([*unshare, "true"]).returncode:
        pytest.skip("no namespaces of processes here (unshare, of util-linux)")
    program = f"from {__name__} import connect; connect({str(tmp_path)!r}, 'auto')"
    done = subprocess.run(
        [*unshare, sys.executable, "-c", program],
        env=os.environ | {"PYTHONPATH": str(ROOT), "RAY_TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert "UserError: there is no Ray cluster at auto" in done.stderr


def connect(folder, address):
    keys = channel.generate_keys(free_address())
    with launch_ray.ray_agent_launcher(keys, {"a": 1}, Path(folder), address=address):
        pass
