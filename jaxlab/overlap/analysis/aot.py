"""Ahead-of-time compilation for TPUs and GPUs without the hardware.

It uses libtpu or the CUDA PJRT plugin. The result cannot run, but
`jaxlab.overlap.schedule_report` can analyze it.
"""

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh

from jaxlab.overlap._compat import (
    absent_gpu_options,
    assume_cudnn,
    load_libtpu,
    skip_cache_writes,
)
from jaxlab.system.device_specs import read_compute_capability

# NVIDIA H100 SXM5 80 GB, from NVIDIA's data sheet and the limits of compute capability
# 9.0 in the CUDA programming guide. `GPUSpec` has the other properties.
_H100 = {
    "fpus_per_core": 128,
    "clock_rate_ghz": 1.98,
    "l2_cache_size": 50 * 2**20,
    "threads_per_warp": 32,
    "threads_per_block_limit": 1024,
    "registers_per_core_limit": 65536,
    "registers_per_block_limit": 65536,
    "shared_memory_per_block": 48 * 2**10,
    "block_dim_limit_x": 2**31 - 1,
    "block_dim_limit_y": 65535,
    "block_dim_limit_z": 65535,
    "thread_dim_limit_x": 1024,
    "thread_dim_limit_y": 1024,
    "thread_dim_limit_z": 64,
    "device_address_bits": 64,
}


class GPUSpec(NamedTuple):
    """The properties in which GPUs differ for the compiler; sources as for `_H100`."""

    name: str
    capability: tuple[int, int]
    memory_gib: float
    """Without the part that ECC takes of GDDR memory."""
    bandwidth_gb: float
    cores: int
    threads_per_core: int
    shared_kib: int
    """Shared memory that a block may request."""
    nvlinks: int = 0


GPUS = {
    "t4": GPUSpec("Tesla T4", (7, 5), 15, 320, 40, 1024, 64),
    "l4": GPUSpec("NVIDIA L4", (8, 9), 22.5, 300, 58, 1536, 99),
    "rtx4090": GPUSpec("NVIDIA GeForce RTX 4090", (8, 9), 24, 1008, 128, 1536, 99),
    "a100-40gb": GPUSpec("NVIDIA A100-SXM4-40GB", (8, 0), 40, 1555, 108, 2048, 163, 12),
    "a100": GPUSpec("NVIDIA A100-SXM4-80GB", (8, 0), 80, 2039, 108, 2048, 163, 12),
    "h100": GPUSpec("NVIDIA H100 80GB HBM3", (9, 0), 80, 3352.32, 132, 2048, 227, 18),
    "h200": GPUSpec("NVIDIA H200", (9, 0), 139.7, 4800, 132, 2048, 227, 18),
}


def find_gpu(target: str) -> GPUSpec | None:
    """Returns the GPU of a target such as "cuda:h100:8"; None for any other target."""
    match = re.fullmatch(r"cuda:([\w-]+):([1-9]\d*x)?[1-9]\d*", target)
    return match and (GPUS.get(match[1]) or GPUS.get(f"rtx{match[1]}"))


def target_mesh(target: str, axes: dict[str, int]) -> Mesh:
    """Returns a mesh of compile-only devices, for `aot_compile`.

    A TPU target loads libtpu, and sets its variables `TPU_SKIP_MDS_QUERY` and
    `ALLOW_MULTIPLE_LIBTPU_LOAD` unless they are set. Both last as long as the process.

    Args:
        target: "tpu:v5e:2x4" (a libtpu topology; needs libtpu), "cuda:h100:8" (GPUs
            of one node; needs the CUDA PJRT plugin) or "cuda:h100:4x8" (four such
            nodes). The GPUs are t4, l4, rtx4090, a100-40gb, a100, h100 and h200.
        axes: axis sizes by name. Their product must be the number of devices.

    Raises:
        ValueError: for an unknown target or mismatched axes.
        RuntimeError: if the compiler is not installed.
    """
    devices = _devices(target)
    if int(np.prod(list(axes.values()))) != len(devices):
        raise ValueError(f"axes {axes} do not multiply to {len(devices)} of {target}")
    grid = np.array(devices).reshape(tuple(axes.values()))
    return Mesh(grid, tuple(axes), axis_types=(jax.sharding.AxisType.Auto,) * len(axes))


@contextlib.contextmanager
def trace_for(mesh: Mesh) -> Iterator[None]:
    """Sets a `target_mesh`, and selects the kernels that its devices would get.

    For commands only: it replaces JAX's checks of cuDNN, for all threads.
    """
    device = mesh.devices.flat[0]
    with jax.set_mesh(mesh), contextlib.ExitStack() as libraries:
        if capability := read_compute_capability(device):
            libraries.enter_context(assume_cudnn(capability))
            libraries.enter_context(jax.default_device(device))  # tokamax reads it
        yield


