"""Differences between JAX versions (0.10.2 to 0.12.2), and uses of JAX internals.

These are the private names, and what happens if a release lacks them:

- `get_concrete_mesh` gives the mesh's devices under `jit`. Without it, kernels and cost
  models are chosen for the first local device.
- `_cache_write` and `put_executable_and_time` cache the programs of every process of a
  CPU job. Without them, all but process 0 compile again after a restart.
- `num_available_tpu_chips_and_device_id` finds a TPU without libtpu. Without it, there
  is no warning about an unused TPU.
- `generate_pjrt_gpu_plugin_options` gives the settings of the GPU's allocator. Without
  it, a dry run assumes that JAX takes three quarters of a GPU.
"""

import contextlib
import functools
import os
import warnings
from pathlib import Path
from typing import Any

import jax

from jaxlab.system.coordination import get_process_position
from jaxlab.system.files import require_local
from jaxlab.system.private_names import find_private


def use_compilation_cache() -> None:
    """Enables the persistent compilation cache, unless the user has configured one.

    This configures the process for good, so only commands and whole jobs call it, after
    they have connected their processes.

    A GPU job of several processes gets none. XLA divides autotuning among them, so if
    only some found a program in their host's cache, the others would wait for a day.
    """
    # jax 0.12 cannot serialize a program that calls oneDNN; it is recompiled.
    message = "Error writing persistent compilation cache entry .*bad_alloc"
    warnings.filterwarnings("ignore", message)
    index, processes = get_process_position()
    has_own_keys = jax.__version_info__ < (0, 12, 2)
    if index > 0 and has_own_keys and jax.default_backend() == "cpu":
        _write_cache_from_this_process()
    if processes > 1 and jax.default_backend() == "gpu":
        return
    if jax.config.jax_compilation_cache_dir is None:  # pyright: ignore
        home = os.environ.get("JAXLAB_CACHE", "~/.cache/jaxlab")
        home = require_local(home, "JAXLAB_CACHE")
        jax.config.update("jax_compilation_cache_dir", str(home / "xla"))
        jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.5)


def _write_cache_from_this_process() -> None:
    """Makes a later process of a CPU job write to the persistent compilation cache.

    JAX writes on process 0 only, expecting the others to find its entries. On CPU they
    do not before jax 0.12.2, because the key includes the topology as each process sees
    it. After a restart all other processes would recompile while process 0 waits.
    Entries are named by their keys, so no two processes write the same file.
    """
    compiler = find_private("jax._src.compiler")
    put = find_private("jax._src.compilation_cache:put_executable_and_time")
    if not hasattr(compiler, "_cache_write") or put is None:
        return  # restarts are slower

    def write(
        key: str, seconds: float, module: str, backend: Any, executable: Any, *rest: Any
    ) -> None:
        min_seconds = jax.config.jax_persistent_cache_min_compile_time_secs  # pyright: ignore
        has_callbacks = any(rest)
        if seconds >= min_seconds and not has_callbacks:
            with contextlib.suppress(MemoryError):  # a program that calls oneDNN
                put(key, module, executable, backend, int(seconds))

    compiler._cache_write = write


@functools.cache
def cpu_compiler_options(dtype: str, few_rows: bool = False) -> dict[str, Any]:
    """Returns `jax.jit` compiler options that speed up matmuls on an x86 CPU.

    XLA sends matmuls to YNNPACK by default. XLA's own kernels are faster, and in
    bfloat16 so are oneDNN's (jax 0.12 and later), if the CPU has instructions for it.
    Without those, oneDNN falls back to a reference implementation that takes minutes
    for a step. In float32 oneDNN is not worth it: a program that calls it cannot be
    cached, so every restart would recompile. Reductions stay with YNNPACK. On AMD with
    AVX-512 YNNPACK's matmuls reach peak, except with `few_rows`, where it transposes
    the weights on every call. Returns {} if the user has set these flags, or XLA lacks
    them.
    """
    flags = os.environ.get("XLA_FLAGS", "")
    ynnpack = "xla_cpu_experimental_ynn_fusion_type"
    onednn = "xla_cpu_experimental_onednn_custom_call"
    cpu = _read_cpuinfo()
    intel = "GenuineIntel" in cpu
    avx2_only = "avx2" in cpu and "avx512f" not in cpu and dtype == "float32"
    if not (few_rows or intel or avx2_only) or ynnpack in flags or onednn in flags:
        return {}
    options: dict[str, Any] = {ynnpack: "LIBRARY_FUSION_TYPE_REDUCE"}
    if dtype == "bfloat16" and _has_bfloat16_instructions(cpu):
        options[onednn] = True
    try:
        jax.jit(lambda: 0, compiler_options=options).lower().compile()
    except jax.errors.JaxRuntimeError:
        return {}
    return options


def explain_emulated_bfloat16() -> str:
    """Returns why XLA widens bfloat16 matmuls to float32 on this x86 CPU, or ""."""
    cpu = _read_cpuinfo()
    if "sse2" not in cpu:  # another architecture, or an unknown one
        return ""
    if not _has_bfloat16_instructions(cpu):
        return "this CPU has neither AMX nor AVX512-BF16"
    if "GenuineIntel" in cpu and jax.__version_info__ < (0, 12):
        return (
            f"jax {jax.__version__} does not use this CPU's bfloat16 units (0.12 does)"
        )
    return ""


def _has_bfloat16_instructions(cpuinfo: str) -> bool:
    return "amx_bf16" in cpuinfo or "avx512_bf16" in cpuinfo


@functools.cache
def _read_cpuinfo() -> str:
    """Returns /proc/cpuinfo, for the CPU's vendor and instruction sets; or ""."""
    with contextlib.suppress(OSError):
        return Path("/proc/cpuinfo").read_text()
    return ""


def get_target_device() -> Any:
    """Returns a device of the current mesh, also under `jit`, or else a local one."""
    # The public `get_mesh` fails under `jit`, and an abstract mesh lacks the compute
    # capability of its GPUs.
    get_mesh = find_private("jax._src.mesh:get_concrete_mesh")
    if get_mesh is None or get_mesh().empty:
        return jax.local_devices()[0]
    return get_mesh().devices.flat[0]


def count_local_tpus() -> int:
    """Counts the TPUs on this host's PCI bus, without libtpu; 0 if JAX cannot."""
    scan = find_private("jax._src.hardware_utils:num_available_tpu_chips_and_device_id")
    return 0 if scan is None else scan()[0]


def read_gpu_client_options() -> dict[str, Any]:
    """Returns the options that JAX derives from its variables for a GPU client."""
    generate = find_private("jaxlib.xla_client:generate_pjrt_gpu_plugin_options")
    return dict(generate()) if generate else {}
