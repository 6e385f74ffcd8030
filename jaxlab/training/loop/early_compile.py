"""Compiles a run's programs in threads, while start-up continues.

The first call of each then finds its executable in JAX's memory. Errors are left to
that call, which compiles again. The threads are not daemons, because one in native code
must not outlive Python: after an error or Ctrl-C, the process exits when they end.

This applies only with synchronous dispatch, that is to the command on one CPU device.
An accelerator's step is compiled to measure its memory, and a supervisor must see the
first call compile in order to allow it more time.
"""

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import jax

from jaxlab import config, data, storage
from jaxlab.checkpoint.layout import list_committed
from jaxlab.core.model import compute_dtype
from jaxlab.parallel import cpu_dispatch
from jaxlab.training import resume
from jaxlab.training.fit.footprint import abstract_batch
from jaxlab.training.program import Program, build_valid_program, make_job_mesh
from jaxlab.training.throughput import peak_flops


class EarlyCompiler:
    """Starts compilations as soon as their shapes are known or likely."""

    def __init__(self) -> None:
        self._threads: dict[Callable[..., Any], threading.Thread] = {}
        self._guess: tuple[config.Run, Program] | None = None

    def guess_program(self, run: config.Run, vocab: int) -> None:
        """Builds and compiles a new run's program before its tokenizer is trained."""
        depends_on_tokens = run.epochs is not None or run.init.path is not None
        is_plain = isinstance(run.model, config.GPT) and not depends_on_tokens
        if not (is_plain and cpu_dispatch.is_synchronous()):
            return
        with contextlib.suppress(Exception):
            if resume.load_resumed_config(run) is None:
                program = build_valid_program(run, vocab, make_job_mesh(run))
                self._start(program, program.init)
                self._start(
                    program, program.step, program.abstract, abstract_batch(program)
                )
                self._guess = run, program

    def take_program(self, run: config.Run, vocab: int) -> Program | None:
        """Returns the program of `guess_program`, if the guess was right."""
        if self._guess is None:
            return None
        guessed_run, program = self._guess
        if (guessed_run, program.vocab) != (run, vocab):
            return None
        self._threads[program.init].join()  # it is called next
        return program

    def compile_step(self, program: Program, tokens: data.Tokens) -> None:
        """Starts to compile the step, unless that has begun or no step is left."""
        if not cpu_dispatch.is_synchronous() or program.step in self._threads:
            return
        with contextlib.suppress(Exception):
            folder = storage.as_path(program.run.out) / "checkpoints"
            if max(list_committed(folder), default=0) < program.run.steps:
                batch = abstract_batch(program, tokens)
                self._start(program, program.step, program.abstract, batch)

    def wait(self) -> None:
        """Blocks until all compilations have ended."""
        for thread in self._threads.values():
            thread.join()

    def _start(self, program: Program, jitted: Any, *arguments: Any) -> None:
        # The matmul rate is measured once, and needs idle cores.
        peak_flops(jax.devices()[0], compute_dtype(program.run.model))
        # Tracing holds the GIL and may run the user's code, so it stays in this thread.
        with jax.set_mesh(program.mesh):
            lowered = jitted.lower(*arguments)

        def compile_lowered() -> None:
            with contextlib.suppress(Exception), jax.set_mesh(program.mesh):
                lowered.compile()

        self._threads[jitted] = threading.Thread(target=compile_lowered)
        self._threads[jitted].start()
