"""The vision encoder (a ViT) of Qwen3-VL, Qwen2.5-VL and SmolVLM.

Attention stays within each image, and each block of merge x merge patches becomes one
embedding. Qwen3-VL (arXiv 2511.21631) also feeds intermediate features to the first
layers of the language model (DeepStack, arXiv 2406.04334). Qwen2.5-VL (arXiv
2502.13923) uses window attention in most layers. SmolVLM (arXiv 2504.05299) uses
SigLIP, and a linear connector. Image sizes are static.

Shape suffixes: n patches of all images, c values per patch, d width, h heads, e head
dimension, w windows, s slots per window, m blocks, k features per block, o width of the
language model, f hidden size of the MLP, b images, t patches per image, p chunks.
"""

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import chex
import flax.linen as nn
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from jaxlab.models import kernels
from jaxlab.models.layers import Linear, RMSNorm, choose_remat_policy, get_param
from jaxlab.models.rotary import RopeTables, apply_rope, base_frequencies, rope_tables
from jaxlab.models.vlm.image_processing import Grid


@dataclass(frozen=True)
class VisionSizes:
    """The vision encoder's hyperparameters; the defaults are those of Qwen3-VL-8B."""

    layers: int = 27
    """number of transformer blocks"""
    width: int = 1152
    """hidden size"""
    heads: int = 16
    """number of attention heads"""
    mlp: int = 4304
    """hidden size of the MLP"""
    out: int = 4096
    """output size, the width of the language model"""
    patch: int = 16
    """patch size, in pixels"""
    frames: int = 2
    """temporal patch size"""
    merge: int = 2
    """spatial merge size: merge x merge patches become one token"""
    places: int = 48
    """side of the square grid of learned position embeddings; 0: none, and no bias in
    the patch embedding
    """
    deep: tuple[int, ...] = (8, 16, 24)
    """0-based DeepStack blocks, whose outputs go to the language model's first layers
    """
    rope_theta: float = 10000.0
    """base frequency of the rotary position embeddings (RoPE)"""
    norm: Literal["layer", "rms"] = "layer"
    """LayerNorm or RMSNorm"""
    activation: Literal["gelu", "swiglu"] = "gelu"
    """MLP activation: GELU (tanh approximation) or SwiGLU"""
    window: int | None = None
    """attention window size, in pixels; None: full attention"""
    full: tuple[int, ...] = ()
    """0-based blocks that use full attention despite `window`"""
    siglip: bool = False
    """SmolVLM's encoder: no RoPE, separate q, k and v, the nearest position embedding
    instead of an interpolated one, and a linear connector as the patch merger
    """


