"""Hyperparameters of the built-in language model. Imports without JAX."""

from dataclasses import dataclass, field
from typing import Literal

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


@dataclass(frozen=True)
class RopeScaling:
    """RoPE scaling for context extension; the defaults are those of Llama 3.1."""

    factor: float = 8.0
    """context extension factor, relative to original_length"""
    low_freq_factor: float = 1.0
    """wavelengths above original_length / this are stretched by `factor`"""
    high_freq_factor: float = 4.0
    """wavelengths below original_length / this are unchanged"""
    original_length: int = 8192
    """context length of pretraining, in tokens"""
    kind: Literal["llama3", "yarn", "linear"] = "llama3"
    """interpolation between stretched and unchanged wavelengths: as in Llama 3 or YaRN;
    linear stretches all of them (position interpolation)
    """
    magnitude: float = 1.0
    """multiplier of the rotated queries and keys (YaRN's attention factor)"""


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

    def kinds(self) -> tuple[str, ...]:
        """Returns each layer's attention kind, as named in `pattern`."""
        pattern = self.pattern or ("full" if self.window is None else "window",)
        return tuple(pattern[i % len(pattern)] for i in range(self.layers))
