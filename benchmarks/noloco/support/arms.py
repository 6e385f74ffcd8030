"""Gossip and its rivals as optax transformations, and the bits that they send."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from benchmarks.noloco.support import rivals
from benchmarks.noloco.support.rivals import AXIS
from jaxlab import optim
from jaxlab.optim import low_bit
from jaxlab.optim.adamw import with_clipping
from jaxlab.optim.compressed_exchange import message_bytes
from jaxlab.optimizers import ADAMW_UPDATE_RMS


class Arm(NamedTuple):
    """The settings that determine a program, and thus its time and its bytes."""

    method: str
    """gossip, noloco, diloco (at one bit), muloco, sparseloco or dp"""
    inner: str = "adamw"
    """adamw or muon"""
    b1: float = 0.9
    """The inner optimizer's momentum."""
    interval: int = 1
    """Steps between exchanges (H)."""
    bits: int = 2
    """Bits of a value in gossip and MuLoCo."""
    top_k: int = 128
    """Values that SparseLoCo sends of 4,096."""
    nesterov: bool = False
    """Whether NoLoCo's outer momentum is Nesterov's."""
    overlap: bool = True
    """Whether gossip sends while it computes the gradient."""
    steer: bool = True
    """Whether gossip steers."""


class Rates(NamedTuple):
    """The hyperparameters that may be traced."""

    lr: Any
    outer_lr: Any = 1.0
    momentum: Any = 0.5
    """The outer momentum, or the decay of SparseLoCo's error. Gossip takes neither."""


def build(arm: Arm, rates: Rates, replicas: int) -> Any:
    """Returns an arm's optimizer, whose `update` takes the step's `lr`."""
    inner = build_inner(arm)
    outer = rates.outer_lr, rates.momentum
    if arm.method == "dp":
        return optax.chain(optax.stateless(_average_gradients), inner)
    if arm.method == "muloco":
        return rivals.muloco(inner, arm.interval, arm.bits, *outer)
    if arm.method == "sparseloco":
        return rivals.sparseloco(inner, arm.interval, arm.top_k, *outer)
    if arm.method == "diloco":
        return optim.diloco(inner, axis_size=replicas, inner_steps=arm.interval, bits=1)
    if arm.method == "noloco":
        return optim.noloco(
            inner,
            axis_size=replicas,
            inner_steps=arm.interval,
            outer_lr=rates.outer_lr,
            momentum=rates.momentum,
            nesterov=arm.nesterov,
            wire_dtype="int8",
            error_feedback=True,
        )
    return optim.compressed_gossip(
        inner,
        axis_size=replicas,
        bits=arm.bits,
        inner_steps=arm.interval,
        overlap=arm.overlap,
        track_params=False,
        steer=arm.steer,
    )


def build_inner(arm: Arm) -> optax.GradientTransformationExtraArgs:
    """Returns AdamW or Muon as the trainer has them, with clipping and weight decay."""
    unit = optim.adamw(1.0, b1=arm.b1)
    if arm.inner == "muon":
        muon = optax.contrib.muon(
            1.0,
            beta=arm.b1,
            weight_decay=0.1,
            adam_b1=arm.b1,
            adam_b2=0.95,
            consistent_rms=ADAMW_UPDATE_RMS,
            muon_weight_dimension_numbers=_find_matrices,
        )
        unit = with_clipping(muon, 1.0)

    def update(grads: Any, state: Any, params: Any = None, *, lr: Any) -> Any:
        # One replica at a time fits into the cache, which makes Muon a third faster.
        unit_update = jax.custom_batching.sequential_vmap(unit.update)
        updates, state = unit_update(grads, state, params)
        return optax.tree.scale(lr, updates), state

    return optax.GradientTransformationExtraArgs(unit.init, update)


def count_bits(arm: Arm, shapes: Any, replicas: int) -> float:
    """Returns the bits that a replica sends per parameter and step.

    An all-reduce sends 2 (n - 1) / n payloads, and an all-gather n - 1.
    """
    size = optax.tree.size(shapes)
    all_reduce = 2 * (replicas - 1) / replicas
    if arm.method == "dp":
        sent = all_reduce * 16
    elif arm.method == "muloco":
        scales = 16 / low_bit.BLOCK_SIZE if arm.bits == 1 else 0
        sent = all_reduce * (arm.bits + scales)
    elif arm.method == "sparseloco":
        sent = (replicas - 1) * rivals.count_sparse_bits(arm.top_k)
    elif arm.method == "noloco":
        message = optim.exchange_bytes(shapes, axis_size=replicas, wire_dtype="int8")
        sent = 8 * message / size
    elif arm.method == "diloco":
        sent = 8 * optim.exchange_bytes(shapes, axis_size=replicas, bits=1) / size
    else:
        options = {"steer": arm.steer, "inner_steps": arm.interval}
        sent = 8 * message_bytes(shapes, replicas, arm.bits, **options) / size
    return sent / arm.interval


def _find_matrices(params: Any) -> Any:
    """Returns Muon's dimension numbers for the stacked hidden matrices."""
    numbers = optax.contrib.MuonDimensionNumbers(1, 2)
    return jax.tree.map(lambda x: numbers if x.ndim == 3 else None, params)


def _average_gradients(grads: Any, params: Any) -> Any:
    """Averages in bfloat16, by two direct transfers; a ring's hops add up latency."""
    flat, unravel = ravel_pytree(grads)
    replicas = jax.lax.axis_size(AXIS)

    def transfer(x: jax.Array) -> jax.Array:
        words = jax.lax.bitcast_convert_type(x.astype(jnp.bfloat16), jnp.uint16)
        words = jax.lax.all_to_all(words, AXIS, 0, 0)
        return jax.lax.bitcast_convert_type(words, jnp.bfloat16).astype(x.dtype)

    chunks = transfer(jnp.pad(flat, (0, -flat.size % replicas)).reshape(replicas, -1))
    mean = transfer(jnp.broadcast_to(chunks.mean(0), chunks.shape))
    return unravel(mean.ravel()[: flat.size])
