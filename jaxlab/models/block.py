"""One layer of the built-in language model, as its `LayerSizes` describe it.

Shape suffixes: b batch, t sequence, s keys, d width, e head dimension, f MLP width,
l layers, p size of a layer's own input.
"""

import dataclasses
from functools import partial
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
from jaxtyping import Array

from jaxlab.models.attention import Attention
from jaxlab.models.delta_rule import DeltaRule
from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.initializers import EMBEDDING_INIT
from jaxlab.models.layer_sizes import DeltaSizes, ExpertSizes, LayerSizes, MLPSizes
from jaxlab.models.layers import Linear, RMSNorm, get_param
from jaxlab.models.moe import GATED_ACTIVATIONS, Experts
from jaxlab.models.rotary import RopeTables
from jaxlab.parallel.collectives import embed_tokens, gather_sequence, scatter_sequence
from jaxlab.parallel.mesh import constrain


class MLP(nn.Module):
    """Feed-forward layer: SwiGLU or GEGLU (arXiv 2002.05202), or GELU."""

    model: GPTSizes
    sizes: MLPSizes
    by_hand: bool = False

    @nn.compact
    def __call__(self, x_btd: Array) -> Array:
        c = self.model
        sizes = self.sizes
        linear = partial(Linear, by_hand=self.by_hand, bias=sizes.bias)
        x_btd = gather_sequence(x_btd, self.by_hand)

        def project(name: str, features: int = sizes.width) -> Array:
            return linear(features, ("embed", "mlp"), name=name)(x_btd)

        # Otherwise a scan stores each intermediate of the activation for the gradient.
        recompute = partial(jax.checkpoint, prevent_cse=False)
        if sizes.activation in GATED_ACTIVATIONS:
            activation = GATED_ACTIVATIONS[sizes.activation]
            if sizes.fused:
                gate, up = jnp.split(project("gate_up", 2 * sizes.width), 2, axis=-1)
            else:
                gate = project("gate")
                up = project("up")
            h_btf = recompute(lambda gate, up: activation(gate) * up)(gate, up)
        else:
            h_btf = recompute(nn.gelu)(project("up"))
        h_btf = constrain(h_btf, "batch", None, "mlp")
        # The initial variance shrinks with the depth, as for the output of attention.
        down = linear(c.width, ("mlp", "embed"), 1 / (2 * c.layers), name="down")
        return scatter_sequence(down(h_btf), self.by_hand)


