"""Configures `foreign_envs.Machine`, and checks what its instances leave behind."""

import sys

from jaxlab.rl.config import Envs
from jaxlab.system.process import DEAD_STATES, read_state
from tests.support.waiting import PATIENCE_S, wait_until

MODULE = "tests.rl.support.foreign_envs"


def configure_machines(folder, *tasks, **arguments):
    return Envs(
        id=f"{MODULE}:Machine",
        python=sys.executable,
        tasks=tasks or ("none",),
        hosts=1,
        slots=2,
        max_steps=3,
        step_timeout=PATIENCE_S,
        arguments={"folder": str(folder), **arguments},
    )


def count_unclosed(folder):
    """Waits until all machines and their children have exited."""
    started = list(folder.glob("*.started"))
    assert started
    pids = [int(pid) for path in started for pid in (path.stem, path.read_text())]
    wait_until(lambda: all(read_state(pid)[0] in DEAD_STATES for pid in pids))
    return len(started) - len(list(folder.glob("*.closed")))
