"""The state of `compressed_gossip`."""

from typing import NamedTuple

import jax
import optax

UNKNOWN = float("inf")
"""Marks the expected parameters before the first step. NaN would stop `debug_nans`."""


class GossipState(NamedTuple):
    """State of `compressed_gossip`; `count` must be identical on all replicas.

    Under `jax.pmap`, a program can break that rule by rolling back one replica's state.
    Partners compare the low 16 bits of their counts, and set `replica_std` to +inf if
    they differ. They skip the exchange only if the counts select different neighbors.
    With local steps, or with more than two replicas and no `fan_out`, they can hang
    instead.
    """

    count: jax.Array
    """int32[]: number of steps taken, which selects the partner."""
    inner: optax.OptState
    lag: optax.Updates
    """The target minus the parameters."""
    unsent: tuple[optax.Updates, ...]
    """For each neighbor, the target minus the pair's estimate. It rotates in every
    step: the first is for row `count` of the neighbor table, whatever `inner_steps` is.
    """
    replica_std: jax.Array
    """float32[]: the parameters' standard deviation across replicas, as an RMS over
    them, estimated from the distance to the last partner. +inf if that exchange was
    refused for a non-finite or implausible message, or if the partner's `count`
    differs; but NaN if the distance is NaN."""


class TrackedGossipState(NamedTuple):
    """The fields of `GossipState`, and what `track_params` adds to them."""

    count: jax.Array
    inner: optax.OptState
    lag: optax.Updates
    unsent: tuple[optax.Updates, ...]
    replica_std: jax.Array
    expected_params: optax.Params
    """The parameters that the last update led to, or `UNKNOWN`."""
