"""The settings and the state of `compressed_gossip`."""

from typing import Any, NamedTuple

import jax
import optax

UNKNOWN = float("inf")
"""Marks the expected parameters before the first step. NaN would stop `debug_nans`."""


class GossipSettings(NamedTuple):
    """The arguments of `compressed_gossip` that configure a step."""

    axis_size: int
    bits: int
    momentum: Any
    direct: Any
    overlap: bool
    fan_out: bool | None
    axis_name: str = "replica"
    inner_steps: int = 1
    hold: float = 0.0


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


class Recent(NamedTuple):
    """A replica's statistics of its last steps, for each array (a)."""

    sums_a4: jax.Array
    """Moving sums of -(g + c).u, u.u, -g.c and c.c."""
    signs_as: jax.Array
    """The signs of the last update, at indices that all replicas share."""


class Estimates(NamedTuple):
    """A replica's knowledge from its exchanges, for each array (a)."""

    distrust_a: jax.Array
    """The fraction of the control that is not applied."""
    disagreement_a: jax.Array
    """One minus the mean product of the partners' signs."""
    origins_a2: jax.Array
    """The maximum and the negated minimum of the known hashes of initial weights."""


class Steering(NamedTuple):
    """The state of `steering`. It is float32, so that the controls' sum stays zero."""

    control: optax.Updates
    recent: Recent
    estimates: Estimates
    is_on: jax.Array
    """1, or 0 in a state that was stored without steering, and so goes on without."""


class SteeredGossipState(NamedTuple):
    """The fields of `TrackedGossipState`, and what `steer` adds to them."""

    count: jax.Array
    inner: optax.OptState
    lag: optax.Updates
    unsent: tuple[optax.Updates, ...]
    replica_std: jax.Array
    expected_params: optax.Params | None
    """None without `track_params`."""
    steering: Steering


AnyGossipState = GossipState | TrackedGossipState | SteeredGossipState