def patch_coordinates(grid: Grid, merge: int) -> np.ndarray:
    """Returns each patch's row and column, int[2, n], in `preprocess_images` order."""
    rows, columns = grid
    blocks = (2, rows // merge, merge, columns // merge, merge)
    return np.indices(grid).reshape(blocks).swapaxes(2, 3).reshape(2, -1)


def _bilinear_weights(
    grids: Sequence[Grid], c: VisionSizes
) -> tuple[np.ndarray, np.ndarray]:
    """Returns bilinear indices and weights, [n, 4], into the position table.

    The corners of the image are aligned with those of the table.
    """
    indices = []
    weights = []
    for grid in grids:
        last = np.maximum(np.array(grid) - 1, 1)[:, None]
        coordinate = patch_coordinates(grid, c.merge) * np.float32(c.places - 1) / last
        low = np.floor(coordinate).astype(int)
        fraction = coordinate - low
        corners = np.stack([low, np.minimum(low + 1, c.places - 1)])  # low and high
        weight = np.stack([1 - fraction, fraction])
        indices.append(corners[:, None, 0] * c.places + corners[None, :, 1])
        weights.append(weight[:, None, 0] * weight[None, :, 1])
    index_n4, weight_n4 = (
        np.concatenate(parts, axis=2).reshape(4, -1).T for parts in (indices, weights)
    )
    return index_n4, weight_n4.astype(np.float32)


def _position_buckets(side: int, places: int) -> np.ndarray:
    """Returns the position table's row for each of `side` rows of patches in SigLIP.

    That is floor(i * places / side), with the float32 rounding of transformers.
    """
    fraction = np.arange(side, dtype=np.float32) * (np.float32(1) / np.float32(side))
    bounds = (np.arange(1, places) / places).astype(np.float32)
    return np.searchsorted(bounds, fraction, side="right")


def use_corner_positions(
    model: VisionSizes, params: Mapping[str, Any], side: int
) -> dict[str, Any]:
    """Makes SigLIP see a small image as the top left corner of a full-size one.

    Otherwise its patches get positions from all over the table, as if they were far
    apart, and SmolVLM misreads text. Only the table changes, so the result is an
    ordinary checkpoint, for images of `side` x `side` patches.
    """
    buckets = _position_buckets(side, model.places)
    source = np.searchsorted(buckets, np.arange(model.places), side="right") - 1
    index = source[:, None] * model.places + source[None]
    return {**params, "positions": params["positions"][index.ravel()]}


class VisionBlock(nn.Module):
    """A ViT block: x + attention(norm(x)), then x + mlp(norm(x))."""

    model: VisionSizes

    @nn.compact
    def __call__(
        self, x_nd: Array, turn: RopeTables | None, attend: Callable[..., Array]
    ) -> Array:
        c = self.model
        y_nd = norm(c, x_nd, "norm1")
        names = ("embed", "heads")
        if c.siglip:
            qkv = [linear(c.width, names, name)(y_nd) for name in "qkv"]
        else:
            qkv = jnp.split(linear(3 * c.width, names, "qkv")(y_nd), 3, axis=1)
        q_nhe, k_nhe, v_nhe = (x.reshape(len(x), c.heads, -1) for x in qkv)
        if turn is not None:
            q_nhe, k_nhe = (apply_rope(x[None], turn)[0] for x in (q_nhe, k_nhe))
        y_nd = attend(q_nhe, k_nhe, v_nhe).reshape(x_nd.shape)
        x_nd += linear(c.width, ("heads", "embed"), "out")(y_nd)
        y_nd = norm(c, x_nd, "norm2")
        h_nf = linear(c.mlp, ("embed", "mlp"), "up")(y_nd)
        if c.activation == "swiglu":
            h_nf *= nn.silu(linear(c.mlp, ("embed", "mlp"), "gate")(y_nd))
        else:
            h_nf = nn.gelu(h_nf)
        return x_nd + linear(c.width, ("mlp", "embed"), "down")(h_nf)


def _per_image_attention(
    grids: tuple[Grid, ...], q_nhe: Array, k_nhe: Array, v_nhe: Array
) -> Array:
    """Attends within each image; consecutive images of one size are batched."""
    start = 0
    parts = []
    for (rows, columns), group in itertools.groupby(grids):
        size = rows * columns
        count = len([*group])
        end = start + count * size
        qkv = (
            x[start:end].reshape(count, size, *x.shape[1:])
            for x in (q_nhe, k_nhe, v_nhe)
        )
        out_bthe = kernels.attention(*qkv, kernels.Mask())
        parts.append(out_bthe.reshape(count * size, *q_nhe.shape[1:]))
        start = end
    return jnp.concatenate(parts)


def window_indices(
    grids: Sequence[Grid], c: VisionSizes
) -> tuple[np.ndarray, np.ndarray]:
    """Returns each window's patch indices, int[w, s], and each patch's slot, int[n].

    Windows at the bottom and right edges are padded with indices of n or more.
    """
    assert c.window
    side = c.window // c.patch // c.merge * c.merge
    first = 0
    window_ids = []
    for grid in grids:
        row_n, column_n = patch_coordinates(grid, c.merge) // side
        window_ids.append(first + row_n * (column_n.max() + 1) + column_n)
        first = window_ids[-1].max() + 1
    window_n = np.concatenate(window_ids)
    order_n = np.argsort(window_n, kind="stable")
    size_w = np.bincount(window_n)
    valid_ws = np.arange(size_w.max())[None] < size_w[:, None]
    patch_ws = len(window_n) + np.arange(valid_ws.size).reshape(valid_ws.shape)
    patch_ws[valid_ws] = order_n
    slot_n = np.empty_like(window_n)
    slot_n[order_n] = np.flatnonzero(valid_ws)
    return patch_ws, slot_n


def _window_attention(
    indices: tuple[np.ndarray, np.ndarray], q_nhe: Array, k_nhe: Array, v_nhe: Array
) -> Array:
    """Attends within each window."""
    patch_ws, slot_n = indices

    def split(x_nhe: Array) -> Array:
        return x_nhe.at[patch_ws].get(mode="fill", fill_value=0, unique_indices=True)

    sizes_w = (patch_ws < len(slot_n)).sum(1)  # the padding follows a window's patches
    mask = kernels.Mask(key_lengths_b=jnp.asarray(sizes_w))
    out_wshe = kernels.attention(split(q_nhe), split(k_nhe), split(v_nhe), mask)
    out_nhe = out_wshe.reshape(-1, *q_nhe.shape[1:])
    return out_nhe.at[slot_n].get(unique_indices=True)


class Merger(nn.Module):
    """The patch merger: projects each block of patches to one token embedding."""

    model: VisionSizes
    whole: bool
    """Whether to normalize the concatenated block instead of each patch."""

    @nn.compact
    def __call__(self, x_nd: Array) -> Array:
        c = self.model
        size = c.merge**2 * c.width
        x_md = x_nd.reshape(-1, size)
        x_md = norm(c, x_md if self.whole else x_nd, "norm").reshape(-1, size)
        h_mf = nn.gelu(linear(size, ("embed", "mlp"), "up")(x_md), approximate=False)
        return linear(c.out, ("mlp", "embed"), "down")(h_mf)


class VisionTower(nn.Module):
    """The vision encoder as a Flax module."""

    model: VisionSizes
    dtype: str = "float32"
    """The compute dtype; parameters are float32."""

    @nn.compact
    def __call__(
        self,
        patches_nc: Float[Array, "n c"],
        grids: tuple[Grid, ...],
        remat: str = "none",
    ) -> Float[Array, "k m o"]:
        """Encodes images.

        Takes the output of `preprocess_images` for at least one image. Returns the
        image token embeddings, stacked with the DeepStack features. `remat` is each
        block's rematerialization policy: none, block or dots.
        """
        c = self.model
        patches_nc = patches_nc.astype(self.dtype)
        bias = c.places > 0
        names = ("mlp", "embed")
        x_nd = Linear(c.width, names, bias=bias, name="patches")(patches_nc)
        if c.places:
            x_nd += self._position_embeddings(grids).astype(x_nd.dtype)
        rope = None if c.siglip else _axial_rope(grids, c)
        full_attention = local_attention = partial(_per_image_attention, grids)
        if c.window:
            local_attention = partial(_window_attention, window_indices(grids, c))
        block = _block_class(remat)
        deepstack = []
        for i in range(c.layers):
            attend = full_attention if i in c.full else local_attention
            x_nd = block(c, name=f"layer_{i}")(x_nd, rope, attend)
            if i in c.deep:
                merger = Merger(c, whole=True, name=f"deep_{c.deep.index(i)}")
                deepstack.append(merger(x_nd))
        if c.siglip:  # a block's patches are consecutive, so this is the pixel shuffle
            x_md = norm(c, x_nd, "norm").reshape(-1, c.merge**2 * c.width)
            return Linear(c.out, names, name="connector")(x_md)[None]
        return jnp.stack([Merger(c, whole=False, name="merger")(x_nd), *deepstack])

    def _position_embeddings(self, grids: tuple[Grid, ...]) -> Array:
        """Returns each patch's position embedding."""
        c = self.model
        init = nn.initializers.normal(0.02)
        shape = (c.places**2, c.width)
        names = (None, "embed")
        table = get_param(self, "positions", init, shape, names, jnp.float32, lazy=True)
        if c.siglip:
            return table[np.concatenate([_bucket_indices(x, c) for x in grids])]
        index_n4, weight_n4 = _bilinear_weights(grids, c)
        return jnp.einsum("nid,ni->nd", table[index_n4], weight_n4)


def _block_class(remat: str) -> Any:
    """Returns `VisionBlock`, wrapped in `nn.remat` if `remat` asks for it."""
    if remat == "none":
        return VisionBlock
    policy = choose_remat_policy(remat)
    return nn.remat(VisionBlock, policy=policy, static_argnums=(3,))  # `attend`


def _bucket_indices(grid: Grid, c: VisionSizes) -> np.ndarray:
    """Returns each patch's index into SigLIP's position table, int[n]."""
    row_n, column_n = patch_coordinates(grid, c.merge)
    rows, columns = (_position_buckets(side, c.places) for side in grid)
    return rows[row_n] * c.places + columns[column_n]


def _axial_rope(grids: tuple[Grid, ...], c: VisionSizes) -> RopeTables:
    """Returns RoPE tables with half of the frequencies for rows, half for columns."""
    coords_2n = np.concatenate([patch_coordinates(x, c.merge) for x in grids], 1)
    frequency = base_frequencies(c.rope_theta, c.width // c.heads // 2)
    angle = coords_2n[:, :, None] * frequency[None, None]
    return rope_tables(jnp.asarray(np.concatenate(angle, axis=1)[None]))


def linear(features: int, names: tuple[str, str], name: str) -> Linear:
    """Returns a `Linear` with a bias."""
    return Linear(features, names, bias=True, name=name)


def norm(c: VisionSizes, x: Array, name: str) -> Array:
    """Applies LayerNorm or RMSNorm over the last dimension, in float32."""
    if c.norm == "rms":
        return RMSNorm(1e-6, name=name)(x)
    make = partial(nn.LayerNorm, epsilon=1e-6, use_fast_variance=False)
    return make(dtype=x.dtype, name=name)(x)


def init_params(model: VisionSizes, key: chex.PRNGKey) -> dict[str, Any]:
    """Initializes the vision encoder's float32 parameters."""
    grid = (model.merge, model.merge)
    size = 3 * model.frames * model.patch**2
    patches_nc = jnp.zeros((model.merge**2, size))
    return nn.unbox(VisionTower(model).init(key, patches_nc, (grid,)))["params"]
