"""Waits for events. Tests assert that an event happens, and never how soon."""

import time
from collections.abc import Callable, Sequence
from subprocess import Popen

PATIENCE_S = 400.0
"""Ends a wait that would never end. Events take seconds, also on a busy machine."""
FOREVER_S = 3600
"""The sleep of a program that only ends if it is stopped; no test outlasts it."""


def wait_until[T](
    condition: Callable[[], T],
    *,
    running: Sequence[Popen] = (),
    explain: Callable[[], object] = str,
    interval: float = 0.02,
) -> T:
    """Polls `condition` until its result is true, and returns that result.

    Args:
        condition: checks for the event. It may also drive what is awaited.
        running: processes that bring the event about, so their exit fails the test.
        explain: returns details for the message of a failure, such as a log.
        interval: seconds between polls.
    """
    deadline = time.monotonic() + PATIENCE_S
    while True:
        # Read first: a process may cause the event and exit right after the check.
        codes = [process.poll() for process in running]
        if result := condition():
            return result
        assert all(code is None for code in codes), f"exit codes {codes}\n{explain()}"
        assert time.monotonic() < deadline, f"the event did not happen\n{explain()}"
        time.sleep(interval)
