"""The part of a GPU's memory that JAX can use, for a run and for a dry run."""

import os
import re

from jaxlab._compat import read_gpu_client_options
from jaxlab.errors import ConfigError

INITIAL_FRACTION = 0.75
"""JAX's pool begins with this fraction of a GPU, unless the user sets another."""
CUDA_BYTES = 2**30
"""Room outside the pool for CUDA's context, its libraries and the compiled kernels."""
NCCL_BYTES = 2 * 2**30
"""Further room for NCCL's buffers, in a job of several GPUs."""
_POLICY_FLAG = re.compile(r"--xla_gpu_memory_fraction_policy=(\S+)")
_POLICY = re.compile(r"(?P<start>\d*\.?\d+)(?:(?P<grows>\+)|-(?P<cap>\d*\.?\d+))?")


def read_pool_fraction(preallocates: bool = True) -> float:
    """Returns the fraction of a GPU's memory to which JAX's pool can grow.

    Only a preallocated pool grows, from jax 0.12.1 on, and only if the user has set no
    fixed fraction (JAX's documentation, "GPU memory allocation").

    Args:
        preallocates: the default of `XLA_PYTHON_CLIENT_PREALLOCATE`.

    Raises:
        ConfigError: one of JAX's variables is invalid.
    """
    try:
        options = read_gpu_client_options()
    except ValueError as error:
        raise ConfigError(
            f"JAX rejects its memory settings ({error}); correct the variables "
            "XLA_CLIENT_MEM_FRACTION and XLA_PYTHON_CLIENT_*"
        ) from None
    allocator = options.get("allocator", "default")
    if allocator in ("platform", "address"):  # they have no pool
        return 1.0
    fraction = options.get("memory_fraction", INITIAL_FRACTION)
    policy = options.get("memory_fraction_policy", f"{fraction:f}")
    if flags := _POLICY_FLAG.findall(os.environ.get("XLA_FLAGS", "")):
        policy = flags[-1]
    start, cap = _parse_policy(policy)
    is_preallocated = options.get("preallocate", preallocates)
    return cap if is_preallocated and allocator in ("default", "bfc") else start


def _parse_policy(policy: str) -> tuple[float, float]:
    """Returns the initial and the largest fraction of one of XLA's policies."""
    match = _POLICY.fullmatch(policy)
    if match is None or float(match["start"]) == 0:
        raise ConfigError(
            f"JAX's memory fraction is {policy!r}; set one such as 0.9, in "
            "XLA_CLIENT_MEM_FRACTION or --xla_gpu_memory_fraction_policy"
        )
    start = float(match["start"])
    cap = 1.0 if match["grows"] else float(match["cap"] or start)
    return start, cap


def count_reserved_bytes(devices: int) -> int:
    """Returns the bytes of each GPU that CUDA and NCCL take, in a job of `devices`."""
    return CUDA_BYTES + (NCCL_BYTES if devices > 1 else 0)


def count_usable_bytes(pool_bytes: float, fraction: float, devices: int) -> float:
    """Returns the bytes of JAX's pool that CUDA and NCCL leave free.

    Args:
        pool_bytes: the pool's limit on one GPU.
        fraction: the fraction of the GPU's memory that this limit is.
        devices: the number of GPUs in the job.
    """
    if fraction > 1:  # unified memory, which spills to the host
        return pool_bytes
    return min(pool_bytes, pool_bytes / fraction - count_reserved_bytes(devices))
