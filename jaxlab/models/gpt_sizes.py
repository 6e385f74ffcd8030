"""Hyperparameters of the built-in language model. Imports without JAX."""

from dataclasses import dataclass, field
from typing import Annotated, Literal

import tyro

from jaxlab.models.layer_sizes import (
    AttentionSizes,
    DeltaSizes,
    ExpertSizes,
    LayerSizes,
    LongRope,
    MLPSizes,
    Rope,
    RopeScaling,
)
from jaxlab.system.auto import AutoFields, auto

EXECUTION_FIELDS = ("scan", "remat", "dtype")
"""Fields of `GPTSizes` that affect how a model runs, not what it computes."""
ADJUSTABLE_FIELDS = (
    "activation",  # among the gated ones
    "rope_theta",
    "rope_scaling",
    "norm_eps",
    "window",
    "pattern",
    "window_rope_theta",
    "scales",
    "experts_per_token",
    "experts_sum_to_one",
    "unweighted_top1",
)
"""Fields that change what a model computes, but not which weights it has."""
LAYER_FIELDS = (
    *("heads", "kv_heads", "head_dim", "qk_norm", "qk_norm_over", "biases"),
    *("rope_theta", "rope_scaling", "window", "pattern", "window_rope_theta"),
    *("scales.attention", "scales.attention_cap", "mlp", "activation"),
    *("experts", "experts_per_token", "experts_sum_to_one", "unweighted_top1"),
)
"""The fields that describe the layers of a model without `blocks`."""


@dataclass(frozen=True)
class Scales:
    """Constant multipliers and soft caps of the language model."""

    embedding: float = 1.0
    """multiplier of the token embeddings"""
    residual: float = 1.0
    """multiplier of the attention and MLP outputs, before the residual addition"""
    attention: float | None = None
    """multiplier of the attention logits; None: 1 / sqrt(head_dim)"""
    attention_cap: float | None = None
    """soft cap (tanh) of the attention logits; None: no cap"""
    logits: float = 1.0
    """divisor of the output logits"""
    logits_cap: float | None = None
    """soft cap (tanh) of the output logits; None: no cap"""


