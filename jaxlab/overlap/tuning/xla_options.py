"""XLA options that are candidates for tuning, and their merge with the user's.

With the windowed einsum's options, jax 0.12.1 compiles an MLP's gradient for H100s to
permutes if the activations are [batch, sequence, width], and fails for [tokens, width].
jax 0.10.2 keeps its all-gathers and reduce-scatters.
"""

import functools
import os
from typing import Any

import jax

# From MaxText's benchmarks/xla_flags_library.py and its GPU scripts.
MAXTEXT: dict[str, dict[str, Any]] = {
    "tpu": {
        "xla_tpu_scoped_vmem_limit_kib": 98304,
        "xla_tpu_enable_async_collective_fusion": True,
        "xla_tpu_enable_async_collective_fusion_fuse_all_gather": True,
        "xla_tpu_enable_async_collective_fusion_multiple_steps": True,
        "xla_tpu_overlap_compute_collective_tc": True,
        "xla_enable_async_all_gather": True,
        "xla_tpu_enable_data_parallel_all_reduce_opt": True,
        "xla_tpu_data_parallel_opt_different_sized_ops": True,
    },
    "tpu:v5p": {
        "xla_tpu_scoped_vmem_limit_kib": 98304,
        "xla_tpu_enable_async_collective_fusion": False,
        "xla_tpu_overlap_compute_collective_tc": True,
        "xla_enable_async_all_gather": True,
        "xla_tpu_enable_data_parallel_all_reduce_opt": True,
        "xla_tpu_data_parallel_opt_different_sized_ops": True,
    },
    "cuda": {
        "xla_gpu_enable_latency_hiding_scheduler": True,
        "xla_gpu_enable_triton_gemm": False,
        "xla_gpu_all_reduce_combine_threshold_bytes": 2**30,
        "xla_gpu_all_gather_combine_threshold_bytes": 2**27,
        "xla_gpu_reduce_scatter_combine_threshold_bytes": 2**27,
        "xla_gpu_enable_pipelined_all_gather": True,
        "xla_gpu_enable_pipelined_reduce_scatter": True,
        "xla_gpu_enable_pipelined_all_reduce": True,
        "xla_gpu_enable_while_loop_double_buffering": True,
        "xla_gpu_enable_all_gather_combine_by_dim": False,
        "xla_gpu_enable_reduce_scatter_combine_by_dim": False,
        "xla_disable_hlo_passes": "rematerialization",
    },
}
"""XLA options by target prefix, as jax 0.10 spells them; the longest match wins."""
COPY_ENGINES = {
    "xla_gpu_collective_permute_mode": "COLLECTIVES_PEER_MEMORY",
    "xla_gpu_use_memcpy_local_p2p": True,
    "xla_gpu_collective_permute_connected_components": True,
}
"""Sends permutes by a GPU's copy engines instead of NCCL. The first option has replaced
the second for permutes. XLA applies it only if one process has all devices of the
permute's clique, which the third reduces from the whole job to the ring
(xla/backends/gpu/runtime/collective_permute_thunk.cc). It is never a default, because
an earlier implementation gave wrong results (github.com/openxla/xla/issues/19555)."""
WINDOWED_EINSUM = {
    "xla_gpu_threshold_for_windowed_einsum_mib": 0,
    "xla_gpu_multi_streamed_windowed_einsum": True,
}
"""Makes XLA's partitioner emit its own collective matmuls, for any size (NVIDIA's
JAX-Toolbox, GPU_performance.md). It fails on some programs, which `tune` reports."""
SYMMETRIC_MEMORY: dict[str, dict[str, Any]] = {
    "symmetric-buffers": {"xla_gpu_experimental_enable_nccl_symmetric_buffers": True},
    "symmetric-gather": {"xla_gpu_all_gather_mode": "COLLECTIVES_SYMMETRIC_MEMORY"},
}
"""XLA's own collectives on memory that all GPUs of a group can address, by candidate.
The first registers their buffers with NCCL as symmetric. With the second, an all-gather
writes into its peers' buffers, if one process has all of its devices
(xla/backends/gpu/runtime/all_gather_thunk.cc)."""
_PASSES = "xla_disable_hlo_passes"


def maxtext_options(platform: str, device_kind: str = "") -> dict[str, Any]:
    """Returns MaxText's options for a kind of `jax.Device`; {} on CPU.

    Options that the user has set in the environment are omitted, so those take effect.
    """
    options = _spell_gpu_options() if platform in ("gpu", "cuda") else {}
    if platform == "tpu":
        is_v5p = device_kind.strip().lower() in ("tpu v5", "tpu v5p")
        options = MAXTEXT["tpu:v5p" if is_v5p else "tpu"]
    given = {flag.lstrip("-").partition("=")[0] for flag in read_flags()}
    return {name: value for name, value in options.items() if name not in given}


def list_symmetric_modes() -> dict[str, dict[str, Any]]:
    """Returns the entries of `SYMMETRIC_MEMORY` that the installed XLA accepts."""
    return {name: x for name, x in SYMMETRIC_MEMORY.items() if _is_known(x)}


def merge_options(defaults: dict[str, Any], own: dict[str, Any]) -> dict[str, Any]:
    """Returns the XLA options `defaults`, merged with the user's `own` options.

    A default is dropped if the user has set the same option, in `own` or in the
    environment's flags. The list of disabled passes is the exception: the result
    disables the passes of both.
    """
    parts = (flag.lstrip("-").partition("=") for flag in read_flags())
    flags = {name: value for name, _, value in parts}
    merged = {k: v for k, v in defaults.items() if k not in flags} | own
    if _PASSES in defaults:
        passes = f"{(flags | own).get(_PASSES, '')},{defaults[_PASSES]}".split(",")
        merged[_PASSES] = ",".join(dict.fromkeys(filter(None, passes)))
    return merged


def read_flags() -> list[str]:
    """Returns the compiler flags that are set in the environment."""
    names = "XLA_FLAGS", "LIBTPU_INIT_ARGS"
    return [flag for name in names for flag in os.environ.get(name, "").split()]


@functools.cache
def _spell_gpu_options() -> dict[str, Any]:
    """Returns the GPU options that the installed XLA has, in its spelling."""
    options: dict[str, Any] = {}
    for name, value in MAXTEXT["cuda"].items():
        spellings = [{name: value}]
        if collective := name.partition("enable_pipelined_")[2]:  # an enum in jax 0.12
            on = "COLLECTIVE_PIPELINING_MODE_ON"
            spellings.insert(0, {f"xla_gpu_pipeline_{collective}": on})
        options |= next(filter(_is_known, spellings), {})
    return options


def _is_known(option: dict[str, Any]) -> bool:
    try:
        with jax.set_mesh(None):
            jax.jit(lambda: 0, compiler_options=option).lower().compile()
    except jax.errors.JaxRuntimeError:
        return False
    return True
