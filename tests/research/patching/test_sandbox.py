"""Tests that generated code is sandboxed, or rejected where it cannot be."""

import os
import socket
import subprocess
import sys
import tempfile

import pytest

from jaxlab.errors import UserError
from jaxlab.research.manager.registry import configure_registry
from jaxlab.research.patching import launcher, sandbox
from jaxlab.research.patching.sandbox import Limits, run
from tests.research.support.toy import toy_parts
from tests.support.waiting import FOREVER_S, wait_until

UNAVAILABLE = sandbox.check()
needs_sandbox = pytest.mark.skipif(
    bool(UNAVAILABLE), reason=f"no sandbox here: {UNAVAILABLE}"
)


@pytest.mark.slow
@needs_sandbox
def test_program_runs_and_reports_output(tmp_path):
    result = run(
        "import json, math; open('a', 'w').write('b'); print(math.pi)", tmp_path
    )
    assert (result.code, result.output, result.timed_out) == (
        0,
        "3.141592653589793\n",
        False,
    )
    assert (tmp_path / "a").read_text() == "b"
    assert run("raise SystemExit(3)", tmp_path).code == 3
    assert "ZeroDivisionError" in run("1 / 0", tmp_path).output


@needs_sandbox
def test_escape_attempts_fail(tmp_path):
    inside, outside = tmp_path / "in", tmp_path / "out"
    inside.mkdir()
    outside.mkdir()
    (outside / "secret").write_text("secret")
    datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with socket.create_server(("127.0.0.1", 0)) as stream, datagrams:
        datagrams.bind(("127.0.0.1", 0))
        ports = stream.getsockname()[1], datagrams.getsockname()[1]
        for name, text in sandbox.escape_attempts(outside, ports).items():
            result = run(text, inside)
            assert (result.code, result.output) == (0, ""), name
    assert [p.name for p in outside.iterdir()] == ["secret"]


@needs_sandbox
def test_escape_attempts_succeed_without_the_sandbox(tmp_path):
    """Control: the same programs succeed without the sandbox."""
    (tmp_path / "secret").write_text("secret")
    for name in ("reads outside", "lists outside"):
        program = sandbox.escape_attempts(tmp_path)[name]
        unconfined = subprocess.run(
            [sys.executable, "-c", program], capture_output=True
        )
        assert unconfined.stdout == b"breached\n", name


@needs_sandbox
def test_environment_and_network_are_unreachable(tmp_path, monkeypatch):
    monkeypatch.setenv("A_KEY", "sk-0123456789")
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        result = run(
            "import os, socket\n"
            "print(sorted(os.environ))\n"
            f"socket.create_connection(('127.0.0.1', {port}), 3)",
            tmp_path,
        )
    assert (
        "A_KEY" not in result.output and result.code == 1 and "Error" in result.output
    )


@pytest.mark.slow
@needs_sandbox
@pytest.mark.parametrize(
    "code",
    [
        "while True: pass",
        f"import time; time.sleep({FOREVER_S})",
        "import os, time\ntry:\n"
        f"    os.fork() and os.fork() and time.sleep({FOREVER_S})\n"
        "except OSError:\n    os._exit(7)",
        "import signal, time\n[signal.signal(s, signal.SIG_IGN) for s in (1, 2, 15)]\n"
        f"time.sleep({FOREVER_S})",
    ],
)
def test_time_is_bounded(tmp_path, code):
    result = run(code, tmp_path, Limits(wall=2.0, cpu=FOREVER_S))
    assert result.code != 0

    def find_survivors():
        return [pid for pid in os.listdir("/proc") if str(tmp_path) in _command(pid)]

    wait_until(lambda: not find_survivors(), explain=find_survivors)


@needs_sandbox
def test_threads_are_allowed_and_processes_are_not(tmp_path):
    program = (
        "import threading, os, sys\n"
        "thread = threading.Thread(target=print, args=('thread',))\n"
        "thread.start(); thread.join()\n"
        "for call in (os.fork, lambda: os.posix_spawn('/bin/true', ['true'], {}),\n"
        "             lambda: os.unshare(os.CLONE_NEWUSER) if hasattr(os, 'unshare')\n"
        "             else os.fork()):\n"
        "    try:\n"
        "        call()\n"
        "        print('started')\n"
        "    except OSError as error:\n"
        "        print(error.errno)\n"
    )
    assert run(program, tmp_path).output.split() == ["thread", "1", "1", "1"]


@pytest.mark.slow
@needs_sandbox
def test_memory_and_files_are_bounded(tmp_path):
    small = Limits(memory=512 * 2**20, file=2**20, output=1000)
    assert "MemoryError" in run("x = bytearray(2**30)", tmp_path, small).output
    run("f = open('big', 'wb')\nwhile True: f.write(bytes(2**16))", tmp_path, small)
    assert (tmp_path / "big").stat().st_size <= 2**20
    assert len(run("print('x' * 10**6)", tmp_path, small).output) <= 1000


@needs_sandbox
def test_program_file_does_not_follow_symlinks(tmp_path):
    inside = tmp_path / "in"
    inside.mkdir()
    (tmp_path / "victim").write_text("whole")
    (inside / "program.py").symlink_to(tmp_path / "victim")
    assert run("print(1)", inside).output == "1\n"
    assert (tmp_path / "victim").read_text() == "whole"


def test_code_is_rejected_without_landlock(tmp_path, monkeypatch):
    monkeypatch.setattr(launcher, "landlock_version", lambda: 0)
    sandbox.check.cache_clear()
    try:
        with pytest.raises(UserError, match="the kernel has no Landlock"):
            run("print(1)", tmp_path)
        with pytest.raises(UserError, match="--allow-code.*the kernel has no Landlock"):
            configure_registry(toy_parts(), {"allow_code": True})
    finally:
        sandbox.check.cache_clear()


def test_no_agent_runs_code_unless_allowed():
    from jaxlab.research.manager.agents import AGENTS

    assert not any("run_code" in spec.tools for spec in AGENTS)


def _command(pid):
    try:
        with open(f"/proc/{pid}/cmdline") as file:
            return file.read()
    except OSError:
        return ""


@pytest.mark.slow
@needs_sandbox
@pytest.mark.parametrize(
    ("kind", "call"), [("SOCK_STREAM", "connect("), ("SOCK_DGRAM", "sendto(b'x', ")]
)
def test_named_unix_sockets_are_closed(tmp_path, monkeypatch, kind, call):
    (tmp_path / "in").mkdir()
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    with socket.socket(socket.AF_UNIX, getattr(socket, kind)) as server:
        server.bind("server")
        code = f"from socket import *; socket(AF_UNIX, {kind}).{call}'../server')"
        assert "PermissionError" in run(code, tmp_path / "in").output


@needs_sandbox
def test_a_run_that_may_use_sockets_cannot_reach_a_service(tmp_path):
    (inside := tmp_path / "in").mkdir()
    with (
        tempfile.TemporaryDirectory() as folder,
        socket.socket(socket.AF_UNIX) as service,
    ):
        service.bind(f"{folder}/service")
        service.listen()
        code = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"
        program = [sys.executable, "-c", code, service.getsockname()]
        confined = sandbox.confined_command(program, inside, Limits(processes=4096))
        subprocess.run(program, check=True)
        result = subprocess.run(confined, cwd=inside, capture_output=True, text=True)
    assert "ConnectionRefusedError" in result.stderr
