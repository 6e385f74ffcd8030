"""Runs the jitted train step, and accounts for the time that it takes to compile."""

from collections.abc import Callable
from contextlib import AbstractContextManager

import jax

from jaxlab.core.state import State
from jaxlab.data import Batch
from jaxlab.parallel import cpu_dispatch
from jaxlab.strategies.base import StepFn
from jaxlab.training.loop.progress import log_while_busy
from jaxlab.training.throughput import StepTimer


class StepRunner:
    """Calls the train step of a run that resumed after step `start`."""

    def __init__(
        self,
        step_fn: StepFn,
        start: int,
        timer: StepTimer,
        profile: Callable[[int], AbstractContextManager[None]],
    ) -> None:
        """`profile(n)` surrounds this process's nth step."""
        self._step_fn = step_fn
        self._start = start
        self._timer = timer
        self._profile = profile
        self._calls = 0

    def __call__(
        self, step: int, state: State, batch: Batch
    ) -> tuple[State, dict[str, jax.Array]]:
        """Dispatches a step; donates `state`."""
        self._calls += 1  # an island's step may skip ahead
        if step == self._start + 1:
            return self._run_first(state, batch)
        with self._profile(self._calls):
            return self._step_fn(state, batch)

    def _run_first(
        self, state: State, batch: Batch
    ) -> tuple[State, dict[str, jax.Array]]:
        with self._timer("compile"), log_while_busy("compiling the train step"):
            if not cpu_dispatch.is_synchronous():
                return self._step_fn(state, batch)
            # A synchronous first call would count the step itself as compile time.
            self._step_fn = cpu_dispatch.compile_with_reused_memory(
                self._step_fn, state, batch
            )
        with log_while_busy("running the first step"):
            return self._step_fn(state, batch)
