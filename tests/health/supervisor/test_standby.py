"""Tests that a standby acts like a cold start, and never runs beside its rank."""

import contextlib
import shutil
import signal
import subprocess
import sys

import pytest

from jaxlab.commands.train import LATER_IMPORTS
from jaxlab.health import protocol, wait_in_standby
from jaxlab.health.supervisor.node import agent, standby
from jaxlab.health.supervisor.node.in_worker import jaxlab_standby
from jaxlab.system.process import DEAD_STATES, read_state
from tests.health.support.jobs import environment
from tests.support.runs import read_rows
from tests.support.waiting import wait_until

CALL = "waited = wait_in_standby()"
PROGRAM = """
import json, os, subprocess, sys, time
from jaxlab.health import wait_in_standby
import helper
waited = False
print("importing")
{}
with open("trained", "a") as file:
    row = dict(os.environ, pid=os.getpid(), waited=waited, value=helper.VALUE)
    print(json.dumps(row), file=file)
time.sleep(3600)
"""


class Host:
    """An agent's workers, with one rank that runs `PROGRAM`."""

    def __init__(self, folder, pool):
        self.folder, self.pool = folder, pool
        self.generation = -1
        self.command = [sys.executable, "program.py"]
        (folder / "helper.py").write_text("VALUE = 1")

    def write(self, text=CALL):
        (self.folder / "program.py").write_text(PROGRAM.format(text))

    def wait(self, condition):
        def poll():
            self.pool.poll()
            return condition()

        wait_until(poll, explain=self.log, interval=0.01)

    def start(self, standby=True, **env):
        """Starts a generation; returns its rank's row once that trains."""
        self.generation += 1
        env |= dict(JAX_COORDINATOR_ADDRESS=f"127.0.0.1:{self.generation}")
        body = dict(generation=self.generation, command=self.command, standby=standby)
        body |= dict(folder=str(self.folder), coordinator=None)
        body |= dict(env=environment(JAX_NUM_PROCESSES="2", **env))
        self.pool.kill()
        self.pool.start(body | dict(workers=[dict(rank=0, env={})]))
        self.wait(lambda: len(self.rows()) > self.generation)
        assert self.pool.workers[0].entry["code"] is None
        return self.rows()[-1]

    def rows(self):
        path = self.folder / "trained"
        return read_rows(path) if path.exists() else []

    def log(self):
        return self.pool.workers[0].log.tail.decode()

    @property
    def standby(self):
        return self.pool._standbys._records[0].standby

    def wait_for_standby(self):
        """Returns the standby once it waits or has exited."""
        self.wait(lambda: self.standby)
        self.wait(lambda: self.standby.is_waiting() or self.standby.find_failure())
        assert len(self.rows()) == self.generation + 1  # it has not trained
        return self.standby

    def check_cold_start(self, reason, **env):
        row = self.start(**env)
        assert not row["waited"]
        assert "starts cold" in self.log()
        assert reason in self.log()
        return row


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(standby, "UNMONITORED_START_S", -1.0)
    (tmp_path / "status").mkdir()
    pool = agent._WorkerPool(tmp_path / "status", tmp_path, b"", 1)
    with contextlib.closing(pool):
        host = Host(tmp_path, pool)
        host.write()
        yield host


def is_dead(pid):
    return read_state(pid)[0] in DEAD_STATES


def test_call_does_nothing_without_the_flag(host):
    assert not wait_in_standby(preload=["no_such_module"])
    host.write(f"{CALL}; assert 'jax' not in sys.modules")
    for _ in range(2):
        assert not host.start(standby=False)["waited"]
        assert "standby" not in host.log()


