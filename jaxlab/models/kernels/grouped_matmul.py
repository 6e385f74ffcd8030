"""The GPU's kernel for a grouped matmul, in which each run of rows has its own matrix.

`jax.lax.ragged_dot` is not used: wherever cuDNN cannot take it, XLA multiplies each row
by all matrices, and reports nothing.

Shape suffixes: r rows, n groups, d and f widths.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from jaxlab._compat import get_target_device
from jaxlab.models.kernels import mosaic, per_device, selection, verification
from jaxlab.parallel.mesh import get_target_platform

NAME = "mosaic_matmul"

GroupedMatmul = Callable[..., Array]
"""`(x_rd, w_ndf, sizes_n=...) -> y_rf`, which computes `jax.lax.ragged_dot`."""


def find_kernel(
    rows: int, matrices: tuple[jax.ShapeDtypeStruct, ...], is_sharded_evenly: bool
) -> GroupedMatmul | None:
    """Returns the verified kernel for one device's rows and matrices, if there is one.

    `is_sharded_evenly` is the result of `per_device.shards_evenly`.
    """
    # The kernel transposes all matrices, so fewer rows read less by gathering theirs.
    if get_target_platform() != "gpu" or rows < matrices[0].shape[0]:
        return None
    obstacle = "no mesh divides the batch evenly among the devices"
    if is_sharded_evenly or per_device.is_one_device():
        disabled = selection.read_disabled()
        obstacle = _find_obstacle(get_target_device(), rows, matrices, disabled)
    if obstacle is None:
        return mosaic.multiply_groups
    selection.warn_once(
        "the experts have no grouped matmul, so they pad their tokens by a quarter and "
        f"copy their matrices ({NAME}: {obstacle})"
    )
    return None


@functools.cache
def _find_obstacle(
    device: Any,
    rows: int,
    matrices: tuple[jax.ShapeDtypeStruct, ...],
    disabled: frozenset[str],
) -> str | None:
    """Returns why the kernel cannot take a case; `disabled` only keys the cache."""
    for w_ndf in matrices:
        x_rd = jax.ShapeDtypeStruct((rows, w_ndf.shape[1]), w_ndf.dtype)
        sizes_n = jax.ShapeDtypeStruct(w_ndf.shape[:1], jnp.int32)
        obstacle = selection.find_obstacle(
            NAME, device, mosaic.multiply_groups, (x_rd, w_ndf), sizes_n
        )
        if obstacle is not None:
            return obstacle
    return _verify(matrices[0]) if selection.is_present(device) else None


def _verify(like_ndf: jax.ShapeDtypeStruct) -> str | None:
    """Verifies the kernel with matrices of the same widths, and uneven groups."""
    _, d, f = like_ndf.shape
    sizes_n = np.array([3, 0, 300, 30], np.int32)
    shapes = (int(sizes_n.sum()), d), (len(sizes_n), d, f)
    comparison = verification.Comparison(
        mosaic.multiply_groups,
        jax.lax.ragged_dot,
        verification.draw_normal(like_ndf.dtype, *shapes),
        [sizes_n],
    )
    return verification.verify(NAME, f"matrices of {d} x {f}", comparison)
