"""Draws tensor-parallel networks with the annotations and sizes that users vary."""

import random
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

HEADS = 4


def respell(spec, rng):
    """Returns an equal spec, for an array that has at least two dimensions."""
    entries = [(axis,) if axis else () for axis in spec]
    entries += [()] * (2 - len(entries))
    if rng.random() < 0.8:
        dim = rng.randrange(len(entries))
        entries[dim] = rng.choice([("unit", *entries[dim]), (*entries[dim], "unit")])
    if not entries[-1] and rng.random() < 0.5:
        entries.pop()
    return [axes or None for axes in entries]


class Network(NamedTuple):
    """Residual blocks on automatic axes; the defaults are the MLP of the guide."""

    block: str = "mlp"
    tokens: int = 16
    """The sequence length, which decides whether weights or activations are larger."""
    data: int = 1
    """The size of the data axis, beside a tensor axis of 4."""
    fsdp: bool = False
    stream: str = "sequence"
    """The dimension that `tensor` shards between the blocks, if any."""
    gathers_input: bool = True
    constrains_hidden: bool = False
    residual: bool = False
    layers: str = "one"
    repeats_gather: bool = False
    """Whether each projection gathers the input for itself, as library layers do."""
    spelling: int | None = None
    """A seed for other spellings of the same shardings, with an axis of size one."""

    @property
    def mesh(self):
        devices = np.array(jax.devices()[: self.data * 4]).reshape(self.data, 4)
        if self.spelling is None:
            return Mesh(devices, ("data", "tensor"))
        return Mesh(devices[:, None], ("data", "unit", "tensor"))

    def on(self, *spec, use=""):
        """Returns a sharding; each `use` of a spec may have a spelling of its own."""
        if self.spelling is not None:
            spec = respell(spec, random.Random(f"{self.spelling} {spec} {use}"))
        return NamedSharding(self.mesh, P(*spec))

    @property
    def stream_sharding(self):
        specs = {"sequence": ["tensor"], "width": [None, "tensor"], "none": []}
        return self.on("data", *specs[self.stream])

    def describe_arguments(self, width=128):
        """Returns the shapes and shardings of the weights and the input."""
        other = "data" if self.fsdp else None
        names = {"mlp": ["up"], "gated": ["gate", "up"], "attention": "qkv"}[self.block]
        hidden = width if self.block == "attention" else 4 * width
        stack = [] if self.layers == "one" else [2]

        def weight(shape, *spec):
            sharding = self.on(*[None] * len(stack), *spec)
            return jax.ShapeDtypeStruct((*stack, *shape), "f4", sharding=sharding)

        weights = {name: weight((width, hidden), other, "tensor") for name in names}
        weights["down"] = weight((hidden, width), "tensor", other)
        shape = self.data, self.tokens, width
        return weights, jax.ShapeDtypeStruct(shape, "f4", sharding=self.stream_sharding)

    def make_arguments(self, width=16):
        rng = np.random.default_rng(0)

        def sample(like):
            values = rng.normal(size=like.shape).astype(like.dtype) / 4
            return jax.device_put(values, like.sharding)

        return jax.tree.map(sample, self.describe_arguments(width))

    def apply_block(self, x, w):
        y = x
        if self.residual:
            y = x * lax.rsqrt(jnp.mean(x * x, -1, keepdims=True) + 1e-3)

        def gather(name):
            if not self.gathers_input:
                return y
            return lax.with_sharding_constraint(y, self.on("data", use=name))

        shared = gather("shared")

        def project(name):
            return (gather(name) if self.repeats_gather else shared) @ w[name]

        if self.block == "attention":
            q, k, v = (project(n).reshape(*x.shape[:2], HEADS, -1) for n in "qkv")
            scores = jax.nn.softmax(jnp.einsum("bthk,bshk->bhts", q, k))
            hidden = jnp.einsum("bhts,bshk->bthk", scores, v).reshape(x.shape)
        elif self.block == "gated":
            hidden = jax.nn.silu(project("gate")) * project("up")
        else:
            hidden = jax.nn.gelu(project("up"))
        if self.constrains_hidden:
            columns = self.on("data", None, "tensor")
            hidden = lax.with_sharding_constraint(hidden, columns)
        out = lax.with_sharding_constraint(hidden @ w["down"], self.stream_sharding)
        return x + out if self.residual else out

    def compute_loss(self, weights, x):
        if self.layers == "one":
            x = self.apply_block(x, weights)
        elif self.layers == "unrolled":
            for i in range(2):
                x = self.apply_block(x, {name: w[i] for name, w in weights.items()})
        else:
            block = self.apply_block
            if self.layers == "rematerialized":
                block = jax.checkpoint(block)
            x, _ = lax.scan(lambda x, w: (block(x, w), None), x, weights)
        return jnp.mean(x**2)


def draw_network(seed):
    rng = random.Random(seed)
    data = rng.choice([1, 1, 2])
    return Network(
        block=rng.choice(["mlp", "gated", "attention"]),
        tokens=rng.choice([16, 64, 256, 2048]),
        data=data,
        fsdp=data > 1 and rng.random() < 0.7,
        stream=rng.choice(["sequence", "sequence", "width", "none"]),
        gathers_input=rng.random() < 0.6,
        constrains_hidden=rng.random() < 0.4,
        residual=rng.random() < 0.6,
        layers=rng.choice(["one", "unrolled", "scanned", "rematerialized"]),
        repeats_gather=rng.random() < 0.5,
        spelling=rng.choice([None, seed, seed]),
    )
