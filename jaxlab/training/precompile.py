"""Compiles a run's programs for fewer processes ahead of time, while it trains.

After a fault, a job resumes on a smaller mesh and would have to recompile. A thread of
each process therefore compiles the program for the devices of the first m processes
into JAX's persistent cache. Devices are numbered by process, so a later job of m
processes has the same cache key.

This is for CPUs only. The GPU compiler autotunes on the device that is training, and
part of a TPU slice has another topology than a smaller slice.
"""

import contextlib
import itertools
import threading
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import chex
import jax

from jaxlab import config
from jaxlab.core.state import State
from jaxlab.data import Batch, PairTargets, PrefixTree
from jaxlab.errors import ConfigError
from jaxlab.health.worker import Monitor
from jaxlab.parallel.host_batch import batch_sharding
from jaxlab.strategies.base import StepFn
from jaxlab.system.flags import parse_options
from jaxlab.training.inputs import checks
from jaxlab.training.program import Program, build_program, fit_mesh


@contextlib.contextmanager
def precompile_fallbacks(program: Program, health: Monitor) -> Iterator[StepFn]:
    """Yields the train step; its second call starts compiling for smaller jobs.

    Without a supervisor, or off CPU, it is the unchanged step. Leaving the block waits
    for the current compilation.
    """
    sizes = health.fallback_sizes()
    if not sizes or jax.devices()[0].platform != "cpu":
        yield program.step
        return
    stopped = threading.Event()
    calls = itertools.count(1)
    threads = []

    def compile_all(batch_spec: chex.ArrayTree) -> None:
        with health.background_work():  # only some ranks compile, and look slow
            _compile_all(program, sizes, batch_spec, stopped)

    def step(state: State, batch: Batch) -> tuple[State, dict[str, jax.Array]]:
        if next(calls) == 2:  # this job's own step is compiled by now
            batch_spec = jax.tree.map(lambda x: (x.dtype, x.shape[2]), batch)
            threads.append(
                threading.Thread(target=compile_all, args=(batch_spec,), daemon=True)
            )
            threads[0].start()
        return program.step(state, batch)

    try:
        yield step
    finally:
        stopped.set()
        with health.pause("compilation"):
            for thread in threads:
                thread.join()


def _compile_all(
    program: Program,
    sizes: Mapping[int, Sequence[str]],
    batch_spec: chex.ArrayTree,
    stopped: threading.Event,
) -> None:
    # Keep the normal priority: a thread that waits for a CPU while it holds the GIL
    # stalls the process and its heartbeat, which looks like a freeze.
    for count in sorted(sizes, reverse=True):
        if jax.process_index() >= count:
            continue
        try:
            smaller = _build_smaller_program(program, count, sizes[count])
            with jax.set_mesh(smaller.mesh):
                for function, *arguments in _list_calls(smaller, batch_spec):
                    if stopped.is_set():
                        return
                    function.lower(*arguments).compile()
        except ConfigError:
            continue  # the run does not fit on so few processes
        except Exception as error:  # only slows a restart, so training continues
            warnings.warn(f"nothing is precompiled: {error}", stacklevel=1)
            return


def _build_smaller_program(
    program: Program, count: int, flags: Sequence[str]
) -> Program:
    """Builds the program as a job of `count` processes would.

    Args:
        program: the running job's program.
        count: the number of processes.
        flags: additional flags of the smaller job's command.

    Raises:
        ConfigError: the run's mesh does not fit.
    """
    run = program.run
    run = parse_options(type(run), flags, "", default=run) if flags else run
    devices = [d for d in jax.devices() if d.process_index < count]
    mesh = fit_mesh(run, devices)
    checks.check_batch_size(run, config.MeshShape(**mesh.shape))
    return build_program(run, program.vocab, mesh=mesh)


def _list_calls(
    program: Program, batch_spec: chex.ArrayTree
) -> Iterator[tuple[Any, ...]]:
    """Yields the jitted train step and evaluation, each with its abstract arguments.

    `batch_spec` is a pytree like a batch, with (dtype, sequence length) for each array.
    """
    run = program.run
    state = program.abstract
    sharding = batch_sharding(program.mesh)

    def batch(count: int) -> Any:
        rows = run.batch_size // run.grad_accum_steps
        return jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct(
                (count, rows, leaf[1]), leaf[0], sharding=sharding
            ),
            batch_spec,
            is_leaf=lambda x: type(x) is tuple,
        )

    yield program.step, state, batch(run.grad_accum_steps)
    held_out = batch(1)
    if isinstance(tree := held_out.segments_abt, PrefixTree):
        if not isinstance(held_out.targets_abt, PairTargets):  # see `open_held_out`
            held_out = held_out._replace(segments_abt=tree.stops)
    if program.evaluate_each is None:
        yield program.evaluate, program.weights(state), held_out
    else:
        params = state.params if state.ema is None else state.ema
        yield program.evaluate_each, params, held_out, state.frozen
