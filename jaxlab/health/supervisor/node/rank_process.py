"""Starts the process of a rank or of its standby."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from jaxlab.health import messages
from jaxlab.health.protocol import CACHE_ENV, STATUS_FILE_ENV
from jaxlab.health.supervisor.node.in_worker import jaxlab_standby
from jaxlab.health.supervisor.node.in_worker import sitecustomize as hook
from jaxlab.health.supervisor.node.slurm import renumber_task


class Invocation(NamedTuple):
    """A rank's command, with its working directory and environment."""

    command: list[str]
    folder: str
    env: dict[str, str]


def make_invocation(body: messages.Start, spec: messages.WorkerSpec) -> Invocation:
    """Returns the invocation of one of a generation's workers."""
    inherited = renumber_task(os.environ, body, int(spec["rank"]))
    env = {"PYTHONUNBUFFERED": "1", **inherited, **body["env"], **spec["env"]}
    if cache := env.pop(CACHE_ENV, None):
        env.setdefault("JAX_COMPILATION_CACHE_DIR", cache)
    paths = str(Path(hook.__file__).parent), env.get("PYTHONPATH")
    env["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    env[hook.AGENT_PID_ENV] = str(os.getpid())
    for name in (hook.FIRST_PID_ENV, hook.JOINED_PID_ENV, jaxlab_standby.SETTINGS_ENV):
        env.pop(name, None)  # set if a supervised program has started this agent
    return Invocation([str(arg) for arg in body["command"]], body["folder"], env)


def start_process(
    invocation: Invocation,
    board: Path,
    standby: Mapping[str, object] | None = None,
    pass_fds: Sequence[int] = (),
) -> subprocess.Popen:
    """Starts a process in its own session, with a pipe for its output.

    Args:
        invocation: the command to run.
        board: the path of its status file.
        standby: further entries of `jaxlab_standby.SETTINGS_ENV`; None in a job that
            keeps no standbys.
        pass_fds: the file descriptors that it inherits.
    """
    command = invocation.command
    env = {**invocation.env, STATUS_FILE_ENV: str(board)}
    if standby is not None:
        settings = {"command": command, "board": str(board), "launched": time.time()}
        env[jaxlab_standby.SETTINGS_ENV] = json.dumps({**settings, **standby})
    if shutil.which("setpriv"):
        command = ["setpriv", "--pdeathsig", "KILL", "--", *command]
    return subprocess.Popen(
        command,
        env=env,
        cwd=invocation.folder,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
        pass_fds=pass_fds,
    )
