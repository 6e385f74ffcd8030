"""RMSNorm and linear layers, with support for LoRA and quantized kernels.

With manual collectives (`by_hand`) they run under `shard_map`, on per-device shards.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.typing import DTypeLike
from jaxtyping import Array

from jaxlab.core.param_types import NF4, AdaptedMatrix, Int8
from jaxlab.models import kernels
from jaxlab.models.initializers import Initializer, fan_in_normal, postpone
from jaxlab.parallel import collectives
from jaxlab.parallel.mesh import RULES

ADAPTED_OUTPUT = "adapted_output"
"""Names the output of a LoRA layer, so that remat saves it and not its two terms."""


def choose_remat_policy(remat: str) -> Callable[..., Any] | None:
    """Returns the policy of a `remat` setting: `dots` repeats only elementwise work."""
    if remat != "dots":
        return None
    policies = jax.checkpoint_policies
    matmuls = policies.save_from_both_policies(
        policies.dots_with_no_batch_dims_saveable,
        policies.save_only_these_names(ADAPTED_OUTPUT),
    )
    return policies.save_from_both_policies(matmuls, kernels.is_kernel_result)


class RMSNorm(nn.Module):
    """x / rms(x) * scale over the last dimension, in float32 (arXiv 1910.07467)."""

    eps: float
    has_scale: bool = True

    @nn.compact
    def __call__(self, x: Array) -> Array:
        y = x.astype(jnp.float32)
        y = y * jax.lax.rsqrt(jnp.mean(y * y, axis=-1, keepdims=True) + self.eps)
        if not self.has_scale:
            return y.astype(x.dtype)
        ones = nn.with_logical_partitioning(nn.initializers.ones, (None,))
        scale: Any = self.param("scale", ones, (x.shape[-1],))
        return (y * scale.reshape(_broadcast_shape(x))).astype(x.dtype)


def _broadcast_shape(x: Array) -> tuple[int, ...]:
    """Returns the shape that broadcasts a vector along the last dimension of x."""
    return (1,) * (x.ndim - 1) + (-1,)


class Linear(nn.Module):
    """A dense layer with an [in, out] kernel, logical axis names and optional bias."""

    features: int
    names: tuple[str, str]
    scale: float = 1.0
    """Variance of the initial kernel times its fan-in."""
    by_hand: bool = False
    bias: bool = dataclasses.field(default=False, kw_only=True)

    @nn.compact
    def __call__(self, x: Array) -> Array:
        init = fan_in_normal(self.scale)
        shape = (x.shape[-1], self.features)
        kernel = get_param(
            self, "kernel", init, shape, self.names, x.dtype, self.by_hand, lazy=True
        )
        y = apply_kernel(x, kernel, self.by_hand)
        return y + self._bias(x.dtype).reshape(_broadcast_shape(y)) if self.bias else y

    def _bias(self, dtype: DTypeLike) -> Array:
        names = self.names[1:]
        zeros = nn.initializers.zeros
        bias = get_param(
            self, "bias", zeros, (self.features,), names, dtype, self.by_hand
        )
        if self.by_hand and RULES.get(self.names[0]) == collectives.TENSOR:
            bias /= jax.lax.axis_size(collectives.TENSOR)  # the shards are summed
        return bias


def get_param(
    module: nn.Module,
    name: str,
    init: Initializer,
    shape: tuple[int, ...],
    names: tuple[str | None, ...],
    dtype: DTypeLike,
    manual: bool = False,
    lazy: bool = False,
) -> Any:
    """Declares a parameter and returns it in `dtype`, all-gathered over `fsdp`.

    With `lazy`, it may be returned as stored (quantized, LoRA), for `apply_kernel`.
    """
    init = postpone(init, (*module.path, name))
    init = nn.with_logical_partitioning(init, names)
    stored = module.get_variable("params", name)
    if isinstance(getattr(stored, "base", stored), NF4):
        param: Any = stored  # Flax would reject the shape of its packed values
    elif manual:
        shard = module.param(name, init, collectives.fsdp_shard_shape(shape, names))
        param = _gather_param(shard, names, dtype)
    else:
        param = module.param(name, init, shape)
    return param if lazy else param.astype(dtype)


def _gather_param(param: Any, names: tuple[str | None, ...], dtype: DTypeLike) -> Any:
    """All-gathers a dense, LoRA or int8 weight over `fsdp`."""
    gather = collectives.gather_weight
    in_names = (*names[:-1], None)
    out_names = (*names[:-2], None, *names[-1:])
    if isinstance(param, AdaptedMatrix):
        adapter = param.adapter
        adapter = dataclasses.replace(
            adapter, a=gather(adapter.a, in_names), b=gather(adapter.b, out_names)
        )
        return AdaptedMatrix(_gather_param(param.base, names, dtype), adapter)
    if isinstance(param, Int8):
        # It is dequantized at once, since `_quantized_matmul` hides its dot_general.
        gathered = Int8(gather(param.values, names), gather(param.scale, out_names))
        return gathered.astype(dtype)
    # Casting first halves the bytes that are gathered in bfloat16.
    return gather(param.astype(dtype), names)


def apply_kernel(
    x: Array, kernel: Array | AdaptedMatrix | Int8 | NF4, manual: bool = False
) -> Array:
    """Computes `x @ kernel` in x's dtype, for a dense, LoRA or quantized kernel."""
    if isinstance(kernel, AdaptedMatrix):
        # Merging the adapter would need a full-size gradient.
        adapter = kernel.adapter
        reduced = adapter.scale * apply_kernel(
            adapter.drop_inputs(x), adapter.a, manual
        )
        low_rank = apply_kernel(reduced, adapter.b, manual)
        y = apply_kernel(x, kernel.base, manual) + low_rank
        return checkpoint_name(y, ADAPTED_OUTPUT)
    if isinstance(kernel, Int8 | NF4):
        return _quantized_matmul(x, kernel)
    # `jaxlab.overlap` must find a plain dot_general next to the collectives.
    return kernels.matmul(x, kernel.astype(x.dtype), True if manual else None)


@jax.custom_vjp
def _quantized_matmul(x: Array, kernel: Int8 | NF4) -> Array:
    """Computes `x @ kernel`; the backward pass dequantizes again, to save memory."""
    return apply_kernel(x, _dequantize_after(x, kernel))


def _quantized_matmul_forward(x: Array, kernel: Int8 | NF4) -> tuple[Array, Int8 | NF4]:
    return _quantized_matmul(x, kernel), kernel


def _quantized_matmul_backward(kernel: Int8 | NF4, dy: Array) -> tuple[Array, None]:
    # A quantized kernel is always frozen, so it gets no gradient.
    return apply_kernel(dy, _dequantize_after(dy, kernel).T), None


_quantized_matmul.defvjp(_quantized_matmul_forward, _quantized_matmul_backward)


def _dequantize_after(x: Array, kernel: Int8 | NF4) -> Array:
    """Dequantizes only once x is ready, so XLA cannot do all layers up front."""
    if kernels.on_cpu():  # XLA:CPU drops the barrier, but does not fold 0 * x
        kernel = kernel._replace(scale=kernel.scale + 0 * x.ravel()[0])
    else:
        x, kernel = jax.lax.optimization_barrier((x, kernel))
    return kernel.astype(x.dtype)
