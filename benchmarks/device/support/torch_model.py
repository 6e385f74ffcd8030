"""The model of `gpt_124m` and `gpt_1b` in PyTorch, with fused projections.

Shape suffixes: b batch, t sequence, d width, h heads, k key-value heads, e head size.
"""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.training.support.torch_gpt import linear, rotate
from jaxlab import config


class RMSNorm(nn.Module):
    """Normalizes in float32, and unlike `nn.RMSNorm` keeps bfloat16 under autocast."""

    def __init__(self, size: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(size))
        self.eps = eps

    def forward(self, x: Tensor) -> Tensor:
        """Normalizes the last axis."""
        y = x.float()
        scale = torch.rsqrt(y.pow(2).mean(-1, keepdim=True) + self.eps)
        return (y * scale * self.weight).to(x.dtype)


class Block(nn.Module):
    """A pre-norm block with grouped-query attention, QK-norm and SwiGLU."""

    def __init__(self, c: config.GPT) -> None:
        super().__init__()
        self.head_dim = c.head_dim
        self.is_grouped = c.kv_heads < c.heads
        self.qkv_sizes = [n * c.head_dim for n in (c.heads, c.kv_heads, c.kv_heads)]
        self.attention_norm = RMSNorm(c.width, c.norm_eps)
        self.qkv = linear(c.width, sum(self.qkv_sizes))
        self.q_norm = RMSNorm(c.head_dim, c.norm_eps)
        self.k_norm = RMSNorm(c.head_dim, c.norm_eps)
        self.out = linear(c.heads * c.head_dim, c.width)
        self.mlp_norm = RMSNorm(c.width, c.norm_eps)
        self.gate_up = linear(c.width, 2 * c.mlp)
        self.down = linear(c.mlp, c.width)

    def forward(self, x_btd: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        """Returns the next residual stream."""
        qkv = self.qkv(self.attention_norm(x_btd)).split(self.qkv_sizes, -1)
        q_bthe, k_btke, v_btke = (y.unflatten(-1, (-1, self.head_dim)) for y in qkv)
        y_bhte = F.scaled_dot_product_attention(
            rotate(self.q_norm(q_bthe), cos, sin).transpose(1, 2),
            rotate(self.k_norm(k_btke), cos, sin).transpose(1, 2),
            v_btke.transpose(1, 2),
            is_causal=True,
            enable_gqa=self.is_grouped,
        )
        x_btd = x_btd + self.out(y_bhte.transpose(1, 2).flatten(2))
        gate, up = self.gate_up(self.mlp_norm(x_btd)).chunk(2, -1)
        return x_btd + self.down(F.silu(gate) * up)


class Head(nn.Module):
    """The final norm, the output matrix and the loss."""

    def __init__(self, c: config.GPT) -> None:
        super().__init__()
        self.norm = RMSNorm(c.width, c.norm_eps)
        self.output = linear(c.width, c.vocab)

    def forward(self, x_btd: Tensor, targets_bt: Tensor) -> Tensor:
        """Returns the mean cross-entropy."""
        logits = self.output(self.norm(x_btd)).float()
        return F.cross_entropy(logits.flatten(0, 1), targets_bt.flatten())


class GPT(nn.Module):
    """The language model with untied embeddings, and its loss."""

    def __init__(self, c: config.GPT, length: int) -> None:
        super().__init__()
        assert c.qk_norm and not c.tied and c.activation == "swiglu"
        self.dtype = getattr(torch, c.dtype)
        self.embedding = nn.Embedding(c.vocab, c.width)
        self.blocks = nn.ModuleList(Block(c) for _ in range(c.layers))
        self.head = Head(c)
        pairs = torch.arange(0, c.head_dim, 2) / c.head_dim
        angles = torch.arange(length)[:, None, None] * c.rope_theta**-pairs
        self.register_buffer("cos", angles.cos(), persistent=False)
        self.register_buffer("sin", angles.sin(), persistent=False)

    def forward(self, inputs_bt: Tensor, targets_bt: Tensor) -> Tensor:
        """Returns the mean loss."""
        x_btd = self.embedding(inputs_bt).to(self.dtype)
        for block in self.blocks:
            x_btd = block(x_btd, self.cos, self.sin)
        return self.head(x_btd, targets_bt)
