"""Attention masks, in a form that lets a kernel skip what they hide.

Shape suffixes: b batch, t queries, s keys.
"""

import functools
from dataclasses import dataclass, field
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Int

from jaxlab.data.prefixes import PrefixTree

MASKED = -1e30  # finite, so that a fully masked row does not become NaN


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Mask:
    """The keys that each query attends to: those that meet all of these conditions."""

    causal: bool = field(default=False, metadata={"static": True})
    """Whether query i attends only to the keys up to i."""
    window: int | None = field(default=None, metadata={"static": True})
    """The sliding window of a causal mask, the current token included."""
    segments_bt: Any = None
    """The integer ids of a causal mask's segments, which attention does not cross, or a
    `PrefixTree`."""
    key_lengths_b: Any = None
    """The number of keys before a sequence's padding."""
    allowed_bts: Any = None
    """Any further condition, as booleans; the batch may be 1."""

    def to_dense(self, queries_t: Array, keys: int) -> Bool[Array, "_ t s"]:
        """Returns the mask's rows for the queries with these indices."""
        keys_1s = jnp.arange(keys)[None]
        conditions = [jnp.ones((1, len(queries_t), keys), bool)]
        if self.causal:
            conditions.append(causal_mask(queries_t[None], keys_1s))
            conditions += self._limit_causal_mask(queries_t, keys_1s)
        if self.key_lengths_b is not None:
            conditions.append((keys_1s < self.key_lengths_b[:, None])[:, None])
        if self.allowed_bts is not None:
            conditions.append(jnp.asarray(self.allowed_bts)[:, queries_t])
        return functools.reduce(jnp.logical_and, conditions)

    def _limit_causal_mask(self, queries_t: Array, keys_1s: Array) -> list[Array]:
        """Returns the conditions of the segments and the window."""
        conditions = []
        positions_bs = keys_1s
        if isinstance(self.segments_bt, PrefixTree):
            stops_bs = jnp.asarray(self.segments_bt.stops)
            conditions.append(queries_t[None, :, None] < stops_bs[:, None])
            positions_bs = jnp.asarray(self.segments_bt.positions)  # within one row
        elif self.segments_bt is not None:
            ids_bs = jnp.asarray(self.segments_bt)
            conditions.append(ids_bs[:, queries_t, None] == ids_bs[:, None])
        if self.window is not None:
            distance_bts = positions_bs[:, queries_t, None] - positions_bs[:, None]
            conditions.append(distance_bts < self.window)
        return conditions


def causal_mask(
    positions_bt: Int[Array, "#b t"],
    slots_bs: Int[Array, "#b s"],
    window: int | None = None,
) -> Bool[Array, "_ t s"]:
    """Returns whether each slot is at or before each position, and in its window."""
    distance_bts = positions_bt[:, :, None] - slots_bs[:, None, :]
    if window is None:
        return distance_bts >= 0
    return (distance_bts >= 0) & (distance_bts < window)


def merge_segments(mask: Mask, queries: int, keys: int) -> Mask:
    """Returns an equal mask whose segments, and their window, are in `allowed_bts`."""
    if mask.segments_bt is None:
        return mask
    allowed_bts = mask.to_dense(jnp.arange(queries), keys)
    return Mask(mask.causal, key_lengths_b=mask.key_lengths_b, allowed_bts=allowed_bts)
