"""Measures what compressed gossip adds to a train step.

    python -m benchmarks.noloco.gossip_step --part cost
    python -m benchmarks.noloco.gossip_step --part schedule    # needs the CUDA plugin

`cost` times `gpt_tiny`'s step on two replicas with gossip, without its steering and
with no exchange, and the encoding and decoding alone. `schedule` compiles a step for
four H100s in four nodes, and counts the matmuls that run during each permute; nothing
runs on a GPU.
"""

import dataclasses
import os
import time
from typing import Any, Literal

import jax
import jax.numpy as jnp

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from jaxlab import config, overlap
from jaxlab.cli import run_main
from jaxlab.commands._overlap_tune import make_random_batch
from jaxlab.commands.overlap import open_mesh
from jaxlab.optim import low_bit
from jaxlab.overlap.analysis import aot
from jaxlab.system import allocator
from jaxlab.system.flags import parse_options
from jaxlab.training.fit.footprint import abstract_batch
from jaxlab.training.program import build_program

TARGET, ROUNDS = "cuda:h100:4x1", 12
SLOW_LINK = (
    "--xla_gpu_analytical_latency_estimator_options=nic_speed_gbps=0.1,gpus_per_node=1"
)


@dataclasses.dataclass(frozen=True)
class Options:
    """Compressed gossip's cost on CPU, or its schedule on H100s, as JSON."""

    part: Literal["cost", "schedule"] = "cost"
    """the measurement to take"""


def read_schedule() -> dict[str, Any]:
    """Compiles one layer of `gpt_124m`, for links that XLA knows to be slow."""
    os.environ["XLA_FLAGS"] = SLOW_LINK
    flags = "--model.layers 1 --batch-size 8 --grad-accum-steps 1 --optimizer gossip"
    run = config.parse(["gpt_124m", *flags.split()])
    program = build_program(run, 2048, mesh=open_mesh(TARGET, run.mesh))
    with aot.trace_for(program.mesh):
        arguments = program.abstract, abstract_batch(program)
        compiled = overlap.aot_compile(program.step, arguments, TARGET, options={})
    report = overlap.schedule_report(compiled)
    return {
        "matmuls": report.n_dots,
        "matmuls_during_each_permute": [len(x.dots) for x in report.windows],
        "synchronous": len(report.synchronous),
    }


def make_step(optimizer: str) -> Any:
    """Returns a function that takes a step, with the usual batch a replica."""
    flags = f"gpt_tiny --batch-size 16 --mesh.replica 2 --optimizer {optimizer}"
    flags += " --model.layers 4 --model.width 192"
    program = build_program(config.parse(flags.split()), 2048)
    state = jax.tree.map(
        lambda x: jax.device_put(jnp.full(x.shape, 0.01, x.dtype), x.sharding),
        program.abstract,
    )
    batch = make_random_batch(program)

    def step() -> Any:
        nonlocal state
        with jax.set_mesh(program.mesh):
            state, _ = program.step(state, batch)
        return state.params

    return step


def measure_cost() -> dict[str, Any]:
    """Returns a replica's CPU milliseconds, from interleaved rounds."""
    jax.config.update("jax_num_cpu_devices", 2)
    arms = {"no exchange": make_step("noloco"), "gossip": make_step("gossip")}
    arms["unsteered gossip"] = make_step("gossip --optimizer.no-steer")
    leaves = [jax.device_get(x)[0] for x in jax.tree.leaves(arms["gossip"]())]
    leaves, bits = jax.device_put(leaves), config.Gossip.bits
    encode = jax.jit(lambda xs: [low_bit.pack(*low_bit.encode(x, bits)) for x in xs])

    @jax.jit
    def decode(messages: list[jax.Array]) -> list[jax.Array]:
        pairs = zip(messages, leaves, strict=True)
        return [low_bit.decode(*low_bit.unpack(m), bits, x.shape) for m, x in pairs]

    # Each of the two replicas encodes one message, and decodes both.
    arms["coding alone"] = lambda: [*map(decode, [encode(leaves), encode(leaves)] * 2)]
    times = {name: [] for name in arms}
    for name, call in [*arms.items()] * (ROUNDS + 1):
        start = time.process_time()
        jax.block_until_ready(call())
        times[name].append(1000 * (time.process_time() - start) / 2)
    return {name: median_and_range(values[1:]) for name, values in times.items()}


def main(arguments: list[str]) -> None:
    """Prints one measurement."""
    options = parse_options(
        Options, arguments, "python -m benchmarks.noloco.gossip_step"
    )
    jax.config.update("jax_platforms", "cpu")
    result = measure_cost() if options.part == "cost" else read_schedule()
    print_report(result)


if __name__ == "__main__":
    allocator.tune()
    run_main(main)