def _devices(target: str) -> list[Any]:
    from jax.experimental import topologies

    platform, _, rest = target.partition(":")
    kind, _, shape = rest.partition(":")
    if platform == "tpu" and shape:
        options: dict[str, Any] = {"topology_name": rest}
        os.environ.setdefault("TPU_SKIP_MDS_QUERY", "1")  # there is no metadata server
        # Nothing runs on a device, so several processes may compile at once.
        os.environ.setdefault("ALLOW_MULTIPLE_LIBTPU_LOAD", "1")
        load_libtpu()
    elif gpu := find_gpu(target):
        nodes, _, gpus = shape.rpartition("x")
        options = {
            "topology_name": kind,
            "topology": f"{nodes or 1}x1x{gpus}",
            "target_config": _gpu_description(gpu),
        }
    else:
        raise ValueError(
            f"unknown target {target!r}: choose tpu:<kind>:<topology> such as "
            f"tpu:v5e:2x4, or cuda:h100:<devices>; the GPUs are {', '.join(GPUS)}"
        )
    try:
        topology = topologies.get_topology_desc(platform=platform, **options)
    except Exception as error:
        reason = str(error).strip().splitlines()[0]
        extra = "tpu" if platform == "tpu" else "gpu"
        raise RuntimeError(
            f"cannot compile for {target}: {reason} (the extras jaxlab[{extra}] and "
            "jaxlab[peers] have its compiler, which needs no device)"
        ) from error
    return topology.devices


def _gpu_description(gpu: GPUSpec) -> str:
    """Formats XLA's GpuTargetConfig as a text proto."""
    reserved_kib = int(gpu.capability >= (8, 0))
    fields = _H100 | {
        "core_count": gpu.cores,
        "memory_bandwidth": round(gpu.bandwidth_gb * 1e9),
        "device_memory_size": round(gpu.memory_gib * 2**30),
        "threads_per_core_limit": gpu.threads_per_core,
        "shared_memory_per_block_optin": gpu.shared_kib * 2**10,
        "shared_memory_per_core": (gpu.shared_kib + reserved_kib) * 2**10,
    }
    lines = "".join(f"  {name}: {value}\n" for name, value in fields.items())
    major, minor = gpu.capability
    rest = (
        "feature_extension: ACCELERATED_FEATURES" if major == 9 else f"minor: {minor}"
    )
    return (
        f"gpu_device_info {{\n{lines}"
        f"  cuda_compute_capability {{ major: {major} {rest} }}\n"
        f'  device_vendor: "NVIDIA Corporation"\n  name: "{gpu.name}"\n'
        '  driver_version: "13.0.0"\n  runtime_version: "12.8.0"\n'
        '  compile_time_toolkit_version: "12.8.0"\n  dnn_version: "9.10.0"\n'
        f"  device_interconnect_info {{ active_links: {gpu.nvlinks} }}\n}}\n"
        'platform_name: "CUDA"\ndnn_version_info { major: 9 minor: 10 patch: 0 }\n'
        f'device_description_str: "{gpu.name}"\n'
    )


def compiler_options(target: str) -> dict[str, Any]:
    """Returns the XLA options that preserve the overlap on this target.

    On GPU, they disable a pass that merges a ring's matmuls, enable the latency-hiding
    scheduler, and allow the two concurrent transfers of an all-gather's backward pass.
    TPUs need none; a larger `xla_tpu_scoped_vmem_limit_kib` barely changes a ring's
    cycles. Nor do CPUs, where the ring itself orders its operations.

    Examples:
        >>> from jaxlab.overlap import compiler_options
        >>> compiler_options("cuda")["xla_disable_hlo_passes"]
        'dot-merger'
    """
    if target.startswith("cuda"):
        return {
            "xla_disable_hlo_passes": "dot-merger",
            "xla_gpu_enable_latency_hiding_scheduler": True,
            "xla_gpu_experimental_parallel_collective_overlap_limit": 2,
        }
    return {}


def aot_compile(
    fn: Callable[..., Any],
    avals: tuple[Any, ...],
    target: str,
    *,
    options: dict[str, Any] | None = None,
) -> jax.stages.Compiled:
    """Compiles `fn` ahead of time for `schedule_report`. The result cannot run.

    Args:
        fn: the function, jitted or not.
        avals: `jax.ShapeDtypeStruct`s sharded over `target_mesh(target, ...)`.
        target: see `target_mesh`.
        options: XLA options; None: `compiler_options(target)`. GPU autotuning is
            disabled by default, since it needs the device.
    """
    options = dict(compiler_options(target) if options is None else options)
    if target.startswith("cuda"):
        options = absent_gpu_options() | options
    jitted = fn if hasattr(fn, "lower") else jax.jit(fn)
    lowered = jitted.lower(*avals)
    with skip_cache_writes():
        return lowered.compile(compiler_options=options or None)
