"""Compiles, runs and times one candidate, in step with the job's other processes."""

import re
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxlab.overlap.tuning import comparison
from jaxlab.overlap.tuning.consensus import RejectedError, run_on_devices, run_on_hosts


class Workload(NamedTuple):
    """The arguments that all candidates are called with, and the outputs to check."""

    abstract: tuple[Any, ...]
    """The arguments, or their shapes and shardings."""
    make_args: Callable[[Any], tuple[Any, ...]]
    """`make_args(donated)` returns the arguments, with the same values each time.
    `donated` has their tree structure, and is True for each array that the call will
    donate."""
    select: Callable[[Any], Any] = lambda outputs: outputs
    """Returns the part of the outputs to compare."""


class Trial(NamedTuple):
    """A compiled candidate."""

    name: str
    compiled: Any
    compile_seconds: float


def compile_trial(name: str, lowered: Any) -> Trial:
    """Compiles a lowered step on all processes, or raises RejectedError."""
    start = time.monotonic()
    compiled = run_on_hosts(lowered.compile)
    return Trial(name, compiled, time.monotonic() - start)


def count_bytes(trial: Trial, *, arguments: bool) -> int:
    """Returns the compiler's estimate of a call's bytes per device; 0 if unavailable.

    It counts temporaries and outputs, and also the arguments if `arguments` is true.
    """
    sizes = trial.compiled.memory_analysis()
    if sizes is None:
        return 0
    outputs = sizes.output_size_in_bytes - sizes.alias_size_in_bytes
    total = sizes.temp_size_in_bytes + outputs
    if arguments:
        total += sizes.argument_size_in_bytes
    return total


def measure_free_bytes() -> int | None:
    """Returns the free memory of this process's fullest device; None if unknown."""
    devices = jax.local_devices()
    if devices[0].platform == "cpu":
        path = Path("/proc/meminfo")
        text = path.read_text() if path.exists() else ""
        available = re.search(r"MemAvailable:\s*(\d+) kB", text)
        return int(available[1]) * 1024 // len(devices) if available else None
    stats = [device.memory_stats() or {} for device in devices]
    free = [x["bytes_limit"] - x["bytes_in_use"] for x in stats if x.get("bytes_limit")]
    return min(free, default=None)


def record_call(
    trial: Trial,
    workload: Workload,
    *,
    noise: float = 0.0,
    like: Trial | None = None,
) -> comparison.Call:
    """Runs a trial once, and copies its values to the host.

    Args:
        trial: the compiled step.
        workload: its arguments.
        noise: the relative size of a perturbation of the arguments.
        like: the baseline, if `trial` is a candidate. Outputs are then resharded as
            the baseline's, and the inputs are not recorded.

    Raises:
        RejectedError: the step does not fit in memory or fails, on any process.
    """
    args = run_on_devices(partial(_place_args, trial, workload, noise))
    if like is not None:
        # Check first: a process that ran out of memory during the call would leave the
        # other processes waiting in a collective.
        run_on_hosts(partial(_check_memory, trial))

    def call() -> comparison.Call:
        inputs = comparison.digest(args) if like is None else {}
        outputs = jax.block_until_ready(trial.compiled(*args))
        if like is not None:
            outputs = jax.device_put(outputs, like.compiled.output_shardings)
        return comparison.Call(inputs, comparison.digest(workload.select(outputs)))

    return run_on_devices(call)


def time_call(trial: Trial, workload: Workload) -> float:
    """Returns the seconds of one call on this process, or raises RejectedError."""
    # This ends in a barrier, so that all processes start the call together.
    args = run_on_devices(partial(_place_args, trial, workload))

    def call() -> float:
        start = time.perf_counter()
        outputs = jax.block_until_ready(trial.compiled(*args))
        seconds = time.perf_counter() - start
        del outputs  # freeing them is not part of the step
        return seconds

    return run_on_devices(call)


def _place_args(trial: Trial, workload: Workload, noise: float = 0.0) -> Any:
    """Returns new arguments, on the devices and with the shardings of a trial."""
    donated = jax.tree.map(lambda info: info.donated, trial.compiled.args_info[0])
    leaves, tree = jax.tree.flatten(workload.make_args(donated))
    shardings = tree.flatten_up_to(trial.compiled.input_shardings[0])
    for i, sharding in enumerate(shardings):  # one by one, to bound the memory
        # An argument that the program does not use has no sharding.
        if sharding is not None or not isinstance(leaves[i], jax.Array):
            leaves[i] = jax.device_put(leaves[i], sharding)
        if noise:
            leaves[i] = comparison.perturb(leaves[i], noise)
    return jax.block_until_ready(tree.unflatten(leaves))


def _check_memory(trial: Trial) -> None:
    needed = count_bytes(trial, arguments=False)
    free = measure_free_bytes()
    if free is not None and needed > free:
        raise RejectedError(
            f"out of memory: needs {needed / 2**20:,.0f} MiB more on each device, and "
            f"{free / 2**20:,.0f} MiB are free"
        )
