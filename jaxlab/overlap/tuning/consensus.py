"""Keeps the processes of a job in step while they try programs that may fail.

Messages go through the key-value store of `jax.distributed`, which still works while a
device is blocked in a collective. All processes call these functions in the same order.
"""

import concurrent.futures
import itertools
import threading
import time
from collections.abc import Callable
from typing import Any

from jaxlab.system import coordination

POLL_INTERVAL_S = 1.0
GRACE_S = 60.0
"""Seconds that a program gets to finish after it has failed on another process."""
_BARRIER_TIMEOUT_MS = 24 * 3600 * 1000  # another process may be compiling

_rounds = itertools.count()  # keeps keys unique; equal on all processes


class RejectedError(Exception):
    """A candidate cannot be used; the message is the reason."""


class BlockedError(Exception):
    """A program failed on one process, and another still waits for it on the device."""


def all_gather(value: Any) -> list[Any]:
    """Returns every process's JSON value, in the order of their indices."""
    return coordination.all_gather(_next_key(), value, _BARRIER_TIMEOUT_MS)


def run_on_hosts[T](action: Callable[[], T]) -> T:
    """Returns `action()`, which uses no collective, unless it fails on any process.

    Raises:
        RejectedError: on all processes, with the first one's reason.
    """
    try:
        result = action()
    except Exception as error:  # a candidate may fail in any way
        raise RejectedError(_format_failures(all_gather(_describe(error)))) from error
    if reason := _format_failures(all_gather(None)):
        raise RejectedError(reason)
    return result


def run_on_devices[T](action: Callable[[], T]) -> T:
    """Like `run_on_hosts`, for an action that may block in a collective.

    A collective cannot be interrupted, so the action runs in a thread. It therefore
    sees none of the caller's contexts, such as the mesh.

    Raises:
        RejectedError: see `run_on_hosts`.
        BlockedError: on all processes. The devices cannot be used again.
    """
    key = _next_key()
    future = concurrent.futures.Future()

    def work() -> None:
        try:
            future.set_result(action())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=work, name="jaxlab-tuning", daemon=True).start()
    blocked = not _wait(future, key)
    error = None if blocked else future.exception()
    outcome = [error and _describe(error), blocked]
    outcomes = coordination.all_gather(key, outcome, _BARRIER_TIMEOUT_MS)
    reason = _format_failures([failure for failure, _ in outcomes])
    if any(blocked for _, blocked in outcomes):
        raise BlockedError(reason)
    if reason:
        raise RejectedError(reason) from error
    return future.result()


def _wait(future: concurrent.futures.Future, key: str) -> bool:
    """Waits for `future`; False if it outlasts another process's failure."""
    deadline = None
    while not concurrent.futures.wait([future], POLL_INTERVAL_S).done:
        if deadline is not None and time.monotonic() > deadline:
            return False
        outcomes = coordination.read_gathered(key) if deadline is None else []
        if any(failure for failure, _ in outcomes):
            deadline = time.monotonic() + GRACE_S
    return True


def _describe(error: BaseException) -> str:
    """Returns an exception as a reason of one line."""
    line = next(iter(str(error).strip().splitlines()), "")[:200]
    if isinstance(error, RejectedError):
        return line
    if isinstance(error, MemoryError) or "RESOURCE_EXHAUSTED" in line:
        return f"out of memory: {line}"
    return f"{type(error).__name__}: {line}"


def _format_failures(failures: list[str | None]) -> str:
    """Returns the first failure, with its process unless all agree; "" if none."""
    if len(set(failures)) == 1:
        return failures[0] or ""
    return next(f"{text} (process {i})" for i, text in enumerate(failures) if text)


def _next_key() -> str:
    return f"jaxlab/tuning/{next(_rounds)}"
