"""Turns SIGTERM into a request to save, which all ranks receive at the same step."""

import itertools
import os
import signal
from collections.abc import Callable, Generator
from types import FrameType

import numpy as np
from jax.experimental import multihost_utils

from jaxlab.health.monitor_runtime._compat import get_job, has_preemption_service
from jaxlab.system import preemption


def poll_sigterm(get_step: Callable[[], int]) -> Generator[bool]:
    """Yields whether to save, once a step. Handles SIGTERM until it is closed."""
    if has_preemption_service():  # JAX has the signal, and makes the ranks agree
        while not preemption.is_preempted(get_step()):
            yield False
        yield from itertools.repeat(True)
    pid = os.getpid()
    received = []

    def record(signum: int, frame: FrameType | None) -> None:
        received.append(signum)
        if callable(previous):
            previous(signum, frame)
        elif os.getpid() != pid:  # a forked loader must still terminate
            signal.signal(signum, previous)
            signal.raise_signal(signum)

    previous = signal.getsignal(signal.SIGTERM) or signal.SIG_DFL
    signal.signal(signal.SIGTERM, record)
    try:
        while not _is_true_anywhere(bool(received)):
            yield False
        yield from itertools.repeat(True)
    finally:
        signal.signal(signal.SIGTERM, previous)


def _is_true_anywhere(flag: bool) -> bool:
    if get_job()[2] == 1:
        return flag
    return bool(multihost_utils.process_allgather(np.array(flag)).any())
