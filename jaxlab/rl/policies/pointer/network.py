"""The pointer network: it grounds instruction words in the screenshot and clicks them.

A convolution embeds small overlapping patches, and each is scored against each word. A
grid cell takes the best match among its patches, and also sees the best match in its
row and its column, where labels are. Each word attends to the neighborhood of its match
(such as a checked box). A transformer over the words and the pooled cells adds context.
The action is decoded autoregressively: its kind, then its arguments.

This explicit word-patch matching learns to read within minutes on a CPU. A transformer
over patches alone does not, and deep convolutions have slow gradients on XLA's CPU
backend.

Shape suffixes: b batch, r and c patch rows and columns, g cells, l words, f patch
features, d width, k matching dimension, n choices. Module and parameter names are
checkpoint keys, so they may differ from the variables' names.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike
from jaxtyping import Array, Bool, Float, Int, UInt8

from jaxlab.models import gpt, kernels, rotary
from jaxlab.models.gpt_config import GPT
from jaxlab.rl.policies.pointer.config import PointerSizes

Choose = Callable[[int, Array], tuple[Array, Array]]
"""`choose(position, logits_bn) -> (index_b, logits_bn)`: selects the token at a
position, and returns it with the logits that it was selected under."""


def luma_chroma(
    images_bhwc: UInt8[Array, "b h w 3"], stride: int
) -> Float[Array, "b r c n"]:
    """Returns per-pixel contrast and mean luma and chroma for stride x stride blocks.

    Contrast is the absolute deviation of a pixel's luma (BT.601) from the image mean,
    so that text has the same features on dark and light backgrounds. Luma and chroma
    are subsampled, since color and polarity need no fine detail.
    """
    b, h, w, _ = images_bhwc.shape
    shape = (b, h // stride, stride, w // stride, stride)
    red, green, blue = jnp.moveaxis(images_bhwc.astype(jnp.float32) / 64, -1, 0)
    luma = 0.299 * red + 0.587 * green + 0.114 * blue
    luma -= luma.mean((1, 2), keepdims=True)
    contrast = jnp.abs(luma).reshape(shape).swapaxes(2, 3)
    fine = contrast.reshape(*contrast.shape[:3], stride * stride)
    # Reducing rows first, one plane at a time, is three times as fast on a CPU.
    planes = (x.reshape(*shape[:3], w).mean(2) for x in (luma, blue - luma, red - luma))
    coarse = [x.reshape(*fine.shape[:3], 1, stride).mean(4) for x in planes]
    return jnp.concatenate([fine, *coarse], -1)


def extract_patches(blocks_brcn: Array, size: int) -> Array:
    """Returns centered, zero-padded patches (im2col): [b, r, c, size * size * n]."""
    _, r, c, _ = blocks_brcn.shape
    padded = jnp.pad(blocks_brcn, ((0, 0), *_padding(size), (0, 0)))
    shifted = [
        padded[:, y : y + r, x : x + c] for y in range(size) for x in range(size)
    ]
    return jnp.concatenate(shifted, -1)


def _padding(size: int) -> tuple[tuple[int, int], tuple[int, int]]:
    side = size // 2, size - 1 - size // 2
    return side, side


def _convolve(blocks_brcn: Array, kernel_yxnf: Array) -> Array:
    """Computes `extract_patches(blocks) @ kernel` without materializing patches."""
    return jax.lax.conv_general_dilated(
        blocks_brcn,
        kernel_yxnf,
        (1, 1),
        _padding(kernel_yxnf.shape[0]),
        dimension_numbers=("NHWC", "HWIO", "NHWC"),
    )


def _convolve_forward(
    blocks_brcn: Array, kernel_yxnf: Array
) -> tuple[Array, tuple[Array, Array]]:
    return _convolve(blocks_brcn, kernel_yxnf), (blocks_brcn, kernel_yxnf)


def _convolve_backward(
    residuals: tuple[Array, Array], out_brcf: Array
) -> tuple[Array, ...]:
    """Computes the kernel gradient by a matmul; XLA's is ten times slower on a CPU."""
    blocks_brcn, kernel_yxnf = residuals
    _, blocks_vjp = jax.vjp(lambda blocks: _convolve(blocks, kernel_yxnf), blocks_brcn)
    patches_brcm = extract_patches(blocks_brcn, kernel_yxnf.shape[0])
    # In this order XLA transposes the smaller operand; the barrier preserves that.
    kernel_fm = jnp.tensordot(out_brcf, patches_brcm, ((0, 1, 2), (0, 1, 2)))
    kernel_mf = jax.lax.optimization_barrier(kernel_fm).T
    return *blocks_vjp(out_brcf), kernel_mf.reshape(kernel_yxnf.shape)