def test_standby_has_the_variables_of_a_cold_start(host):
    scan = "os.environ['JAX_ENABLE_X64'] = '1'; copy = dict(os.environ)"
    host.write(f"{scan}\n{CALL}")
    cold = host.start(**{protocol.MTBF_ENV: "9"})
    own = "pid", "waited", protocol.STATUS_FILE_ENV, "JAXLAB_HEALTH_FIRST"
    del cold[protocol.MTBF_ENV]
    for generation in 1, 2, 3:
        pid = host.wait_for_standby().process.pid
        late = {protocol.RESTART_ENV: f"fault {generation}"}
        warm = host.start(**late)
        assert (warm["pid"], warm["waited"]) == (pid, True)
        late["JAX_COORDINATOR_ADDRESS"] = f"127.0.0.1:{generation}"
        assert warm == cold | late | {name: warm[name] for name in own}
        host.wait(lambda: "importing" in host.log())
    assert len(host.rows()) == 4


def test_standby_that_is_still_importing_is_used(host):
    host.write(f"while os.path.exists('slow'): time.sleep(0.01)\n{CALL}")
    host.start()
    host.wait_for_standby()
    (host.folder / "slow").touch()
    host.start()
    host.wait(lambda: host.standby)
    pid = host.standby.process.pid
    release = host.standby.release
    host.standby.release = lambda x: (release(x), (host.folder / "slow").unlink())
    assert host.start()["pid"] == pid


@pytest.mark.parametrize("name", ["JAX_PROCESS_ID", "CUDA_VISIBLE_DEVICES"])
def test_changed_variable_starts_cold(host, name):
    host.start(**{name: "0"})
    pid = host.wait_for_standby().process.pid
    assert host.check_cold_start(name, **{name: "1"})[name] == "1"
    assert is_dead(pid)


def test_changed_command_starts_cold(host):
    host.start()
    host.wait_for_standby()
    host.command = [*host.command, "--smaller"]
    host.check_cold_start("the command has changed")


def test_early_read_of_the_coordinator_starts_cold(host):
    host.write(f"address = os.getenv('JAX_COORDINATOR_ADDRESS')\n{CALL}")
    host.start()
    host.wait_for_standby()
    host.check_cold_start("reads JAX_COORDINATOR_ADDRESS")


def test_edit_starts_cold_once(host):
    host.start()
    host.wait_for_standby()
    (host.folder / "helper.py").write_text("VALUE = 22")
    assert host.check_cold_start("helper.py has changed")["value"] == 22
    host.wait_for_standby()
    assert host.start()["waited"]


@pytest.mark.parametrize("exists", [True, False])
def test_edit_of_a_file_that_was_read_starts_cold_once(host, exists):
    if exists:
        (host.folder / "settings").write_text("1")
    read = "helper.VALUE = int(Path('settings').read_text())"
    read = f"with contextlib.suppress(OSError): {read}"
    log = "Path('log').write_text('imported'); Path('log').read_text()"
    host.write(f"import contextlib; from pathlib import Path\n{read}\n{log}\n{CALL}")
    host.start()
    host.wait_for_standby()
    (host.folder / "settings").write_text("22")
    assert host.check_cold_start("settings has changed")["value"] == 22
    host.wait_for_standby()
    (host.folder / "log").write_text("trained")
    assert host.start()["waited"]


def test_status_files_outlive_their_cleaning(host):
    host.write(f"{CALL}; import signal; signal.signal(signal.SIGTERM, print)")
    host.start()
    host.wait_for_standby()
    for _ in range(2):
        host.pool.poll()
        shutil.rmtree(host.folder / "status")
        host.pool.poll()
        assert host.pool.workers[0].entry["listens"]
    assert host.start()["waited"]


@pytest.mark.parametrize("own", [None, "/own"])
def test_compilation_cache_of_the_user_comes_first(host, monkeypatch, own):
    monkeypatch.delenv("JAX_COMPILATION_CACHE_DIR", raising=False)
    if own:
        monkeypatch.setenv("JAX_COMPILATION_CACHE_DIR", own)
    row = host.start(standby=False, **{protocol.CACHE_ENV: "/job"})
    assert row["JAX_COMPILATION_CACHE_DIR"] == (own or "/job")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_dead_or_stopped_standby_starts_cold(host, number):
    host.start()
    host.wait_for_standby().process.send_signal(number)
    host.wait(host.standby.find_failure)
    host.check_cold_start("the standby has")


