"""Runs the jitted train step, and accounts for the time that it takes to compile."""

from collections.abc import Callable
from functools import partial

import jax

from jaxlab.core.state import State
from jaxlab.data import Batch
from jaxlab.parallel import cpu_dispatch
from jaxlab.strategies.base import StepFn
from jaxlab.training.loop.profiler import StepProfiler
from jaxlab.training.loop.progress import log_while_busy
from jaxlab.training.throughput import StepTimer


class StepRunner:
    """Calls the train step of a run that resumed after step `start`."""

    def __init__(
        self,
        step_fn: StepFn,
        start: int,
        timer: StepTimer,
        profiler: StepProfiler | None,
        wait_for_compiler: Callable[[], None],
    ) -> None:
        """Every step goes through `profiler`, if there is one."""
        self._step_fn = step_fn
        self._start = start
        self._timer = timer
        self._profiler = profiler
        self._wait_for_compiler = wait_for_compiler

    def __call__(
        self, step: int, state: State, batch: Batch
    ) -> tuple[State, dict[str, jax.Array]]:
        """Dispatches a step; donates `state`."""
        step_fn = self._run_first if step == self._start + 1 else self._step_fn
        if self._profiler is None:
            return step_fn(state, batch)
        return self._profiler.run_step(step, partial(step_fn, state, batch))

    def _run_first(
        self, state: State, batch: Batch
    ) -> tuple[State, dict[str, jax.Array]]:
        with self._timer("compile"), log_while_busy("compiling the train step"):
            self._wait_for_compiler()
            if not cpu_dispatch.is_synchronous():
                return self._step_fn(state, batch)
            # A synchronous first call would count the step itself as compile time.
            self._step_fn = cpu_dispatch.compile_with_reused_memory(
                self._step_fn, state, batch
            )
        with log_while_busy("running the first step"):
            return self._step_fn(state, batch)
