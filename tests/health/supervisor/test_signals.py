"""Tests which signal a stop sends to a program, and that its wrappers outlive it."""

import contextlib
import sys
from signal import SIGHUP, SIGINT, SIGTERM, SIGUSR1

import pytest

from jaxlab.health.supervisor.node import agent
from tests.health.support.jobs import environment
from tests.support.waiting import wait_until

PROGRAM = """
import asyncio, pathlib, signal, sys, time
signal.signal(signal.SIGINT, signal.default_int_handler)  # the tests may ignore it
received = []
for name in sys.argv[1:]:
    if name.startswith("SIG"):
        signal.signal(signal.Signals[name], lambda number, _: received.append(number))

async def train():
    pathlib.Path("running").touch()
    while not received:
        time.sleep(0.01)

try:
    asyncio.run(train()) if "asyncio" in sys.argv else train().send(None)
except StopIteration:
    pass
except KeyboardInterrupt:
    received.append(signal.SIGINT)
time.sleep(0.1)
print("saving", flush=True)  # fails if a `tee` has died
pathlib.Path("checkpoint").write_text(" ".join(map(str, map(int, received))))
"""
SCRIPTS = {
    "tee": "set -eo pipefail; {train} 2>&1 | tee log",
    "filter": "{train} | {python} -c 'import sys; print(sys.stdin.read())'",
    "exit trap": "trap 'echo done' EXIT; {train}",
    "forwarding trap": "trap 'kill $!' TERM; {train} & wait; wait",
    "earlier python": "{python} -c pass; {train}",
    "copy": "{train}; mv checkpoint local; sleep 0.5; cp local checkpoint",
}


@contextlib.contextmanager
def start(script, folder):
    """Yields a worker whose program is running."""
    (folder / "train.py").write_text(PROGRAM)
    body = {"command": ["bash", "-c", script], "folder": str(folder), "generation": 0}
    body["env"] = environment(JAX_NUM_PROCESSES="1")
    worker = agent.start_worker(body, {"rank": 0, "env": {}}, folder, folder)
    try:
        wait_until((folder / "running").exists, running=[worker.process])
        yield worker
    finally:
        worker.kill()


def stop(script, received, folder):
    """Returns the signals that the program has saved with, once its script is gone."""
    with start(script, folder) as worker:

        def has_ended():
            worker.terminate(received)
            return worker.exit_code() is not None

        wait_until(has_ended, interval=0.02)
    checkpoint = folder / "checkpoint"
    return [*map(int, checkpoint.read_text().split())] if checkpoint.exists() else None


@pytest.mark.parametrize(
    ("handlers", "received", "expected"),
    [
        ("", SIGINT, [SIGINT]),
        ("", SIGTERM, None),
        ("SIGTERM", SIGINT, [SIGTERM]),
        ("SIGTERM asyncio", SIGINT, [SIGTERM]),
        ("SIGTERM", SIGHUP, [SIGTERM]),
        ("SIGTERM SIGINT", SIGINT, [SIGINT]),
        ("SIGTERM SIGUSR1", SIGUSR1, [SIGUSR1]),
    ],
)
def test_program_gets_the_received_signal_unless_it_handles_only_sigterm(
    handlers, received, expected, tmp_path
):
    script = f"exec {sys.executable} train.py {handlers}"
    assert stop(script, received, tmp_path) == expected


@pytest.mark.parametrize("name", SCRIPTS)
def test_script_outlives_a_program_that_saves(name, tmp_path):
    train = f"{sys.executable} train.py SIGTERM"
    script = SCRIPTS[name].format(train=train, python=sys.executable)
    assert stop(script, SIGTERM, tmp_path) == [SIGTERM]


def test_script_is_stopped_once_a_program_without_a_handler_is_gone(tmp_path):
    script = f"while true; do {sys.executable} train.py; sleep 3600; done"
    assert stop(script, SIGTERM, tmp_path) is None


def test_tee_outlives_a_program_without_the_hook(tmp_path):
    script = f"{sys.executable} -I train.py SIGTERM | tee log"
    assert stop(script, SIGTERM, tmp_path) == [SIGTERM]
