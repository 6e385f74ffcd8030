"""A matmul whose gradient suits XLA:CPU.

There, the transposes that autodiff emits become strided elementwise loops that cost
more than the matmuls. Avoiding them saves a fifth of a step of `make train` on an Intel
Xeon. Accelerators get `x @ w`.
"""

import jax
import jax.numpy as jnp
from jax import lax
from jaxtyping import Array, Float

from jaxlab.parallel.mesh import get_target_platform

PAGE_BYTES = 4096
CACHE_LINE_BYTES = 64


def on_cpu() -> bool:
    """Returns whether the program being traced is for the CPU."""
    return get_target_platform() == "cpu"


def matmul(
    x: Float[Array, "*rows d"], w: Float[Array, "d f"], plain: bool | None = None
) -> Float[Array, "*rows f"]:
    """Computes `x @ w` in x's dtype, with a custom VJP on CPU."""
    if plain if plain is not None else not on_cpu():
        return x @ w
    d, f = w.shape
    y = _matmul(*_pad_against_aliasing(x.reshape(-1, d), w))
    return y[:, :f].reshape(*x.shape[:-1], f)


def _pad_against_aliasing(x: Array, w: Array) -> tuple[Array, Array]:
    """Zero-pads the operands if rows of x or x @ w are a multiple of the page size.

    A column of such a matrix maps to one CPU cache set, which slows the matmul by up to
    a third. XLA fuses the padding of x into adjacent loops, but copies w, so this pays
    off only with many rows and an unsharded w.
    """
    (rows, d) = x.shape
    f = w.shape[1]

    def padding(width: int, other: int) -> int:
        aliased = width * x.dtype.itemsize % PAGE_BYTES == 0
        line = CACHE_LINE_BYTES // x.dtype.itemsize
        return line if aliased and rows >= 4 * other else 0

    pad_d = padding(d, f)
    pad_f = padding(f, d)
    if not (pad_d or pad_f) or jax.sharding.get_abstract_mesh().size > 1:
        return x, w
    return jnp.pad(x, ((0, 0), (0, pad_d))), jnp.pad(w, ((0, pad_d), (0, pad_f)))


@jax.custom_vjp
def _matmul(x, w):
    return x @ w


def _matmul_forward(x, w):
    return x @ w, (x, w)


def _matmul_backward(residuals, dy):
    x, w = residuals
    # Without the barrier XLA recomputes dy in the layout that it prefers for dw.
    dy = lax.optimization_barrier(dy)
    dx = lax.dot_general(dy, w, (((1,), (1,)), ((), ())))
    # XLA:CPU is slow to read a left operand transposed, so the narrower one is copied.
    # The barriers stop it from folding the transposes back into the matmul.
    if x.shape[1] <= dy.shape[1]:
        dw = lax.optimization_barrier(x.T) @ dy
    else:
        dw = lax.optimization_barrier(lax.optimization_barrier(dy.T) @ x).T
    return dx, dw


_matmul.defvjp(_matmul_forward, _matmul_backward)
