"""Finds out whether a GPU kernel can take a case, and logs why if none can."""

import functools
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax

from jaxlab.errors import ConfigError
from jaxlab.models.kernels import verification
from jaxlab.system import logs
from jaxlab.system.device_specs import is_before_ampere

logger = logs.get_logger(__name__)

NAMES = ("cudnn", "cudnn_packed", "mosaic_attention", "mosaic_matmul")
"""The GPU kernels, as `verification.DISABLE_VARIABLE` names them."""


def read_disabled() -> frozenset[str]:
    """Returns the kernels that the user has turned off."""
    variable = verification.DISABLE_VARIABLE
    names = os.environ.get(variable, "").lower().replace(",", " ").split()
    if unknown := set(names) - {*NAMES, "all"}:
        raise ConfigError(
            f"{variable} names {min(unknown)!r}; choose all, or some of "
            f"{', '.join(NAMES)}"
        )
    return frozenset(NAMES if "all" in names else names)


def find_obstacle(
    name: str,
    device: Any,
    kernel: Callable[..., jax.Array],
    operands: tuple[Any, ...],
    constants: Any,
) -> str | None:
    """Returns why `kernel(*operands, constants)` has no gradient on a GPU, or None.

    The kernels' libraries know their own limits, and raise them while lowering.
    """
    if name in read_disabled():
        return f"{verification.DISABLE_VARIABLE} turns it off"
    if is_before_ampere(device):  # which JAX does not check
        return "it needs an Ampere or later GPU"

    def differentiate(operands: Any, constants: Any) -> Any:
        out, vjp = jax.vjp(lambda *x: kernel(*x, constants), *operands)
        return vjp(out)

    def lower() -> None:
        # tokamax chooses its code by the default device.
        with jax.default_device(None if is_present(device) else device):
            traced = jax.jit(differentiate).trace(operands, constants)
            traced.lower(lowering_platforms=("cuda",))

    # A new thread is outside the caller's trace and mesh, as each device's call is.
    with ThreadPoolExecutor(1) as pool:
        lowering = pool.submit(lower)
    try:
        lowering.result()
    except (RuntimeError, ValueError) as error:
        return verification.summarize_error(error)
    return None


def is_present(device: Any) -> bool:
    """Returns whether a device can run programs, unlike the target of a dry run."""
    return device in jax.devices()


def to_shapes(tree: Any) -> Any:
    """Returns the shapes and dtypes of a tree of arrays."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), tree)


@functools.cache
def warn_once(message: str) -> None:
    """Logs a warning, unless this process has logged it before."""
    logger.warning(f"warning: {message}")
