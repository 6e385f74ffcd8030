"""Leaves of a parameter tree that are not arrays: quantized matrices and adapters.

A model with `Model.lazy` receives them as they are and calls `astype` where it uses a
weight. For other models `materialize` converts them to arrays first.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from jaxlab.parallel.mesh import lookup_aborts_partitioner

INT8_MAX = 127
"""The largest level; -128 is unused, so that the levels are symmetric around zero."""
NF4_LEVELS = np.array(
    [
        *(-1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453),
        *(-0.28444138169288635, -0.18477343022823334, -0.09105003625154495, 0.0),
        *(0.07958029955625534, 0.16093020141124725, 0.24611230194568634),
        *(0.33791524171829224, 0.44070982933044434, 0.5626170039176941),
        *(0.7229568362236023, 1.0),
    ],
    np.float32,
)
"""Quantiles of a normal distribution, from appendix E of QLoRA (arXiv 2305.14314)."""
NF4_BLOCK = 64
"""The consecutive inputs that share a scale, as in bitsandbytes."""


class Int8(NamedTuple):
    """A frozen matrix [..., in, out], quantized to int8 with a scale per output."""

    values: Any
    """int8[..., in, out]"""
    scale: Any
    """float32[..., 1, out]"""

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the matrix."""
        return self.values.shape

    def astype(self, dtype: jax.typing.DTypeLike) -> Array:
        """Dequantizes the matrix."""
        return (self.values * self.scale).astype(dtype)


def quantize_int8(x: Float[Array, "*layers i o"]) -> Int8:
    """Quantizes a matrix symmetrically to 255 levels per output.

    A weight's error is at most 1/254 of the largest weight of its output.
    """
    scale = jnp.max(jnp.abs(x), axis=-2, keepdims=True).astype(jnp.float32) / INT8_MAX
    # An output whose weights are all zero would divide by zero.
    scale = jnp.where(scale > 0, scale, 1)
    return Int8(jnp.round(x / scale).astype(jnp.int8), scale)


class NF4(NamedTuple):
    """A frozen matrix [..., in, out] in QLoRA's 4-bit NormalFloat."""

    values: Any
    """uint8[..., in / 2, out]; the low bits have a block's second half"""
    scale: Any
    """float32[..., in / NF4_BLOCK, out]"""

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the matrix."""
        *layers, half, out = self.values.shape
        return *layers, 2 * half, out

    def astype(self, dtype: jax.typing.DTypeLike) -> Array:
        """Dequantizes the matrix."""
        *layers, blocks, out = self.scale.shape
        packed = self.values.reshape(*layers, blocks, -1, out)
        codes = jnp.concatenate([packed >> 4, packed & 15], axis=-2)
        # Unlike a lookup, a selection is elementwise, and so easy to fuse and to shard.
        levels = (jnp.full(codes.shape, level) for level in NF4_LEVELS)
        unit = jax.lax.select_n(codes.astype(jnp.int32), *levels)
        return (unit * self.scale[..., None, :]).astype(dtype).reshape(self.shape)


def quantize_nf4(x: Float[Array, "*layers i o"]) -> NF4:
    """Quantizes a matrix as bitsandbytes does one that was loaded in bfloat16.

    Each weight gets the nearest of `NF4_LEVELS`, times the largest weight of its block.
    The number of inputs must be a multiple of `NF4_BLOCK`.
    """
    *layers, _, out = x.shape
    blocks = x.reshape(*layers, -1, NF4_BLOCK, out).astype(jnp.float32)
    blocks = jax.lax.reduce_precision(blocks, exponent_bits=8, mantissa_bits=7)
    scale = jnp.max(jnp.abs(blocks), axis=-2, keepdims=True)
    unit = blocks * (1 / jnp.where(scale > 0, scale, 1))
    bounds = (NF4_LEVELS[:-1] + NF4_LEVELS[1:]) / 2
    codes = jnp.asarray(sum((unit > bound).astype(jnp.uint8) for bound in bounds))
    high, low = jnp.split(codes, 2, axis=-2)
    return NF4((high << 4 | low).reshape(*layers, -1, out), scale[..., 0, :])


@partial(
    jax.tree_util.register_dataclass, data_fields=("a", "b"), meta_fields=("scale",)
)
@dataclass(frozen=True)
class LowRank:
    """A LoRA adapter, which adds `scale * a @ b` to a matrix (arXiv 2106.09685).

    `peft` stores the transposes, [out, in].
    """

    a: Any
    """float32[..., in, rank]"""
    b: Any
    """float32[..., rank, out]"""
    scale: float
    """alpha / rank"""

    def drop_inputs(self, x: Array) -> Array:
        """Returns what the adapter gets of its matrix's inputs."""
        return x


