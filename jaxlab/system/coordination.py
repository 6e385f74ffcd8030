"""The key-value store of `jax.distributed`, which is private (jax 0.10.2 to 0.12.1).

Unlike a collective, it needs only the links to the coordinator, works in any thread,
and works while the devices are blocked. Each key can be used once in a job.
"""

import json
from typing import Any

from jax._src import distributed

RECEIVE_TIMEOUT_MS = 3_600_000
"""Longest wait for another process; JAX's heartbeats detect a dead one much sooner."""


def get_client() -> Any:
    """Returns the store's client, or None outside `jax.distributed`."""
    return distributed.global_state.client


def get_process_position() -> tuple[int, int]:
    """Returns this process's index and the job's size, without starting a backend."""
    return distributed.global_state.process_id, distributed.global_state.num_processes


def get_coordinator_host() -> str:
    """Returns the name or address by which this process reached the coordinator."""
    address = distributed.global_state.coordinator_address or ""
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
