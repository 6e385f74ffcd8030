"""Wrappers for the private JAX APIs that the monitor uses (jax 0.10.2 to 0.12.1).

These are the private names, and what happens if a release lacks them:

- `backends_are_initialized` shows that the job's store is connected. Without it, ranks
  are compared only if JAX's preemption service is on, as it is by default.
- `_post_hook_state` times each jitted call within a step. Without it, a step is timed
  by its output.
- A PRNG key's `_base_array` is awaited if a key is a step's smallest output. Without
  it, the key itself is awaited.
"""

import contextlib
import re
from collections.abc import Callable, Iterator
from typing import Any

import jax

from jaxlab.system import coordination
from jaxlab.system.private_names import find_private


def get_job() -> tuple[Any, int, int]:
    """Returns the key-value store's client, this process's rank, and the job's size.

    Starts no backend. Outside `jax.distributed` the result is (None, 0, 1). The
    client is also None until it has connected: a request would abort the process.
    """
    if not jax.distributed.is_initialized():
        return None, 0, 1
    state = coordination.find_state()
    if state is None:  # the public functions know the rank, but need the backend
        rank, size = coordination.get_process_position() if _has_backend() else (0, 1)
        return None, rank, size
    # JAX publishes the client before it connects, and creates both of these after.
    has_manager = state.preemption_sync_manager is not None  # which is optional
    client = state.client if has_manager or _has_backend() else None
    return client, state.process_id, state.num_processes


def has_preemption_service() -> bool:
    """Returns whether JAX takes SIGTERM, and makes the job's processes agree on it."""
    state = coordination.find_state()
    return state is not None and state.preemption_sync_manager is not None


def _has_backend() -> bool:
    check = find_private("jax._src.xla_bridge:backends_are_initialized")
    return check is not None and check()


def find_hook_state() -> Any:
    """Returns the holder of JAX's hook for jitted calls, or None if it has none."""
    return find_private("jax._src.api:_post_hook_state")


@contextlib.contextmanager
def observe_launches(
    state: Any, callback: Callable[[Any, Any], None]
) -> Iterator[None]:
    """Calls `callback(function, output)` after each jitted call of this thread.

    JAX omits calls that compile or have effects, such as `jax.debug.print`.
    `state` is from `find_hook_state`, which is too slow for every step. With None,
    there is no callback, and the monitor times a step by its output.
    """
    if state is None:
        yield
        return
    other = state.value  # that of `jax_debug_nans`

    def hook(fun: Any, args: Any, kwargs: Any, out: Any) -> None:
        with contextlib.suppress(Exception):  # must not fail the program's call
            callback(fun, out)
        if other is not None:
            other(fun, args, kwargs, out)

    previous = state.swap_local(hook)
    try:
        yield
    finally:
        state.set_local(previous)


def may_run_inline(name: str, output: Any) -> bool:
    """Returns whether the jitted function `name` may do long work before it returns.

    XLA's CPU client runs a program inside the call if it has callbacks or seems cheap,
    which one with loops or custom calls need not be.
    """
    device = next(iter(output.devices()))
    name = re.sub(r"[\W_]", "", f"jit{name}")
    if device.platform != "cpu":
        return False
    text = "".join(
        module.to_string()
        for executable in device.client.live_executables()
        for module in executable.hlo_modules()
        if re.sub(r"[\W_]", "", module.name) == name
    )
    is_async = jax.config.read("jax_cpu_enable_async_dispatch")
    return not (text and is_async) or " while(" in text or " custom-call(" in text


def unwrap_key(array: Any) -> Any:
    """Returns a PRNG key's data without a computation, and anything else as it is."""
    return getattr(array, "_base_array", array)
