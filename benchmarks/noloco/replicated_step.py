"""Measures what `replicate_step` adds to a user's own step.

    python -m benchmarks.noloco.replicated_step --part dispatch
    python -m benchmarks.noloco.replicated_step --part schedule  # needs the CUDA plugin

`dispatch` times the calls of a step with 160 arrays of four elements, beside a plain
`jit` of the same program. `schedule` compiles an MLP's step for
four H100s in four nodes, and counts the matmuls that run during each permute.
"""

import dataclasses
import os
import time
from collections.abc import Callable
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from benchmarks.noloco.gossip_step import SLOW_LINK, TARGET
from jaxlab import optim, overlap
from jaxlab.cli import run_main
from jaxlab.overlap.analysis import aot
from jaxlab.overlap.analysis.hlo_collectives import collectives
from jaxlab.system.flags import parse_options

REPLICAS = 4
LAYERS = 31
"""With NoLoCo and Adam a layer has five arrays, and five more are common to all."""
ROUNDS = 15
CALLS = 200
OVERLAP_LIMIT = "--xla_gpu_experimental_parallel_collective_overlap_limit=4"


@dataclasses.dataclass(frozen=True)
class Options:
    """The replicated step's dispatch time on CPU, or its schedule on H100s, as JSON."""

    part: Literal["dispatch", "schedule"] = "dispatch"
    """the measurement to take"""


def measure_dispatch() -> dict[str, Any]:
    """Returns the microseconds of a call, from interleaved rounds."""
    jax.config.update("jax_num_cpu_devices", REPLICAS)
    mesh = Mesh(np.array(jax.devices()), ("replica",))
    tx = optim.noloco(optax.adam(0.1), axis_size=REPLICAS)
    params = {f"layer{i}": jnp.ones(4) for i in range(LAYERS)}
    state = params, tx.init(params)
    batch = jax.device_put(np.ones((8, 4)), NamedSharding(mesh, jax.P("replica")))

    @jax.jit(donate_argnums=(0, 1))
    def step(params: Any, opt_state: Any, x: jax.Array) -> Any:
        grads = jax.tree.map(lambda w: w - x.mean(), params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, x.mean()

    def make_loop(step: Callable[..., Any], state: Any) -> Callable[[], np.ndarray]:
        def loop() -> np.ndarray:
            nonlocal state
            start = np.array([time.thread_time(), time.perf_counter()])
            for _ in range(CALLS):
                *state, loss = step(*state, batch)
                jax.block_until_ready(loss)
            return 1e6 * ([time.thread_time(), time.perf_counter()] - start) / CALLS

        return loop

    # Under another `jit`, the program is the same, but none of the wrapper's code runs.
    baseline = jax.jit(optim.replicate_step(step, mesh), donate_argnums=(0, 1))
    arms = {
        "jit": make_loop(baseline, optim.replicate_state(state, mesh)),
        "replicate_step": make_loop(optim.replicate_step(step, mesh), state),
    }
    times = {name: [] for name in arms}
    for name, loop in [*arms.items()] * (ROUNDS + 1):
        times[name].append(loop())
    times["ratio"] = list(np.divide(times["replicate_step"], times["jit"]))
    results: dict[str, Any] = {"arrays": len(jax.tree.leaves((state, batch)))}
    for i, clock in enumerate(("calling_thread", "wall")):
        results[clock] = {
            name: median_and_range([float(x[i]) for x in values[1:]])
            for name, values in times.items()
        }
    return results


def read_schedule() -> dict[str, Any]:
    """Compiles the step for links that XLA knows to be slow."""
    os.environ["XLA_FLAGS"] = f"{SLOW_LINK} {OVERLAP_LIMIT}"
    mesh = overlap.target_mesh(TARGET, {"replica": REPLICAS})
    tx = optim.compressed_gossip(optax.adamw(1e-3, b1=0), axis_size=REPLICAS)

    def compute_loss(params: list[jax.Array], x: jax.Array) -> jax.Array:
        for w in params:
            x = jnp.tanh(x @ w)
        return jnp.mean(x**2)

    def step(params: Any, opt_state: Any, x: jax.Array) -> Any:
        loss, grads = jax.value_and_grad(compute_loss)(params, x)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, loss

    def describe(shape: tuple[int, ...], dtype: Any, *axes: str) -> Any:
        sharding = NamedSharding(mesh, jax.P(*axes))
        return jax.ShapeDtypeStruct(shape, dtype, sharding=sharding)

    params = [jax.ShapeDtypeStruct((2048, 2048), jnp.float32)] * 4
    state = optim.map_replicas(
        lambda x: optim.Replicas(describe((REPLICAS, *x.shape), x.dtype, "replica")),
        lambda x: describe(x.shape, x.dtype),
        (params, jax.eval_shape(tx.init, params)),
    )
    arguments = *state, describe((8192, 2048), jnp.float32, "replica")
    with aot.trace_for(mesh):
        replicated = jax.jit(optim.replicate_step(step, mesh))
        compiled = overlap.aot_compile(replicated, arguments, TARGET, options={})
    report = overlap.schedule_report(compiled)
    return {
        "matmuls": report.n_dots,
        "matmuls_during_each_permute": [len(x.dots) for x in report.windows],
        "synchronous": len(report.synchronous),
        "collectives": [
            (x.kind, x.bytes) for x in collectives(compiled.as_text() or "")
        ],
    }


def main(arguments: list[str]) -> None:
    """Prints one measurement."""
    options = parse_options(
        Options, arguments, "python -m benchmarks.noloco.replicated_step"
    )
    jax.config.update("jax_platforms", "cpu")
    print_report(measure_dispatch() if options.part == "dispatch" else read_schedule())


if __name__ == "__main__":
    run_main(main)
