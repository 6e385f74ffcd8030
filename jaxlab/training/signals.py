"""Turns SIGTERM and SIGINT into a request to stop after the current step."""

import contextlib
import os
import signal
from collections.abc import Iterator
from types import FrameType

import jax
from jax.experimental import multihost_utils

from jaxlab.errors import ConfigError, UserError

EXIT_CODE_ENV = "JAXLAB_PREEMPTED_EXIT_CODE"
"""Environment variable that overrides the exit code of a stopped run."""


class Stopped(UserError):
    """A signal has stopped a run before its last step, and the run is saved.

    Args:
        signals: from `catch_stop_signals`. It is empty if JAX has taken the SIGTERM.
        progress: how far the run has come, such as "step 10".
    """

    def __init__(self, signals: list[str], progress: str) -> None:
        name = signals[0] if signals else "SIGTERM"
        super().__init__(f"stopped by {name} after {progress}; rerun to resume")
        self.exit_code = read_exit_code() or 128 + signal.Signals[name]


@contextlib.contextmanager
def catch_stop_signals() -> Iterator[list[str]]:
    """Yields a list that receives the name of the signal that requests a stop.

    SIGHUP counts too, unless `nohup` ignores it. A second signal exits at once. In a
    multi-process job JAX's preemption handler takes SIGTERM on any process, and SIGINT
    is forwarded to it.
    """
    signals: list[str] = []

    def record(signum: int, frame: FrameType | None) -> None:
        if signals and signum != signal.SIGHUP:  # SIGHUP may arrive twice
            raise KeyboardInterrupt
        signals[:] = signals or [signal.Signals(signum).name]

    def forward(signum: int, frame: FrameType | None) -> None:
        signals[:] = signals or [signal.Signals(signum).name]
        os.kill(os.getpid(), signal.SIGTERM)

    handlers = {signal.SIGINT: record, signal.SIGTERM: record}
    if jax.process_count() > 1:
        handlers = {signal.SIGINT: forward}
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        handlers[signal.SIGHUP] = handlers[signal.SIGINT]
    previous = {signum: signal.signal(signum, h) for signum, h in handlers.items()}
    try:
        yield signals
    finally:
        for signum, handler in previous.items():
            signal.signal(signum, handler)


def should_stop(signals: list[str], step: int) -> bool:
    """Returns whether to stop after this step, identically on every process."""
    if jax.process_count() == 1:
        return bool(signals)
    return multihost_utils.reached_preemption_sync_point(step)


def read_exit_code() -> int | None:
    """Returns the exit code that the user has chosen for a stopped run, if any.

    Raises:
        ConfigError: `EXIT_CODE_ENV` is no exit code, or that of a finished run.
    """
    code = os.environ.get(EXIT_CODE_ENV)
    if not code:
        return None
    if not code.isdecimal() or not 0 < int(code) < 256:
        raise ConfigError(f"{EXIT_CODE_ENV} is {code!r}, and must be 1 to 255")
    return int(code)
