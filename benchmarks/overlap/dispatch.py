"""Measures the host's time for a call of `overlap(step)`, and for one of `step`.

    python -m benchmarks.overlap.dispatch > dispatch.json     # a minute

The step has one tensor-parallel MLP on 4 CPU devices, and returns a donated state of
many small arrays. Both sides take turns, and each continues from its own results. Times
are the CPU milliseconds of the calling thread; the devices are idle when a call starts.
"""

import dataclasses
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from flax import nnx
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.overlap import Policy, overlap
from jaxlab.system.flags import parse_options

DEVICES = 4
WIDTH = 16
WARM_UP_CALLS = 3


@dataclasses.dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    arrays: int = 870
    """arrays in the state, as in Flax's Gemma example"""
    rounds: int = 15
    """interleaved rounds"""
    calls: int = 10
    """calls of each side in a round"""
    equinox: bool = False
    """also time Equinox's filter_jit, which needs the extra `peers`"""


class Model(nnx.Module):
    """Holds each array of the state in a variable."""

    def __init__(self, weights: dict[str, jax.Array]):
        self.weights = nnx.Dict({name: nnx.Param(w) for name, w in weights.items()})


def make_weights(count: int) -> dict[str, jax.Array]:
    """Returns matrices that are sharded along their columns and rows in turn."""
    specs = P(None, "tensor"), P("tensor")
    values = np.eye(WIDTH, dtype=np.float32)
    return {f"w{i}": jax.device_put(values, specs[i % 2]) for i in range(count)}


def update_tree(weights: Any, x: jax.Array, rate: float) -> tuple[Any, jax.Array]:
    """Applies the MLP, and changes its first matrix."""
    hidden = lax.with_sharding_constraint(x, P()) @ weights["w0"]
    y = lax.with_sharding_constraint(hidden @ weights["w1"], P("tensor"))
    return weights | {"w0": weights["w0"] * (1 - rate)}, y


def update_model(model: Model, x: jax.Array, rate: float) -> tuple[None, jax.Array]:
    """Is `update_tree` for a module, which it changes in place."""
    weights = {name: w[...] for name, w in model.weights.items()}
    weights, y = update_tree(weights, x, rate)
    model.weights["w0"].set_value(weights["w0"])
    return None, y


def make_timer(step: Callable[..., Any], state: Any) -> Callable[[int], float]:
    """Returns a function that calls a step, and returns the milliseconds per call."""
    x = jax.device_put(np.ones((WIDTH, WIDTH), np.float32), P("tensor"))

    def time_calls(calls: int) -> float:
        nonlocal state
        seconds = 0.0
        for _ in range(calls):
            start = time.thread_time()
            new_state, y = step(state, x, 1e-3)
            seconds += time.thread_time() - start
            y.block_until_ready()
            if new_state is not None:
                state = new_state
        return 1e3 * seconds / calls

    time_calls(WARM_UP_CALLS)
    return time_calls


def measure(
    step: Callable[..., Any], make_state: Callable[[], Any], options: Options
) -> dict[str, Any]:
    """Times a jitted step with and without `overlap`."""
    overlapped = overlap(step, policy=Policy(mode="ring"), on_skip="error")
    time_jit = make_timer(step, make_state())
    time_overlap = make_timer(overlapped, make_state())
    rounds = [
        (time_jit(options.calls), time_overlap(options.calls))
        for _ in range(options.rounds)
    ]
    return {
        "jit_ms": median_and_range([jit for jit, _ in rounds]),
        "overlap_ms": median_and_range([ours for _, ours in rounds]),
        "ratio": median_and_range([ours / jit for jit, ours in rounds]),
    }


def main(arguments: list[str]) -> None:
    """Measures `jax.jit` and `nnx.jit`, and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.overlap.dispatch")
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", DEVICES)
    results = dataclasses.asdict(options)
    with jax.set_mesh(jax.make_mesh((DEVICES,), ("tensor",), (AxisType.Auto,))):
        results["jax.jit"] = measure(
            jax.jit(update_tree, donate_argnums=0),
            lambda: make_weights(options.arrays),
            options,
        )
        results["nnx.jit"] = measure(
            nnx.jit(update_model, donate_argnums=0),
            lambda: Model(make_weights(options.arrays)),
            options,
        )
        if options.equinox:
            import equinox as eqx

            results["eqx.filter_jit"] = measure(
                eqx.filter_jit(update_tree),
                lambda: make_weights(options.arrays),
                options,
            )
    print_report(results, "flax", "equinox")


if __name__ == "__main__":
    run_main(main)