@partial(
    jax.tree_util.register_dataclass,
    data_fields=("a", "b", "keys"),
    meta_fields=("scale", "rate"),
)
@dataclass(frozen=True)
class LowRankWithDropout(LowRank):
    """An adapter during one gradient, which drops inputs as peft's `lora_dropout`."""

    rate: float
    keys: Any
    """A random key for each stacked layer."""

    def drop_inputs(self, x: Array) -> Array:
        """Sets inputs to zero, and scales the others so that the mean stays."""
        is_kept = jax.random.bernoulli(self.keys, 1 - self.rate, x.shape)
        return jnp.where(is_kept, x / (1 - self.rate), 0)


@partial(
    jax.tree_util.register_dataclass, data_fields=("deltas",), meta_fields=("axis",)
)
@dataclass(frozen=True)
class TokenRows:
    """An adapter that changes single tokens of an embedding or an output head."""

    deltas: dict[str, Any]
    """float32[width] by token id, so that a checkpoint's array names have the ids."""
    axis: int
    """The matrix's vocabulary axis."""

    def add_to(self, matrix: Array) -> Array:
        """Adds the deltas to the matrix, in its dtype."""
        tokens_n = jnp.array([*map(int, self.deltas)])
        deltas = jnp.stack([*self.deltas.values()], self.axis).astype(matrix.dtype)
        if not lookup_aborts_partitioner("vocab", "embed"):
            return matrix.at[*[slice(None)] * self.axis, tokens_n].add(deltas)
        # The tokens are few, so this costs far less than a batch's logits.
        one_hot_nv = jax.nn.one_hot(
            tokens_n, matrix.shape[self.axis], dtype=matrix.dtype
        )
        operands = (one_hot_nv.T, deltas) if self.axis == 0 else (deltas, one_hot_nv)
        return matrix + jnp.matmul(*operands, precision="highest")


class AdaptedMatrix(NamedTuple):
    """A frozen matrix, which is an array or quantized, with its adapter."""

    base: Any
    adapter: Any
    """A `LowRank`, or `TokenRows`."""

    def astype(self, dtype: jax.typing.DTypeLike) -> Array:
        """Merges the adapter into the matrix."""
        adapter = self.adapter
        if isinstance(adapter, TokenRows):
            return adapter.add_to(self.base.astype(dtype))
        return (
            self.base.astype(jnp.float32) + adapter.scale * (adapter.a @ adapter.b)
        ).astype(dtype)


def merge_params(params: chex.ArrayTree, frozen: chex.ArrayTree | None) -> Any:
    """Combines the trainable and the frozen tree into the model's weights.

    Nothing is computed, so it also works on shapes and outside `jit`.

    Args:
        params: has an adapter for each adapted matrix, and None for other frozen
            weights.
        frozen: has None for each trainable weight; None if all are trainable.
    """

    def join(base: Any, trained: Any) -> object:
        if base is None or trained is None:
            return trained if base is None else base
        return AdaptedMatrix(base, trained)

    return jax.tree.map(join, frozen, params, is_leaf=_is_leaf)


def add_dropout(weights: chex.ArrayTree, rate: float, key: chex.PRNGKey) -> Any:
    """Gives each LoRA adapter in the result of `merge_params` its own dropout."""
    leaves, tree = jax.tree.flatten(weights, is_leaf=_is_leaf)
    for index, leaf in enumerate(leaves):
        if isinstance(leaf, AdaptedMatrix) and isinstance(old := leaf.adapter, LowRank):
            keys = jax.random.split(jax.random.fold_in(key, index), old.a.shape[:-2])
            adapter = LowRankWithDropout(old.a, old.b, old.scale, rate, keys)
            leaves[index] = leaf._replace(adapter=adapter)
    return tree.unflatten(leaves)


def split_adapters(weights: chex.ArrayTree) -> tuple[Any, Any]:
    """Inverts `merge_params`; without adapters returns `(weights, None)`."""

    def get_adapter(x: object) -> object:
        return x.adapter if isinstance(x, AdaptedMatrix) else None

    def get_base(x: object) -> object:
        return x.base if isinstance(x, AdaptedMatrix) else x

    adapters = jax.tree.map(get_adapter, weights, is_leaf=_is_leaf)
    if not jax.tree.leaves(adapters):
        return weights, None
    return adapters, jax.tree.map(get_base, weights, is_leaf=_is_leaf)


def materialize(weights: chex.ArrayTree) -> Any:
    """Converts all weights to float32 arrays, with the adapters merged in."""

    def to_array(x: Any) -> Any:
        if isinstance(x, jax.Array) and not jnp.issubdtype(x.dtype, jnp.floating):
            return x
        return None if x is None else x.astype(jnp.float32)

    return jax.tree.map(to_array, weights, is_leaf=_is_leaf)


def _is_leaf(x: object) -> bool:
    return x is None or isinstance(x, Int8 | NF4 | LowRank | TokenRows | AdaptedMatrix)
