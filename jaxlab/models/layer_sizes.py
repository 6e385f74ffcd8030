"""Describes one layer of the built-in language model. Imports without JAX.

A layer has a mixer, which lets tokens see earlier ones, and a feed-forward part.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

Activation = Literal["swiglu", "gelu", "geglu"]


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
class LongRope:
    """RoPE scaling with a divisor for each frequency, as in Phi (arXiv 2402.13753)."""

    short: tuple[float, ...]
    """divisors for rows of at most original_length tokens"""
    long: tuple[float, ...]
    """divisors for longer rows"""
    original_length: int
    """context length of pretraining, in tokens"""
    magnitude: float = 1.0
    """multiplier of the rotated queries and keys"""


@dataclass(frozen=True)
class Rope:
    """The rotary position embeddings of a layer."""

    dims: int
    """number of a head's first elements that are rotated"""
    theta: float = 10000.0
    """base frequency"""
    scaling: RopeScaling | LongRope | None = None
    """scaling for context extension"""
    pairs: int | None = None
    """number of the fastest pairs that turn, as in Gemma 4; None: all"""
    rounds_ramp: bool = True
    """whether YaRN's ramp starts and ends at whole pairs"""
    query_growth: float = 0.0
    """multiplies queries by 1 + this x log(1 + position // scaling.original_length)"""


@dataclass(frozen=True)
class AttentionSizes:
    """A mixer: causal grouped-query attention."""

    heads: int
    """number of query heads"""
    kv_heads: int
    """number of key-value heads"""
    head_dim: int
    """size of each head"""
    rope: Rope | None = None
    """rotary position embeddings; None: no positions"""
    window: int | None = None
    """sliding window size in tokens, the current one included; None: full attention"""
    scale: float | None = None
    """multiplier of the logits; None: 1 / sqrt(head_dim)"""
    softcap: float | None = None
    """soft cap (tanh) of the logits"""
    qk_norm: Literal["head", "heads"] | None = None
    """RMSNorm of queries and keys, over each head or over all heads together"""
    qkv_bias: bool = False
    """whether the queries, keys and values have a bias"""
    out_bias: bool = False
    """whether the output has a bias"""
    fused: bool = False
    """whether one matrix computes the queries, keys and values, as in Phi"""
    gated: bool = False
    """whether the query matrix also computes a gate of the output, as in Qwen3.5"""
    sinks: bool = False
    """whether each head has a learned logit that takes weight from all keys"""
    value_norm: bool = False
    """whether each head's values are normalized, without a scale"""
    values_are_keys: bool = False
    """whether the key matrix also computes the values"""
    shares_kv: bool = False
    """whether it takes the keys and values of the last layer with the same window"""


@dataclass(frozen=True)
class DeltaSizes:
    """A mixer: the gated delta rule, a linear attention (arXiv 2412.06464)."""

    key_heads: int
    """number of query and key heads"""
    value_heads: int
    """number of value heads, a multiple of key_heads"""
    key_dim: int
    """size of a query or key head"""
    value_dim: int
    """size of a value head"""
    conv: int = 4
    """tokens that the causal convolution spans"""

    @property
    def channels(self) -> int:
        """The size of a token's queries, keys and values together."""
        return 2 * self.key_heads * self.key_dim + self.value_heads * self.value_dim


@dataclass(frozen=True)
class MLPSizes:
    """A dense feed-forward part."""

    width: int
    """hidden size"""
    activation: Activation = "swiglu"
    """swiglu or geglu (gated), or gelu"""
    bias: bool = False
    """whether each projection has a bias"""
    fused: bool = False
    """whether one matrix computes the gate and the value, as in Phi"""


@dataclass(frozen=True)
class ExpertSizes:
    """A feed-forward part that is a mixture of experts."""

    count: int
    """number of experts"""
    per_token: int
    """number of experts that each token is routed to"""
    width: int
    """hidden size of an expert"""
    activation: Activation = "swiglu"
    """swiglu or geglu"""
    sum_to_one: bool = True
    """whether a token's router weights are renormalized"""
    bias: bool = False
    """whether the router and each projection have a bias"""
    limit: float | None = None
    """selects the clamped SwiGLU of gpt-oss, with this bound"""
    shared: MLPSizes | None = None
    """an MLP that every token passes, and whose output a sigmoid gates"""
    normalized: bool = False
    """whether the router, the experts and the shared MLP have norms of their own
    instead of that gate, and each expert a scale, as in Gemma 4
    """


@dataclass(frozen=True)
class LayerSizes:
    """One layer of a language model."""

    mixer: AttentionSizes | DeltaSizes
    """the part that lets a token see earlier ones"""
    feed_forward: MLPSizes | ExpertSizes
    """the part that transforms each token alone"""
    scaled: bool = False
    """whether a stored constant multiplies the layer's output, as in Gemma 4"""

    @property
    def attention(self) -> AttentionSizes | None:
        """The mixer, if it is attention."""
        return self.mixer if isinstance(self.mixer, AttentionSizes) else None

    @property
    def experts(self) -> ExpertSizes | None:
        """The feed-forward part, if it is a mixture of experts."""
        return self.feed_forward if isinstance(self.feed_forward, ExpertSizes) else None

    @property
    def rope(self) -> Rope | None:
        """The mixer's rotary position embeddings, if it has any."""
        return self.attention.rope if self.attention else None


def find_kv_source(layers: Sequence[LayerSizes], index: int) -> int | None:
    """Returns the earlier layer whose keys and values a layer takes; None: its own."""
    own = layers[index].attention
    if own is None or not own.shares_kv:
        return None
    sources = (
        i
        for i in reversed(range(index))
        if (other := layers[i].attention)
        and not other.shares_kv
        and other.window == own.window
    )
    return next(sources, None)
