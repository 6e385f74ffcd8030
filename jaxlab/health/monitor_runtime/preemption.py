"""Turns SIGTERM into a request to save, which all ranks receive at the same step."""

import itertools
import os
import signal
from collections.abc import Callable, Generator
from types import FrameType

from jax.experimental import multihost_utils

from jaxlab.health.monitor_runtime._compat import get_job


def poll_sigterm(get_step: Callable[[], int]) -> Generator[bool, None, None]:
    """Yields whether to save, once a step. Handles SIGTERM until it is closed."""
    if get_job()[0] is not None:  # JAX has the signal, and makes the ranks agree
        # Orbax polls the same service with its step numbers, so these should match.
        steps = itertools.count(get_step())
        while not multihost_utils.reached_preemption_sync_point(next(steps)):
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
        while True:
            yield bool(received)
    finally:
        signal.signal(signal.SIGTERM, previous)
