"""Wrappers for the private JAX APIs that `health` uses (jax 0.10.2 to 0.12.0.1).

The agent imports this module, and must not pay for importing JAX.

`ProfilerSession` and `_profile_state` let a profile give way to the program's own.
Without them, the monitor takes no profiles. jaxlib's `get_distributed_runtime_service`
starts a coordinator that outlives every rank. Without it, the supervisor cannot start
several processes, and reports why.
"""

import contextlib
import importlib.metadata
import os
import threading
from collections.abc import Iterator
from typing import Any

from jaxlab.system.private_names import find_private

NO_TIMEOUT_S = 20 * 86400
"""A timeout that never expires in practice, and whose milliseconds fit an int32."""
_PROFILER = "jax._src.lib:_profiler"


def load_coordinator() -> Any:
    """Returns jaxlib's function that starts a coordinator; None if it has moved."""
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "1")  # as importing JAX does
    return find_private("jaxlib._jax:get_distributed_runtime_service")


@contextlib.contextmanager
def coordination_service(address: str, processes: int) -> Iterator[None]:
    """Runs JAX's coordinator at HOST:PORT in this process, to outlive every rank.

    `jax.distributed.initialize` starts a second coordinator in process 0, which stays
    unused if `JAX_COORDINATOR_BIND_ADDRESS=127.0.0.1:0` is set in that process.

    This function's coordinator has no timeouts, because it starts before the program
    has chosen them. The supervisor enforces the program's timeouts instead.
    """
    start = load_coordinator()
    if start is None:
        version = importlib.metadata.version("jax")
        raise RuntimeError(
            f"jaxlab cannot find the coordinator of jax {version}, which a job "
            "of several processes needs; upgrade jaxlab, or install jax 0.12.1"
        )
    service = start(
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
    import jax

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
    list receives the `ProfileData` after the block. It also stays empty if this JAX
    lacks the names by which the program's own profile is noticed.
    """
    profiles: list[Any] = []
    create_session = _find_session_type()
    state = find_private("jax._src.profiler:_profile_state")
    if create_session is None or state is None:
        yield profiles
        return
    profiler = find_private(_PROFILER)
    sessions: list[Any] = []
    lock = threading.Lock()

    def stop() -> list[Any]:
        with lock:
            profiler.ProfilerSession = create_session
            return [sessions.pop().stop_and_get_profile_data()] if sessions else []

    def give_way(*args: Any, **kwargs: Any) -> Any:
        stop()
        return create_session(*args, **kwargs)

    with state.lock:
        names = "profile_session", "session"  # in jax 0.10 and 0.12
        if not any(getattr(state, name, None) for name in names):
            sessions.append(create_session(make_profile_options()))
            profiler.ProfilerSession = give_way
    try:
        yield profiles
    finally:
        profiles += stop()


def is_capturing() -> bool:
    """Returns whether `capture_profile_if_free` has the profiler, for a supervisor."""
    return not isinstance(_find_session_type(), type | None)


def _find_session_type() -> Any:
    return getattr(find_private(_PROFILER), "ProfilerSession", None)
