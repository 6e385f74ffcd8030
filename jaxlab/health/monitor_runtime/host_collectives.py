"""Notices when the training thread waits for its peers in a host collective of JAX.

`process_allgather` and `broadcast_one_to_all` are also behind `sync_global_devices`,
and behind `jax.device_put` of a host array to several processes. JAX has no hook for
them, so the thread's stack is sampled.
"""

import sys
import time
from collections.abc import Callable, Iterator
from types import FrameType

import jax
from jax.experimental import multihost_utils

IDLE_PERIOD_S = 0.1
BUSY_PERIOD_S = 0.01
BUSY_S = 2.0
"""Seconds after a collective for which samples are `BUSY_PERIOD_S` apart."""
_COLLECTIVES = "process_allgather", "broadcast_one_to_all"


def sample_waits(
    get_thread: Callable[[], int], sleep: Callable[[float], bool]
) -> Iterator[float | None]:
    """Yields whether a thread is in a collective, until `sleep(seconds)` returns True.

    The value is the seconds for which it has been in the same call since the last
    sample, so 0 for a new call. It is None once when the thread has left.
    """
    last_call = None
    seen_at = -BUSY_S
    period = IDLE_PERIOD_S
    while not sleep(period):
        call = _find_call(get_thread()) if jax.distributed.is_initialized() else None
        now = time.monotonic()
        if call is not None:
            yield now - seen_at if call is last_call else 0.0
            seen_at = now
        elif last_call is not None:
            yield None
        last_call = call
        period = BUSY_PERIOD_S if now - seen_at < BUSY_S else IDLE_PERIOD_S


def _find_call(thread: int) -> FrameType | None:
    frame = sys._current_frames().get(thread)
    while frame is not None:
        code = frame.f_code
        if (
            code.co_name in _COLLECTIVES
            and code.co_filename == multihost_utils.__file__
        ):
            break
        frame = frame.f_back
    return frame
