"""Wrappers for the private JAX APIs that `health` uses (jax 0.10.2 to 0.12.0.1)."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import jax
from jax._src.lib import _jax, _profiler  # pyright: ignore
from jax._src.profiler import _profile_state

NO_TIMEOUT_S = 20 * 86400
"""A timeout that never expires in practice, and whose milliseconds fit an int32."""


@contextlib.contextmanager
def coordination_service(address: str, processes: int) -> Iterator[None]:
    """Runs JAX's coordinator at HOST:PORT in this process, to outlive every rank.

    `jax.distributed.initialize` also starts one in process 0. If
    `JAX_COORDINATOR_BIND_ADDRESS=127.0.0.1:0` is set there, that one stays unused.
    This one starts before the program has chosen its timeouts, so it has none, and the
    supervisor enforces the program's.
    """
    service = _jax.get_distributed_runtime_service(
        address,
        processes,
        heartbeat_timeout=NO_TIMEOUT_S,
        shutdown_timeout=NO_TIMEOUT_S,
    )
    try:
        yield
    finally:
        service.shutdown()


def make_profile_options() -> Any:
    """Returns the cheapest profiler options that still record XLA's operations."""
    options = jax.profiler.ProfileOptions()
    options.host_tracer_level = 1
    options.python_tracer_level = 0
    options.enable_hlo_proto = False
    return options


@contextlib.contextmanager
def capture_profile_if_free() -> Iterator[list[Any]]:
    """Profiles a block, unless the program itself profiles during any part of it.

    A process can run only one profiler session. This one is not started while the
    program has one, and is dropped when the program starts one. Otherwise the yielded
    list receives the `ProfileData` after the block.
    """
    profiles: list[Any] = []
    sessions: list[Any] = []
    create_session = _profiler.ProfilerSession
    lock = threading.Lock()

    def stop() -> list[Any]:
        with lock:
            _profiler.ProfilerSession = create_session
            return [sessions.pop().stop_and_get_profile_data()] if sessions else []

    def give_way(*args: Any, **kwargs: Any) -> Any:
        stop()
        return create_session(*args, **kwargs)

    with _profile_state.lock:
        names = "profile_session", "session"  # in jax 0.10 and 0.12
        if not any(getattr(_profile_state, name, None) for name in names):
            sessions.append(create_session(make_profile_options()))
            _profiler.ProfilerSession = give_way
    try:
        yield profiles
    finally:
        profiles += stop()