convolve = jax.custom_vjp(_convolve)
convolve.defvjp(_convolve_forward, _convolve_backward)


class Patches(nn.Module):
    """A 2-D convolution with zero padding, whose gradient is fast on a CPU."""

    features: int
    size: int
    """Kernel size in blocks."""

    @nn.compact
    def __call__(self, blocks_brcn: Array) -> Array:
        """Maps [b, r, c, n] to [b, r, c, features]."""
        init = nn.initializers.variance_scaling(1.0, "fan_in", "truncated_normal")
        shape = (self.size, self.size, blocks_brcn.shape[-1], self.features)
        kernel_mf = self.param("kernel", init, (math.prod(shape[:3]), self.features))
        bias_f = self.param("bias", nn.initializers.zeros, (self.features,))
        features_brcf = convolve(blocks_brcn, kernel_mf.reshape(shape))
        return features_brcf + bias_f.reshape(1, 1, 1, -1)


class Dense(nn.Module):
    """A linear layer with logical partitioning axes `names`."""

    features: int
    names: tuple[str | None, str | None] = (None, None)
    scale: float = 1.0
    """Scale of the fan-in variance-scaling initializer."""

    @nn.compact
    def __call__(self, x: Array) -> Array:
        """Maps [..., in] to [..., features]."""
        init = nn.initializers.variance_scaling(
            self.scale, "fan_in", "truncated_normal"
        )
        shape = (x.shape[-1], self.features)
        partitioned = nn.with_logical_partitioning
        kernel: Any = self.param("kernel", partitioned(init, self.names), shape)
        zeros = partitioned(nn.initializers.zeros, self.names[1:])
        bias: Any = self.param("bias", zeros, shape[1:])
        y = kernels.matmul(x, kernel)
        return y + bias.reshape((1,) * (x.ndim - 1) + (-1,))


