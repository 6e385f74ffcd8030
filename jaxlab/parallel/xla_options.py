"""XLA options for GPUs: overlap of the partitioner's collectives, and determinism."""

import os
import re
from typing import Any

import jax

from jaxlab.parallel._compat import pipelining_option

PIPELINED = ("all_reduce", "reduce_scatter")
"""The collectives of a layer's gradient, which then run during the next layer of a
scan. Pipelining all-gathers too, as MaxText does, exposes more of them and takes more
memory (docs/results/clusters.md)."""
DOUBLE_BUFFERING = "xla_gpu_enable_while_loop_double_buffering"
DISABLED_PASSES = "xla_disable_hlo_passes"


def gpu_compiler_options(mesh: jax.sharding.Mesh) -> dict[str, Any]:
    """Returns `jax.jit` compiler options for a train step; {} unless on several GPUs.

    Options that the user has set in `XLA_FLAGS` are omitted, so those take effect.
    """
    if mesh.devices.flat[0].platform != "gpu" or mesh.size == 1:
        return {}
    flags = os.environ.get("XLA_FLAGS", "")
    options = {}
    for collective in PIPELINED:
        if f"pipelined_{collective}" in flags or f"pipeline_{collective}" in flags:
            continue
        options |= pipelining_option(collective)
    # Without it, a reduce-scatter that an all-reduce over `data` follows stays exposed.
    # It takes memory, so other meshes do without.
    hybrid = mesh.shape["data"] > 1 and mesh.shape["fsdp"] > 1
    if hybrid and DOUBLE_BUFFERING not in flags:
        options[DOUBLE_BUFFERING] = True
    return options


def concurrent_permute_options(mesh: jax.sharding.Mesh) -> dict[str, Any]:
    """Returns the option that lets a GPU send to gossip's four neighbors at once."""
    name = "xla_gpu_experimental_parallel_collective_overlap_limit"
    is_unset = name not in os.environ.get("XLA_FLAGS", "")
    return {name: 4} if mesh.devices.flat[0].platform == "gpu" and is_unset else {}


def disable_remat_pass(
    options: dict[str, Any], mesh: jax.sharding.Mesh
) -> dict[str, Any]:
    """Returns `options`, with which XLA adds no rematerialization of its own on a GPU.

    It would repeat matmuls in a step that needs over three quarters of the memory.
    """
    if mesh.devices.flat[0].platform != "gpu":
        return options
    # An option replaces the flag, so it must repeat the user's passes.
    flags = re.findall(rf"--{DISABLED_PASSES}=(\S+)", os.environ.get("XLA_FLAGS", ""))
    passes = [*flags[-1:], options.get(DISABLED_PASSES), "rematerialization"]
    return options | {DISABLED_PASSES: ",".join(dict.fromkeys(filter(None, passes)))}


def has_local_gpu_rings(mesh: jax.sharding.Mesh) -> bool:
    """Returns whether the devices along `tensor` are GPUs of a single process."""
    if mesh.devices.flat[0].platform != "gpu":
        return False
    grid = mesh.devices.reshape(*mesh.shape.values())
    axis = [*mesh.shape].index("tensor")
    rings = grid.swapaxes(axis, -1).reshape(-1, grid.shape[axis])
    return all(len({d.process_index for d in ring}) == 1 for ring in rings)


def deterministic_options(mesh: jax.sharding.Mesh) -> dict[str, Any]:
    """Returns the options that make a program repeatable; CPUs and TPUs need none.

    They exclude kernels with atomic additions, and autotuning, whose timings may select
    another kernel after a restart (XLA's documentation, "Determinism").
    """
    if mesh.devices.flat[0].platform != "gpu":
        return {}
    return {"xla_gpu_deterministic_ops": True, "xla_gpu_autotune_level": 0}


def step_compiler_options(mode: str, mesh: jax.sharding.Mesh) -> dict[str, Any]:
    """Returns the options of a `parallel.overlap` that leaves collectives to XLA."""
    if mode == "maxtext":
        from jaxlab.overlap.tuning.xla_options import maxtext_options

        device = mesh.devices.flat[0]
        return maxtext_options(device.platform, device.device_kind)
    return {} if mode == "xla" else gpu_compiler_options(mesh)
