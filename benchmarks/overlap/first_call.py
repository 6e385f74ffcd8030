"""Measures the first call of `overlap(step)`, and that of `step`, which compile.

    python -m benchmarks.overlap.first_call > first_call.json     # three minutes

The step is Adam on the layers of `tracing`, unrolled or scanned, with automatic or
explicit axes on 8 CPU devices. Both sides start with JAX's caches empty, and take
turns. Times are the CPU seconds of all threads, and a ratio is the median of the
rounds' ratios.
"""

import dataclasses
import functools
import gc
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from benchmarks.overlap.tracing import TOKENS, WEIGHTS, apply_layer
from jaxlab.cli import run_main
from jaxlab.overlap import Policy, overlap
from jaxlab.system.flags import parse_options

DEVICES = 8
OPTIMIZER = optax.adam(1e-3)


@dataclasses.dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    layers: int = 8
    """transformer layers"""
    rounds: int = 5
    """interleaved rounds"""


def make_arguments(layers: int, is_scanned: bool) -> tuple[Any, ...]:
    """Returns the weights, the optimizer's state and an input."""

    def make_weights(*stack: int) -> dict[str, jax.Array]:
        weights = {}
        for name, (shape, spec) in WEIGHTS.items():
            values = np.full((*stack, *shape), 0.01, np.float32)
            weights[name] = jax.device_put(values, P(*[None] * len(stack), *spec))
        return weights

    if is_scanned:
        weights = make_weights(layers)
    else:
        weights = [make_weights() for _ in range(layers)]
    x = jax.device_put(np.ones((2, 32, 64), np.float32), TOKENS)
    return weights, OPTIMIZER.init(weights), x


def build_step(style: str, is_scanned: bool) -> Callable[..., Any]:
    """Returns the jitted training step."""
    layer = functools.partial(apply_layer, style)

    def compute_loss(weights: Any, x: jax.Array) -> jax.Array:
        if is_scanned:
            x, _ = lax.scan(lambda x, w: (layer(x, w), None), x, weights)
        else:
            x = functools.reduce(layer, weights, x)
        return jnp.mean(x**2)

    @jax.jit
    def step(weights: Any, state: Any, x: jax.Array) -> Any:
        loss, grads = jax.value_and_grad(compute_loss)(weights, x)
        updates, state = OPTIMIZER.update(grads, state)
        return optax.apply_updates(weights, updates), state, loss

    return step


def time_first_call(step: Callable[..., Any], args: tuple[Any, ...]) -> float:
    """Returns the CPU seconds of a call that finds nothing in JAX's caches."""
    jax.clear_caches()
    gc.collect()
    start = time.process_time()
    jax.block_until_ready(step(*args))
    return time.process_time() - start


def measure(style: str, is_scanned: bool, options: Options) -> dict[str, Any]:
    """Times the first call with and without `overlap`."""
    args = make_arguments(options.layers, is_scanned)
    rounds = []
    for _ in range(options.rounds):
        step = build_step(style, is_scanned)
        overlapped = overlap(step, policy=Policy(mode="ring"))
        rounds.append((time_first_call(step, args), time_first_call(overlapped, args)))
    return {
        "jit_seconds": median_and_range([jit for jit, _ in rounds]),
        "overlap_seconds": median_and_range([ours for _, ours in rounds]),
        "ratio": median_and_range([ours / jit for jit, ours in rounds]),
    }


def main(arguments: list[str]) -> None:
    """Measures unrolled and scanned layers, and prints JSON."""
    program = "python -m benchmarks.overlap.first_call"
    options = parse_options(Options, arguments, program)
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", DEVICES)
    jax.config.update("jax_enable_compilation_cache", False)
    results = dataclasses.asdict(options)
    for style, kind in {
        "automatic": AxisType.Auto,
        "explicit": AxisType.Explicit,
    }.items():
        with jax.set_mesh(jax.make_mesh((DEVICES,), ("t",), (kind,))):
            results[style] = {
                "unrolled": measure(style, False, options),
                "scanned": measure(style, True, options),
            }
    print_report(results)


if __name__ == "__main__":
    run_main(main)