class PointerPolicy(nn.Module):
    """The pointer network; the module docstring describes its architecture."""

    config: PointerSizes
    words: int
    """Instruction vocabulary size; id 0 is padding."""
    kinds: int
    """Number of action kinds."""
    others: int
    """Number of argument tokens that are not cells."""
    tower: GPT | None = None
    """A pretrained text encoder; instruction ids are then its token ids plus 1."""

    @nn.compact
    def __call__(
        self,
        images_bhwc: UInt8[Array, "b h w 3"],
        instruction_bl: Int[Array, "b l"],
        allowed: Bool[np.ndarray, "2 kinds n"],
        choose: Choose,
    ) -> tuple[Sequence[Array], Sequence[Array], Sequence[Array]]:
        """Decodes the three tokens of an action.

        `allowed` holds each kind's valid arguments (cells, then others) at the second
        and third positions. Returns indices (of the kind, then of two arguments),
        log-probabilities and entropies in nats, each as three arrays [b]. Positions
        that the kind does not use are undefined and must be masked.
        """
        d = self.config.width
        match_bngl, cells_bgd, words_bld, context_bd = self._encode(
            images_bhwc, instruction_bl
        )
        n = match_bngl.shape[1]
        chosen = []
        logps = []
        entropies = []

        def select_token(
            position: int, logits_bn: Array, mask_bn: Array | None = None
        ) -> Array:
            if mask_bn is not None:
                logits_bn = jnp.where(mask_bn, logits_bn, kernels.MASKED)
            index_b, logits_bn = choose(position, logits_bn)
            logp_bn = jax.nn.log_softmax(logits_bn)
            picked_b1 = jnp.take_along_axis(logp_bn, index_b[:, None], 1)
            probs = jnp.exp(logp_bn)
            chosen.append(index_b)
            logps.append(picked_b1[:, 0])
            entropies.append(-jnp.sum(probs * jnp.where(probs > 0, logp_bn, 0), 1))
            return index_b

        def cell_logits(state_bd: Array, name: str) -> Array:
            # A small query makes an untrained policy point at all cells about equally
            # often. Without an expert, a skewed one may never find its first success.
            query_bd = Dense(d, scale=0.01, name=f"{name}_place")(state_bd)
            gate_bnd = Dense(d * n, name=f"{name}_word")(state_bd).reshape(-1, n, d)
            scores_bg = jnp.einsum("bd,bgd->bg", query_bd, cells_bgd)
            gates_bnl = jnp.einsum("bnd,bld->bnl", gate_bnd, words_bld)
            match_bg = jnp.einsum("bnl,bngl->bg", gates_bnl, match_bngl)
            return (scores_bg + match_bg) / d**0.5

        kind_b = select_token(0, Dense(self.kinds, scale=0.1, name="kind")(context_bd))
        normal = nn.initializers.normal(0.5)
        kinds_nd: Any = self.param("kinds", normal, (self.kinds, d))
        state_bd = Mix(d, name="argument")(context_bd + kinds_nd[kind_b])
        others_bn = Dense(self.others, scale=0.1, name="other")(state_bd)
        argument_bn = jnp.concatenate([cell_logits(state_bd, "first"), others_bn], 1)
        first_b = select_token(1, argument_bn, jnp.asarray(allowed[0])[kind_b])

        cell_b = jnp.minimum(first_b, cells_bgd.shape[1] - 1)
        start_cell_bd = jnp.take_along_axis(cells_bgd, cell_b[:, None, None], 1)[:, 0]
        state_bd = state_bd + Dense(d, name="from")(start_cell_bd)
        cells_bn = cell_logits(state_bd, "second")
        masked_bn = jnp.full_like(others_bn, kernels.MASKED)
        second_bn = jnp.concatenate([cells_bn, masked_bn], 1)
        select_token(2, second_bn, jnp.asarray(allowed[1])[kind_b])
        return chosen, logps, entropies

    def _encode(self, images_bhwc: Array, instruction_bl: Array) -> tuple[Array, ...]:
        """Returns word-cell matches, cell features, word features and the context."""
        c = self.config
        d = self.config.width
        b, h, w, _ = images_bhwc.shape
        rows = h // c.cell
        columns = w // c.cell
        side = c.cell // c.stride
        normal = nn.initializers.normal(0.5)

        def group_by_cell(x_brcn: Array) -> Array:
            n = x_brcn.shape[-1]
            split = x_brcn.reshape(b, rows, side, columns, side, n)
            return split.swapaxes(2, 3).reshape(b, rows * columns, side * side, n)

        embed_bld, words_bld = self._embed_words(instruction_bl)
        is_word_bl = instruction_bl > 0
        size = c.patch // c.stride
        blocks_brcn = luma_chroma(images_bhwc, c.stride)
        features_brcf = nn.relu(Patches(c.features, size, name="patch")(blocks_brcn))
        features_brcf = nn.relu(Dense(c.features, name="patch_mix")(features_brcf))

        # Score every word against every patch, then take a soft maximum per cell.
        patch_brck = Dense(c.features, name="here")(features_brcf)
        # The matches start equal. A cell's logit sums them over the words, so random
        # ones would skew an untrained policy more, the longer its instruction is.
        word_blk = Dense(c.features, scale=0.0, name="word")(embed_bld)
        match_brcl = jnp.einsum("brck,blk->brcl", patch_brck, word_blk)
        match_bgl = jax.nn.logsumexp(group_by_cell(match_brcl) / c.features**0.5, 2)
        match_bgl *= is_word_bl[:, None]

        # Cell features: appearance, position, and the words that match there.
        presence_bgl = nn.sigmoid(match_bgl - 2) * is_word_bl[:, None]
        values_bld = Dense(d, name="said")(words_bld)
        row_rd: Any = self.param("row", normal, (rows, d))
        column_cd: Any = self.param("column", normal, (columns, d))
        cells_bgd = Dense(d, name="cell")(group_by_cell(features_brcf).mean(2))
        cells_bgd += (row_rd[:, None] + column_cd[None]).reshape(1, -1, d)
        cells_bgd += jnp.einsum("bgl,bld->bgd", presence_bgl, values_bld)

        # Word features: attend to the neighborhoods of the word's matches.
        near_bgd = nn.relu(Dense(d, name="near")(cells_bgd))
        near_bgd = neighborhood_max(near_bgd, rows, columns)
        attention_bgl = jax.nn.softmax(match_bgl, 1)
        attended_bld = jnp.einsum("bgl,bgd->bld", attention_bgl, near_bgd)
        words_bld += Dense(d, name="found")(attended_bld)

        # Global context: a transformer over a CLS token, words and pooled cells.
        cls_1d: Any = self.param("ask", normal, (1, d))
        cls_b1d = jnp.broadcast_to(cls_1d[None], (b, 1, d))
        pooled_bpd = pool(cells_bgd, rows, columns, c.pool)
        x_btd = jnp.concatenate([cls_b1d, words_bld, pooled_bpd], 1)
        mask_bt = jnp.ones(x_btd.shape[:2], bool).at[:, 1 : 1 + is_word_bl.shape[1]]
        x_btd = self._transformer(x_btd, mask_bt.set(is_word_bl))
        words_bld, context_bpd = jnp.split(x_btd[:, 1:], [is_word_bl.shape[1]], 1)
        cells_bgd += unpool(context_bpd, rows, columns, c.pool)
        cells_bgd = Mix(d, name="cells")(cells_bgd)
        words_bld = words_bld * is_word_bl[..., None]
        match_bngl = stack_row_column_max(match_bgl, rows, columns)
        return match_bngl, cells_bgd, words_bld, x_btd[:, 0]

    def _embed_words(self, instruction_bl: Array) -> tuple[Array, Array]:
        """Returns word embeddings without and with positions, both [b, l, d]."""
        d = self.config.width
        normal = nn.initializers.normal(0.5)
        if self.tower is not None:
            tokens_bl = jnp.maximum(instruction_bl - 1, 0)
            hidden_blh = gpt.GPT(self.tower, name="tower")(tokens_bl, features=True)
            if not self.config.train_text_encoder:
                hidden_blh = jax.lax.stop_gradient(hidden_blh)
            embed_bld = Dense(d, name="said_by_tower")(hidden_blh.astype(jnp.float32))
            return embed_bld, embed_bld
        table_nd: Any = self.param("words", normal, (self.words, d))
        embed_bld = table_nd[instruction_bl]
        positions_ld: Any = self.param("order", normal, (instruction_bl.shape[1], d))
        return embed_bld, embed_bld + positions_ld[None]

    def _transformer(self, x_btd: Array, mask_bt: Array) -> Array:
        """Applies the transformer, with bidirectional attention and a padding mask."""
        c = self.config
        sizes = GPT(vocab=1, layers=c.layers, width=c.width, heads=c.heads).resolved(1)
        length = x_btd.shape[1]
        positions_t = jnp.arange(length)
        frequency_e = rotary.base_frequencies(sizes.rope_theta, sizes.head_dim)
        angle_te = positions_t[:, None] * frequency_e[None]
        rope = rotary.rope_tables(angle_te[None])
        mask_bts = jnp.repeat(mask_bt[:, None], length, 1)
        for i in range(c.layers):
            block = gpt.Block(sizes, name=f"block_{i}")
            x_btd, _ = block(x_btd, None, rope, mask_bts, positions_t[None])
        return gpt.RMSNorm(sizes.norm_eps, name="norm")(x_btd)


