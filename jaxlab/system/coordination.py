"""The key-value store of `jax.distributed`, which is private (jax 0.10.2 to 0.12.1).

Unlike a collective, it needs only the links to the coordinator, works in any thread,
and works while the devices are blocked. Each key can be used once in a job.

The store is in `distributed.global_state`. Without that, the monitor does not compare
ranks, and training, tuning and saving in several processes raise an error.
"""

import json
from typing import Any

import jax

from jaxlab.errors import UserError
from jaxlab.system.private_names import find_private

RECEIVE_TIMEOUT_MS = 3_600_000
"""Longest wait for another process; JAX's heartbeats detect a dead one much sooner."""


def find_state() -> Any:
    """Returns the state of `jax.distributed`, or None if this JAX has no such name."""
    return find_private("jax._src.distributed:global_state")


def _get_job_state() -> Any:
    """Returns the state of a job that `jax.distributed` has connected, or None."""
    if not jax.distributed.is_initialized():
        return None
    if (state := find_state()) is None:
        raise UserError(
            f"jaxlab cannot find the key-value store of jax {jax.__version__}, which a "
            "job of several processes needs; upgrade jaxlab, or install jax 0.12.1"
        )
    return state


def get_client() -> Any:
    """Returns the store's client, or None outside `jax.distributed`."""
    state = _get_job_state()
    return None if state is None else state.client


def get_process_position() -> tuple[int, int]:
    """Returns this process's index and the job's size; normally starts no backend."""
    if (state := find_state()) is not None:
        return state.process_id, state.num_processes or 1
    if jax.distributed.is_initialized():
        return jax.process_index(), jax.process_count()
    return 0, 1


def get_coordinator_host() -> str:
    """Returns the name or address by which this process reached the coordinator."""
    state = _get_job_state()
    address = "" if state is None else state.coordinator_address
    return address.rpartition(":")[0].strip("[]")


def all_gather(key: str, value: Any, timeout_ms: int = 2**31 - 1) -> list[Any]:
    """Returns every process's JSON value, in the order of their indices."""
    client = get_client()
    (index, size) = get_process_position()
    if client is None or size == 1:
        return [value]
    client.key_value_set(f"{key}/{index}", json.dumps([index, value]))
    client.wait_at_barrier(key, timeout_ms)
    return read_gathered(key)


def read_gathered(key: str) -> list[Any]:
    """Returns the values that processes have passed to `all_gather` so far."""
    client = get_client()
    entries = [] if client is None else client.key_value_dir_get(key)
    return [value for _, value in sorted(json.loads(text) for _, text in entries)]


def publish(key: str, value: str) -> None:
    """Stores a value for the job's other processes."""
    get_client().key_value_set(key, value)


def receive(key: str, delete: bool = False) -> str:
    """Blocks until a key has been published, and returns its value."""
    value = get_client().blocking_key_value_get(key, RECEIVE_TIMEOUT_MS)
    if delete:
        get_client().key_value_delete(key)
    return value