class Block(nn.Module):
    """A transformer block: x + mixer(norm(x)), then x + feed_forward(norm(x)).

    `GPTSizes.norms` selects pre-norm (as shown), post-norm or both.
    """

    model: GPTSizes
    by_hand: bool = False
    sizes: LayerSizes | None = dataclasses.field(default=None, kw_only=True)
    """None: it stands for all layers, which differ at most in their window and RoPE."""

    @nn.compact
    def __call__(
        self,
        x_btd: Array,
        cache: Any,
        turn_bte: RopeTables | None,
        mask_bts: Array | None = None,
        positions_bt: Any = None,
        segments_bt: Any = None,
        lengths_b: Array | None = None,
        layer: int | Array = 0,
        input_btp: Array | None = None,
    ) -> tuple[Array, Any]:
        """Returns the output, and what the mixer remembers of the tokens."""
        c = self.model
        layers = c.list_layers() if self.sizes is None else (self.sizes,)
        sizes = layers[0]

        def add(x_btd: Array, y_btd: Array, name: str) -> Array:
            y_btd = self._norm(y_btd, name, "after")
            y_btd = _scale_in_float32(y_btd, c.scales.residual)
            return constrain(x_btd + y_btd, "batch", None, None)

        y_btd = self._norm(x_btd, "attention_norm", "before")
        if isinstance(sizes.mixer, DeltaSizes):
            assert mask_bts is None, "the delta rule is causal"
            mixer = DeltaRule(c, sizes.mixer, name="delta")
            y_btd, cache = mixer(y_btd, cache, segments_bt, lengths_b)
        else:
            windows = tuple(x.attention.window for x in layers if x.attention)
            mixer = Attention(c, sizes.mixer, self.by_hand, windows, name="attention")
            y_btd, cache = mixer(
                y_btd, cache, turn_bte, mask_bts, positions_bt, segments_bt, layer
            )
        x_btd = add(x_btd, y_btd, "attention_out_norm")
        y_btd = self._feed_forward(sizes.feed_forward, x_btd)
        x_btd = add(x_btd, y_btd, "mlp_out_norm")
        if input_btp is not None:
            x_btd += self._gate_own_input(x_btd, input_btp)
        if sizes.scaled:
            x_btd = Multiplier(name="multiplier")(x_btd)
        return x_btd, cache

    @nn.nowrap
    def _norm(self, x_btd: Array, name: str, where: str | None = None) -> Array:
        """Applies a norm, unless the model has none `where`: before or after."""
        if where is not None and self.model.norms not in (where, "both"):
            return x_btd
        return RMSNorm(self.model.norm_eps, name=name)(x_btd)

    @nn.nowrap
    def _feed_forward(self, sizes: MLPSizes | ExpertSizes, x_btd: Array) -> Array:
        c = self.model
        normed_btd = self._norm(x_btd, "mlp_norm", "before")
        if isinstance(sizes, MLPSizes):
            return MLP(c, sizes, self.by_hand, name="mlp")(normed_btd)
        experts = Experts(c, sizes, self.by_hand, name="mlp")
        if sizes.shared is None:
            return experts(normed_btd)
        shared_btd = MLP(c, sizes.shared, name="shared")(normed_btd)
        if not sizes.normalized:
            gate = Linear(1, ("embed", "expert"), name="shared_gate")
            return experts(normed_btd) + nn.sigmoid(gate(normed_btd)) * shared_btd
        routed_btd = experts(
            self._norm(x_btd, "experts_norm"),
            self._norm(x_btd, "router_norm") * c.width**-0.5,
        )
        shared_btd = self._norm(shared_btd, "shared_out_norm")
        return shared_btd + self._norm(routed_btd, "experts_out_norm")

    @nn.nowrap
    def _gate_own_input(self, x_btd: Array, input_btp: Array) -> Array:
        """Returns what the layer's part of `LayerInputs` adds to its output."""
        gate = Linear(self.model.layer_inputs, ("embed", "input"), name="input_gate")
        out = Linear(self.model.width, ("input", "embed"), name="input_out")
        return self._norm(out(nn.gelu(gate(x_btd)) * input_btp), "input_norm")


class Multiplier(nn.Module):
    """Multiplies by a stored constant; as a `scale`, it gets no weight decay either."""

    @nn.compact
    def __call__(self, x: Array) -> Array:
        scale = get_param(self, "scale", nn.initializers.ones, (1,), (None,), x.dtype)
        return x * jax.lax.stop_gradient(scale[0])


class LayerInputs(nn.Module):
    """Gemma 4's per-layer embeddings: a small input for each token and layer."""

    model: GPTSizes

    @nn.compact
    def __call__(self, tokens_bt: Array, x_btd: Array) -> Array:
        """Returns [b, t, l, p], from the tokens and their embeddings."""
        c = self.model
        assert c.vocab, "resolve the config first"
        features = c.layers * c.layer_inputs
        shape = (*tokens_bt.shape, c.layers, c.layer_inputs)
        names = ("vocab", "embed")
        table = get_param(
            self, "embedding", EMBEDDING_INIT, (c.vocab, features), names, x_btd.dtype
        )
        own_btf = embed_tokens(constrain(table, "vocab", None), tokens_bt, False)
        own_btlp = own_btf.reshape(shape) * c.layer_inputs**0.5
        common_btf = Linear(features, ("embed", "input"), name="projection")(x_btd)
        common_btlp = common_btf.reshape(shape) * c.width**-0.5
        common_btlp = RMSNorm(c.norm_eps, name="norm")(common_btlp)
        return constrain((own_btlp + common_btlp) * 2**-0.5, "batch", None, None, None)


def _scale_in_float32(x: Array, factor: float) -> Array:
    """Returns `x * factor`, computed in float32 and rounded once to x's dtype."""
    return x if factor == 1 else (x.astype(jnp.float32) * factor).astype(x.dtype)
