"""Decides which of a rank's processes writes its status file."""

import os

import psutil

from jaxlab.errors import UserError
from jaxlab.health.measurement.status_file import read_status_file
from jaxlab.health.protocol import STATUS_FILE_ENV
from jaxlab.system.process import DEAD_STATES, read_state

# The supervisor's `sitecustomize.py` sets these, and cannot import jaxlab.
FIRST_PID_ENV = "JAXLAB_HEALTH_FIRST"
JOINED_PID_ENV = "JAXLAB_HEALTH_JOINED"


def find_own_status_file() -> str | None:
    """Returns the status file's path; None without a supervisor, or in a helper.

    Children inherit the path, since a launcher's child needs it. A child is a helper if
    its ancestor has joined the job, or if another live process has opened the file.
    """
    path = os.environ.get(STATUS_FILE_ENV)
    program = os.environ.get(JOINED_PID_ENV) or os.environ.get(FIRST_PID_ENV)
    if path is None or program == str(os.getpid()):
        return path
    if JOINED_PID_ENV in os.environ:
        return None
    return None if _has_other_writer(path) else path


def _has_other_writer(path: str) -> bool:
    try:
        writer = read_status_file(path)
    except OSError, UserError:
        return False
    state, started = read_state(writer.pid)
    if writer.pid == os.getpid() or state in DEAD_STATES or started != writer.started:
        return False
    # A program takes the file over from a helper that has opened it first.
    helpers = psutil.Process().children(recursive=True)
    return writer.pid not in {helper.pid for helper in helpers}
