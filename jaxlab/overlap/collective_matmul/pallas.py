"""Collective matmuls as fused Pallas TPU kernels.

The rings in `matmul` send whole blocks and rely on XLA's scheduler. These kernels send
tiles themselves, as T3 (arXiv 2401.16677) does in hardware: a semaphore signals each
arrival and triggers the next copy, so the link is busy from the first tile on.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.experimental.pallas import tpu as pltpu
from jax.typing import DTypeLike

from jaxlab.overlap.collective_matmul import permute
from jaxlab.overlap.collective_matmul.pallas_kernels import LANES, Plan, gather, scatter


def _weight_grad(plan: Plan, x: jax.Array, y: jax.Array, like: jax.Array):
    """Computes the weight gradient x^T y, in the dtype of `like`."""
    dimension_numbers = (((0,), (0,)), ((), ()))
    dw = lax.dot_general(
        x,
        y,
        dimension_numbers,
        precision=plan.precision,
        preferred_element_type=jnp.float32,
    )
    return dw.astype(like.dtype)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _reduce_scatter(plan: Plan, x, w):
    return scatter(plan, x, w)


def _reduce_scatter_backward(plan: Plan, saved, dy):
    x, w = saved
    dual = plan.dual._replace(out_dtype=x.dtype)
    dx, gathered = gather(dual, dy.astype(x.dtype), w.T)
    return dx, _weight_grad(plan, x, gathered, w)


_reduce_scatter.defvjp(
    lambda plan, x, w: (scatter(plan, x, w), (x, w)), _reduce_scatter_backward
)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0, 1, 2))
def _all_gather(plan: Plan, keep: bool, save: bool, x, w):
    """Returns the output, and the gathered `x` if `keep`, else None."""
    return _all_gather_forward(plan, keep, save, x, w)[0]


def _all_gather_forward(plan: Plan, keep: bool, save: bool, x, w):
    y, gathered = gather(plan, x, w)
    outputs = y, gathered if keep else None
    residuals = gathered if save else x, w
    return outputs, residuals


def _all_gather_backward(plan: Plan, keep: bool, save: bool, saved, cotangents):
    x, w = saved
    dy, dgathered = cotangents
    dy = dy.astype(x.dtype)
    dx = scatter(plan.dual, dy, w.T)
    if keep:
        dx += lax.psum_scatter(dgathered, plan.axis_name, tiled=True)
    gathered = x if save else lax.all_gather(x, plan.axis_name, tiled=True)
    return dx.astype(x.dtype), _weight_grad(plan, gathered, dy, w)


_all_gather.defvjp(_all_gather_forward, _all_gather_backward)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _all_reduce(plan: Plan, x, w):
    rows = scatter(plan, x, w)
    return lax.all_gather(rows, plan.axis_name, tiled=True, to="invarying")


def _all_reduce_backward(plan: Plan, saved, dy):
    """Needs no communication, because dy is replicated."""
    x, w = saved
    dy = permute.psum_cotangent(dy, plan.axis_name).astype(x.dtype)
    dx = plan.dot(dy, w.T).astype(x.dtype)
    return dx, _weight_grad(plan, x, dy, w)


_all_reduce.defvjp(
    lambda plan, x, w: (_all_reduce(plan, x, w), (x, w)), _all_reduce_backward
)


def pallas_matmul_reduce_scatter(
    x: jax.Array,
    w: jax.Array,
    axis_name: str,
    *,
    precision: lax.PrecisionLike = None,
    preferred_element_type: DTypeLike | None = None,
    tiles: tuple[int, int, int] | None = None,
    collective_id: int | None = None,
    interpret: bool | pltpu.InterpretParams | None = None,
) -> jax.Array:
    """Computes `psum_scatter(x @ w, scatter_dimension=0, tiled=True)` in one kernel.

    It accumulates in float32 but sends partial sums in the result dtype. bfloat16 sums
    are therefore rounded once per hop; a float32 result avoids that for twice the
    bytes.

    Args:
        x: [m, k], sharded along k.
        w: [k, n], this device's rows of the weights.
        axis_name: mesh axis of the ring, inside a `jax.shard_map` over all axes.
        precision: see `jnp.matmul`.
        preferred_element_type: result dtype; None: that of `x @ w`.
        tiles: tile sizes (m, k, n); None: up to 512 x 4096 x 1024 in bfloat16. k and n
            must be multiples of 128, m of 8 (16 for bfloat16). The VMEM limit is raised
            if the tiles need it.
        collective_id: ID of the kernel's barrier. Concurrent kernels, and those on
            different rings, need different IDs. None: the axis's index in the mesh.
        interpret: True or `pltpu.InterpretParams` runs the interpreter, for tests.
            None: interpret unless the mesh consists of TPUs.

    Returns:
        [m / N, n], this device's shard of the sum.

    Raises:
        ValueError: for invalid shapes or tiles, m not divisible by N, or mesh axes that
            are not manual.
    """
    dtypes = precision, preferred_element_type
    plan, x, w = _make_plan(x, w, axis_name, *dtypes, tiles, collective_id, interpret)
    _check_rows(plan, x)
    if plan.size == 1:
        return plan.dot(x, w).astype(plan.out_dtype)
    y: Any = _reduce_scatter(plan, x, w)
    return y


def pallas_matmul_all_reduce(
    x: jax.Array,
    w: jax.Array,
    axis_name: str,
    *,
    precision: lax.PrecisionLike = None,
    preferred_element_type: DTypeLike | None = None,
    tiles: tuple[int, int, int] | None = None,
    collective_id: int | None = None,
    interpret: bool | pltpu.InterpretParams | None = None,
) -> jax.Array:
    """Computes `psum(x @ w, axis_name)`, a replicated [m, n] array.

    This is `pallas_matmul_reduce_scatter`, with the same arguments, followed by XLA's
    all-gather, which is exposed. The backward pass does not communicate.
    """
    dtypes = precision, preferred_element_type
    plan, x, w = _make_plan(x, w, axis_name, *dtypes, tiles, collective_id, interpret)
    _check_rows(plan, x)
    if plan.size == 1:
        return lax.psum(plan.dot(x, w).astype(plan.out_dtype), axis_name)
    y: Any = _all_reduce(plan, x, w)
    return y


def pallas_all_gather_matmul(
    x: jax.Array,
    w: jax.Array,
    axis_name: str,
    *,
    precision: lax.PrecisionLike = None,
    preferred_element_type: DTypeLike | None = None,
    tiles: tuple[int, int, int] | None = None,
    return_gathered: bool = False,
    save_gathered: bool = False,
    collective_id: int | None = None,
    interpret: bool | pltpu.InterpretParams | None = None,
) -> Any:
    """Computes `all_gather(x, axis=0, tiled=True) @ w` in one kernel.

    `x` is an [m, k] shard, for any m, and the result is [N m, n], accumulated in
    float32. `return_gathered` also returns the gathered `x`. `save_gathered` saves it
    for the backward pass, which otherwise repeats the all-gather without overlap. See
    `pallas_matmul_reduce_scatter` for the other arguments.
    """
    dtypes = precision, preferred_element_type
    plan, x, w = _make_plan(x, w, axis_name, *dtypes, tiles, collective_id, interpret)
    if plan.size == 1:
        y = plan.dot(x, w).astype(plan.out_dtype)
        gathered = x
    else:
        outputs: Any = _all_gather(plan, return_gathered, save_gathered, x, w)
        y, gathered = outputs
    return (y, gathered) if return_gathered else y


def _check_rows(plan: Plan, x: jax.Array) -> None:
    if x.shape[0] % plan.size:
        raise ValueError(
            f"{x.shape[0]} rows of x do not divide among {plan.size} devices of "
            f"{plan.axis_name!r}"
        )


def _make_plan(x, w, axis_name, precision, result, tiles, collective_id, interpret):
    """Validates the arguments; returns the plan, and x and w in a common dtype."""
    size = permute.read_axis_size(axis_name)
    if x.ndim != 2 or w.ndim != 2 or x.shape[1] != w.shape[0]:
        raise ValueError(f"x {x.shape} and w {w.shape} must be [m, k] and [k, n]")
    mesh = jax.sharding.get_abstract_mesh()
    others = [a for a in mesh.axis_names if a not in mesh.manual_axes]
    if others:
        raise ValueError(
            f"mesh axes {others} are not manual: a Pallas kernel is a per-device "
            "program, so shard_map must be over all axes"
        )
    dtype = jnp.result_type(x, w)
    result = jnp.dtype(dtype if result is None else result)
    unit = 32 // min(dtype.itemsize, result.itemsize)
    if tiles and (tiles[0] % unit or tiles[1] % LANES or tiles[2] % LANES):
        raise ValueError(
            f"tiles {tiles} must be multiples of {(unit, LANES, LANES)} for {dtype}"
        )
    axes = mesh.axis_names
    axis_index = mesh.axis_names.index(axis_name)
    if collective_id is None:
        collective_id = axis_index
    if interpret is None:
        device: Any = mesh.abstract_device
        platform = device.platform if device else jax.default_backend()
        interpret = platform != "tpu"
    if interpret is True:  # the interpreter that simulates devices and their memories
        interpret = pltpu.InterpretParams()
    dtypes = result, precision
    plan = Plan(axes, axis_index, size, tiles, *dtypes, collective_id, interpret)
    # A Pallas kernel needs operands that vary over the same mesh axes.
    return plan, *permute.unify_variance((x.astype(dtype), w.astype(dtype)), axis_name)
