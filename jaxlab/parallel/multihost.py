"""Broadcasts and all-gathers Python values between the processes of a job.

Every process must call these functions in the same order. With a single process they do
not communicate.
"""

import json
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from jaxlab.errors import CheckpointError, UserError

FIRST_ROUND_BYTES = 2**14
"""Bytes broadcast in the first round; a longer message takes a second one."""


def broadcast_from_process_0(decide: Callable[[], Any]) -> Any:
    """Runs `decide` on process 0 and broadcasts its JSON result or `UserError`."""
    if jax.process_count() == 1:
        return decide()
    message: dict[str, Any] = {}
    if jax.process_index() == 0:
        try:
            message = {"value": decide()}
        except UserError as error:
            message = {"error": str(error), "kind": type(error).__name__}
    message = json.loads(broadcast_bytes(json.dumps(message).encode()))
    if "error" in message:
        is_checkpoint_error = message["kind"] == CheckpointError.__name__
        raise (CheckpointError if is_checkpoint_error else UserError)(message["error"])
    return message["value"]


def create_on_process_0[T](create: Callable[[], T]) -> T | None:
    """Returns `create()` on process 0, else None; all raise its `UserError`."""
    created: list[T] = []
    broadcast_from_process_0(lambda: created.append(create()))
    return created[0] if created else None


def broadcast_bytes(data: bytes, source: int = 0) -> bytes:
    """Returns, on every process, the `data` that the process `source` has passed.

    The `data` of the other processes is ignored.
    """
    if jax.process_count() == 1:
        return data
    is_source = jax.process_index() == source

    def broadcast(part: bytes, size: int) -> bytes:
        array = np.frombuffer(part[:size].ljust(size, b"\0"), np.uint8)
        result = multihost_utils.broadcast_one_to_all(array, is_source)
        return np.asarray(result).tobytes()

    data = len(data).to_bytes(8, "little") + data
    received = broadcast(data, FIRST_ROUND_BYTES)  # all processes must know the size
    size = int.from_bytes(received[:8], "little")
    if (missing := size + 8 - FIRST_ROUND_BYTES) > 0:
        received += broadcast(data[FIRST_ROUND_BYTES:], next_power_of_two(missing))
    return received[8 : 8 + size]


def all_gather_text(text: str) -> list[str]:
    """Returns every process's string, on all processes."""
    if jax.process_count() == 1:
        return [text]
    data = np.frombuffer(text.encode(), np.uint8)
    sizes = np.asarray(multihost_utils.process_allgather(np.int32(data.size)))
    padded = np.zeros(next_power_of_two(int(sizes.max())), np.uint8)
    padded[: data.size] = data
    rows = np.asarray(multihost_utils.process_allgather(padded))
    return [
        row[:size].tobytes().decode(errors="replace")
        for row, size in zip(rows, sizes.ravel(), strict=True)
    ]


def on_all_processes(ok: bool) -> bool:
    """Returns whether `ok` is true on every process."""
    if jax.process_count() == 1:
        return ok
    return bool(np.all(multihost_utils.process_allgather(np.array(ok))))


def next_power_of_two(size: int) -> int:
    """Rounds up to a power of two, which bounds the number of compiled shapes."""
    return 2 ** max(size - 1, 0).bit_length()
