"""Compares a GPU kernel with its plain formula, once for each device and version.

A kernel may first meet a kind of GPU, or a release of its libraries, on a user's
machine. A passed comparison leaves a file in `$JAXLAB_CACHE/kernels`.
"""

import contextlib
import functools
import hashlib
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.errors import UserError
from jaxlab.system import files
from jaxlab.system.package import installed_versions

DISABLE_VARIABLE = "JAXLAB_DISABLE_KERNELS"
TOLERANCE = 0.03
"""The largest relative error of a result's norm; bfloat16 alone gives about 0.005."""
LIBRARIES = (
    "jaxlab",
    "jax",
    "jaxlib",
    "tokamax",
    "nvidia-cudnn-cu12",
    "nvidia-cudnn-cu13",
)


class Comparison(NamedTuple):
    """Two functions `(*operands, constants) -> array`, and small cases for them."""

    kernel: Callable[..., jax.Array]
    plain: Callable[..., jax.Array]
    operands: tuple[np.ndarray, ...]
    """The arguments that get gradients. `plain` receives them in float32."""
    cases: Sequence[Any]
    """Values of the constants, all with the same shapes."""


def verify(name: str, variant: str, comparison: Comparison) -> str | None:
    """Runs a comparison on the first local device, unless it has passed there before.

    Args:
        name: the kernel's name.
        variant: all else that selects the kernel's code, such as the head dimension.
        comparison: the functions and their arguments.

    Returns:
        Why the kernel does not compile or run here; None if it has passed.

    Raises:
        UserError: the kernel's result or one of its gradients is wrong.
    """
    setup = f"{name}, {variant}, {_describe_device()}"
    record = _locate_record(setup)
    if os.path.exists(record):
        return None
    # A new thread is outside the caller's trace and mesh.
    with ThreadPoolExecutor(1) as pool:
        measurement = pool.submit(measure_error, comparison)
    try:
        error = measurement.result()
    except (RuntimeError, ValueError) as failure:
        return summarize_error(failure)
    if not error <= TOLERANCE:  # it may be NaN
        raise UserError(
            f"the kernel {name} differs from the plain formula by {error:.0%} on this "
            f"machine ({variant}, {_describe_device()}); set {DISABLE_VARIABLE}={name} "
            "to run without it, and report this"
        )
    with contextlib.suppress(OSError):  # the next start then compares again
        record.parent.mkdir(parents=True, exist_ok=True)
        files.write_text(record, setup)
    return None


def summarize_error(error: Exception) -> str:
    """Returns the first line of a library's error."""
    return str(error).strip().partition("\n")[0].rstrip(".")


def measure_error(comparison: Comparison) -> float:
    """Returns the largest relative error of the kernel's result and its gradients."""

    def differentiate(function: Any, operands: Any, constants: Any) -> Any:
        out, vjp = jax.vjp(lambda *x: function(*x, constants), *operands)
        cotangent = np.random.default_rng(0).normal(size=out.shape)
        return out, *vjp(cotangent.astype(out.dtype))

    def run_both(operands: Any, constants: Any) -> Any:
        widened = [x.astype(np.float32) for x in operands]
        with jax.default_matmul_precision("highest"):
            expected = differentiate(comparison.plain, widened, constants)
        return differentiate(comparison.kernel, operands, constants), expected

    # Autotuning takes long, and would wait for the job's other processes.
    options = {"xla_gpu_autotune_level": 0, "xla_gpu_shard_autotuning": False}
    compare = jax.jit(run_both, compiler_options=options)
    errors = []
    for constants in comparison.cases:
        actual, expected = jax.device_get(compare(comparison.operands, constants))
        for x, reference in zip(actual, expected, strict=True):
            difference = x.astype(np.float32) - reference
            errors.append(np.linalg.norm(difference) / np.linalg.norm(reference))
    return float(np.max(errors))


def draw_normal(dtype: Any, *shapes: tuple[int, ...]) -> tuple[np.ndarray, ...]:
    """Returns an array of fixed random values for each shape."""
    rng = np.random.default_rng(1)
    return tuple(rng.normal(size=shape).astype(dtype) for shape in shapes)


@functools.cache
def _describe_device() -> str:
    device = jax.local_devices()[0]
    runtime = " ".join(device.client.platform_version.split())
    versions = [" ".join(item) for item in installed_versions(LIBRARIES).items()]
    return ", ".join([device.device_kind, runtime, *versions])


def _locate_record(setup: str) -> Path:
    home = os.environ.get("JAXLAB_CACHE") or "~/.cache/jaxlab"
    folder = files.require_local(home, "JAXLAB_CACHE") / "kernels"
    return folder / hashlib.sha256(setup.encode()).hexdigest()[:16]