def test_failed_standbys_error_is_in_the_log(host):
    host.write(f"assert not os.path.exists('trained'), 'port in use'\n{CALL}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(standby, "UNMONITORED_START_S", float("inf"))
        host.start()
    host.wait_for_standby()
    host.write()
    host.check_cold_start("AssertionError: port in use")


def test_edit_that_removes_the_call_is_not_run_twice(host, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(standby, "UNMONITORED_START_S", float("inf"))
        host.start()
        host.write("")
        assert host.standby is None  # the rank is still starting
    assert host.wait_for_standby().find_failure()
    host.check_cold_start("program.py has changed")


@pytest.mark.slow
def test_standby_that_skips_the_call_stops_at_the_backend(host):
    host.write(f"if not os.path.exists('trained'): {CALL}\nimport jax; jax.devices()")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(standby, "UNMONITORED_START_S", float("inf"))
        host.start()
    assert "uses a JAX backend" in host.wait_for_standby().find_failure()


CHILD = "from jaxlab.health import wait_in_standby; wait_in_standby()"


@pytest.mark.parametrize(
    ("text", "wrapper", "reason"),
    [
        ("", "", "has not called"),
        (f"subprocess.run([sys.executable, '-c', {CHILD!r}])", "", "has not called"),
        ("os.fork() or os._exit(wait_in_standby()); os.wait()", "", "has not called"),
        (CALL, '"$@"; true', "has not called"),
        (CALL, 'exec "$@"', "through another program"),
        (f"import jax; jax.devices(); {CALL}", "", "uses a JAX backend"),
    ],
    ids=["no call", "child", "fork", "wrapper", "exec", "backend"],
)
def test_no_standby_without_proof(host, monkeypatch, text, wrapper, reason):
    host.write(text)
    if wrapper:
        host.command = ["sh", "-c", wrapper, "sh", *host.command]
    host.start()
    monkeypatch.setattr(standby, "MISSING_CALL_S", 0.0)
    host.pool.poll()
    host.pool.poll()
    assert host.standby is None
    assert host.log().count("warning: --standby has no effect") == 1
    assert reason in host.log()


@pytest.mark.parametrize(
    ("command", "argv", "expected"),
    [
        ("python3 -u a.py", "/bin/python -u a.py", True),
        ("train --fast", "/bin/python /bin/train --fast", True),
        ("./run.sh", "python a.py", False),
        ("./run.sh a.py", "python a.py", False),
        ("uv run python a.py", "python a.py", False),
    ],
)
def test_is_command(command, argv, expected):
    assert jaxlab_standby.is_command(command.split(), argv.split()) == expected


def test_children_live_as_long_as_their_standby(host):
    child = "subprocess.Popen(['sleep', '3600'], start_new_session=True)"
    host.write(f"os.environ['CHILD'] = str({child}.pid)\n{CALL}")
    host.start()
    host.wait_for_standby()
    row = host.start()
    assert row["waited"]
    assert not is_dead(int(row["CHILD"]))
    host.wait_for_standby()
    pids = host.pool._standbys.list_pids()
    host.pool.terminate("SIGTERM")
    host.wait(lambda: host.pool.workers[0].entry["exited"])
    host.pool.kill()
    assert is_dead(int(row["CHILD"]))
    assert [is_dead(pid) for pid in pids] == [False, False]
    host.pool.dismiss(True, lambda: None)
    assert all(map(is_dead, pids))


@pytest.mark.slow
def test_trainers_later_imports_exist_and_start_no_backend():
    imports = "; ".join(f"import {name}" for name in LATER_IMPORTS)
    check = "import jax._src.xla_bridge as b; assert not b.backends_are_initialized()"
    subprocess.run([sys.executable, "-c", f"{imports}; {check}"], check=True)