class Mix(nn.Module):
    """A residual layer: x + gelu(dense(rms_norm(x)))."""

    features: int

    @nn.compact
    def __call__(self, x: Array) -> Array:
        """Maps [..., features] to the same shape."""
        y = gpt.RMSNorm(1e-5, name="norm")(x)
        return x + nn.gelu(Dense(self.features, name="dense")(y))


def stack_row_column_max(
    match_bgl: Float[Array, "b g l"], rows: int, columns: int
) -> Float[Array, "b 3 g l"]:
    """Stacks each word's match at a cell with its row and column maxima."""
    b, g, words = match_bgl.shape
    grid = match_bgl.reshape(b, rows, columns, words)
    variants = (grid, grid.max(2, keepdims=True), grid.max(1, keepdims=True))
    stacked = jnp.stack([jnp.broadcast_to(x, grid.shape) for x in variants], 1)
    return stacked.reshape(b, 3, g, words)


def neighborhood_max(
    cells_bgd: Float[Array, "b g d"], rows: int, columns: int
) -> Float[Array, "b g d"]:
    """Max-pools non-negative features over 3 x 3 cells, with stride 1."""
    b, _, d = cells_bgd.shape
    x = cells_bgd.reshape(b, rows, columns, d)
    x = jnp.pad(x, ((0, 0), (1, 1), (1, 1), (0, 0)))
    x = jnp.maximum(jnp.maximum(x[:, :-2], x[:, 1:-1]), x[:, 2:])
    x = jnp.maximum(jnp.maximum(x[:, :, :-2], x[:, :, 1:-1]), x[:, :, 2:])
    return x.reshape(b, -1, d)