@dataclass(frozen=True)
class GPTSizes(AutoFields):
    """The transformer's hyperparameters, and the base class of `config.GPT`."""

    vocab: int | None = None
    """vocabulary size; None: the tokenizer's, rounded up to a multiple of 64"""
    layers: int = 6
    """number of transformer blocks (depth)"""
    width: int = 256
    """hidden size of the residual stream (d_model)"""
    heads: int = 4
    """number of attention (query) heads"""
    kv_heads: int | None = None
    """number of key-value heads, for grouped-query attention (GQA; 1: multi-query);
    None: as many as query heads
    """
    head_dim: int | None = None
    """size of each attention head; None: width / heads"""
    mlp: int | None = None
    """hidden size of the MLP (d_ff); None: 4 x width for gelu, else 8/3 x width,
    rounded up to a multiple of 64
    """
    activation: Literal["swiglu", "gelu", "geglu"] = "swiglu"
    """MLP activation: swiglu or geglu (gated, three matrices), or gelu (two matrices);
    GELU uses the tanh approximation
    """
    tied: bool = True
    """tie the input and output embeddings (weight tying)"""
    qk_norm: bool = False
    """apply RMSNorm to queries and keys (QK-norm)"""
    rope_theta: float = 10000.0
    """base frequency of the rotary position embeddings (RoPE)"""
    rope_scaling: RopeScaling | None = None
    """RoPE scaling for context extension, as in Llama 3 or YaRN"""
    norm_eps: float = 1e-5
    """epsilon of the RMSNorm layers"""
    scan: bool = False
    """scan over the layers: compiles faster, but runs slower on a CPU"""
    remat: Literal["none", "block", "dots"] = auto("none")
    """rematerialization (activation checkpointing), to save memory: none, block
    (recomputes entire blocks) or dots (saves only the outputs of matmuls and of fused
    attention); unless you set it, it grows until the step fits the accelerator
    """
    dtype: Literal["float32", "bfloat16"] = auto("float32")
    """compute dtype (bfloat16: mixed precision); parameters are always float32;
    unless you set it, an accelerator uses bfloat16 if it supports that
    """
    qk_norm_over: Literal["head", "heads"] = "head"
    """scope of QK-norm: each head separately, or all heads together"""
    norms: Literal["before", "after", "both"] = "before"
    """RMSNorm placement around attention and MLP: before (pre-norm), after (post-norm)
    or both (sandwich norm)
    """
    biases: tuple[Literal["qkv", "out", "mlp"], ...] = ()
    """projections that have a bias: qkv, out (attention output) and mlp"""
    window: int | None = None
    """sliding window size in tokens, the current one included; None: full attention"""
    pattern: tuple[Literal["full", "window", "no_rope"], ...] = ()
    """attention kinds, cycled over the layers: window (sliding window), full, or
    no_rope (full attention without RoPE); empty: the same in all layers
    """
    window_rope_theta: float | None = None
    """rope_theta of the sliding window layers, which then use no RoPE scaling; None: as
    in the other layers
    """
    scales: Scales = Scales()
    """constant multipliers and soft caps, as in Gemma and Granite"""
    experts: int = 0
    """number of experts in each block, for a mixture of experts (MoE); 0: a dense MLP
    """
    experts_per_token: int = 2
    """number of experts that each token is routed to (top-k)"""
    experts_sum_to_one: bool = True
    """renormalize a token's top-k router weights to sum to 1, if k is at least 2;
    otherwise use the softmax over all experts
    """
    unweighted_top1: bool = field(default=False, kw_only=True)
    """renormalize a single expert's weight too, as Mixtral does; it is then always 1,
    so the router cannot learn; set for such checkpoints, and for models of jaxlab 0.6
    and earlier
    """
    blocks: Annotated[tuple[LayerSizes, ...], tyro.conf.Suppress] = field(
        default=(), kw_only=True
    )
    """the layers, repeated to the model's depth; empty: as the fields above describe"""
    layer_inputs: Annotated[int, tyro.conf.Suppress] = field(default=0, kw_only=True)
    """size of the embedding that each layer has for a token, as in Gemma 4; 0: none"""
    family: Annotated[str | None, tyro.conf.Suppress] = field(
        default=None, kw_only=True
    )
    """the architecture of transformers that `blocks` came from, and are exported as"""

    @property
    def period(self) -> int:
        """The number of layers after which the shapes of the weights repeat."""
        return len(self.blocks) or 1

    @property
    def has_experts(self) -> bool:
        """Whether any layer is a mixture of experts."""
        return bool(self.experts) or any(layer.experts for layer in self.blocks)

    @property
    def is_recurrent(self) -> bool:
        """Whether any layer keeps a state instead of keys and values."""
        return any(isinstance(layer.mixer, DeltaSizes) for layer in self.blocks)

    @property
    def long_rope(self) -> LongRope | None:
        """The RoPE scaling that depends on the length of a row, if a layer has one."""
        scalings = (layer.rope.scaling for layer in self.blocks if layer.rope)
        return next((x for x in scalings if isinstance(x, LongRope)), None)

    def list_layers(self) -> tuple[LayerSizes, ...]:
        """Returns the sizes of every layer of a resolved config."""
        if self.blocks:
            return tuple(self.blocks[i % self.period] for i in range(self.layers))
        feed_forward = self._describe_feed_forward()
        kinds = self.kinds()
        by_kind = {
            x: LayerSizes(self._describe_mixer(x), feed_forward) for x in {*kinds}
        }
        return tuple(by_kind[kind] for kind in kinds)

    def _describe_mixer(self, kind: str) -> AttentionSizes:
        assert self.kv_heads and self.head_dim, "resolve the config first"
        rope = Rope(self.head_dim, self.rope_theta, self.rope_scaling)
        if kind == "window" and self.window_rope_theta is not None:
            rope = Rope(self.head_dim, self.window_rope_theta)
        return AttentionSizes(
            heads=self.heads,
            kv_heads=self.kv_heads,
            head_dim=self.head_dim,
            rope=None if kind == "no_rope" else rope,
            window=self.window if kind == "window" else None,
            scale=self.scales.attention,
            softcap=self.scales.attention_cap,
            qk_norm=self.qk_norm_over if self.qk_norm else None,
            qkv_bias="qkv" in self.biases,
            out_bias="out" in self.biases,
        )

    def _describe_feed_forward(self) -> MLPSizes | ExpertSizes:
        assert self.mlp, "resolve the config first"
        if not self.experts:
            return MLPSizes(self.mlp, self.activation, bias="mlp" in self.biases)
        return ExpertSizes(
            count=self.experts,
            per_token=self.experts_per_token,
            width=self.mlp,
            activation=self.activation,
            sum_to_one=self.experts_sum_to_one,
        )

    def kinds(self) -> tuple[str, ...]:
        """Returns each layer's attention kind, as named in `pattern`."""
        pattern = self.pattern or ("full" if self.window is None else "window",)
        return tuple(pattern[i % len(pattern)] for i in range(self.layers))