def pool(
    cells_bgd: Float[Array, "b g d"], rows: int, columns: int, size: int
) -> Float[Array, "b p d"]:
    """Max-pools over size x size cells; windows at the edges may be smaller."""
    b, _, d = cells_bgd.shape
    r = -(-rows // size)
    c = -(-columns // size)
    x = cells_bgd.reshape(b, rows, columns, d)
    padding = (0, 0), (0, r * size - rows), (0, c * size - columns), (0, 0)
    x = jnp.pad(x, padding, constant_values=kernels.MASKED)
    return x.reshape(b, r, size, c, size, d).max((2, 4)).reshape(b, -1, d)


def unpool(
    pooled_bpd: Float[Array, "b p d"], rows: int, columns: int, size: int
) -> Float[Array, "b g d"]:
    """Upsamples the output of `pool` to all cells, by repetition."""
    b, _, d = pooled_bpd.shape
    r = -(-rows // size)
    c = -(-columns // size)
    x = pooled_bpd.reshape(b, r, 1, c, 1, d)
    x = jnp.broadcast_to(x, (b, r, size, c, size, d))
    x = x.reshape(b, r * size, c * size, d)[:, :rows, :columns]
    return x.reshape(b, -1, d)


def init_params(model: PointerPolicy, key: jax.Array, *inputs: ArrayLike) -> Any:
    """Initializes float32 parameters from example (images, instruction, allowed)."""

    def choose_first(position: int, logits_bn: Array) -> tuple[Array, Array]:
        return jnp.zeros(logits_bn.shape[0], jnp.int32), logits_bn

    return nn.unbox(model.init(key, *inputs, choose_first)["params"])
