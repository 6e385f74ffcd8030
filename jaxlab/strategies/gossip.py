"""Compressed gossip in the train step, on the replica layout of `local_sgd`."""

import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import numpy as np
import optax
from jax.sharding import Mesh

from jaxlab.core.state import State
from jaxlab.core.step import apply_gradient
from jaxlab.errors import ConfigError
from jaxlab.optim import drift, steering
from jaxlab.optim.compressed_exchange import message_bytes
from jaxlab.optim.compressed_gossip import compressed_gossip, resolve_settings
from jaxlab.optim.compressed_step import gossip_step
from jaxlab.optim.gossip_state import GossipSettings
from jaxlab.optim.smoothing import (
    Adaptation,
    Group,
    Measurement,
    Smoothing,
    cache_measurement,
)
from jaxlab.optim.weight_copies import move_copies
from jaxlab.strategies.local_sgd import (
    AXIS,
    LocalSGD,
    add_drift_correction,
    drop_replica_axis,
    replica_metrics,
)


@dataclass(frozen=True, kw_only=True)
class CompressedGossip(LocalSGD):
    """The `Strategy` of `config.Gossip`; `outer` has the fields of `GossipSettings`.

    `tx` takes only the inner step. A replica that skips it must still exchange, since
    its partner does.
    """

    measure: Measurement
    """Adapts gossip to the inner optimizer, or raises ConfigError."""

    def apply_gradient(
        self, state: State, *args: Any, **options: Any
    ) -> tuple[State, dict[str, jax.Array]]:
        def exchange(
            params: optax.Params, opt_state: Any
        ) -> tuple[Any, optax.OptState]:
            # After a skipped step this is zero, so no non-finite update is sent.
            updates = optax.tree.sub(params, state.params)
            settings = GossipSettings(**self.outer)
            smoothings = self.measure(state.params, {}).smoothings
            new_params, after = gossip_step(
                settings, state.params, updates, state.opt_state, smoothings
            )
            after = steering.adopt_inner_step(after, opt_state)
            return new_params, move_copies(after, params, new_params)

        return apply_gradient(state, *args, tx=self.tx, exchange=exchange, **options)

    def step_metrics(
        self, shapes: State, step: int, values: dict[str, np.ndarray]
    ) -> dict[str, float]:
        params = drop_replica_axis(shapes.params)
        settings = GossipSettings(**self.outer)
        sent = message_bytes(
            params,
            settings.axis_size,
            settings.bits,
            settings.fan_out,
            steer=hasattr(shapes.opt_state, "steering"),
            inner_steps=settings.inner_steps,
        )
        sent *= step // settings.inner_steps
        return replica_metrics(values, sent + self.count_drift_bytes(shapes, step))

    def describe(self, shapes: State) -> str:
        """Returns a line on the exchanges, with the smoothing of most arrays."""
        settings = GossipSettings(**self.outer)
        when = "in every step"
        if settings.inner_steps > 1:
            when = f"every {settings.inner_steps} steps"
        chosen = self.measure(drop_replica_axis(shapes.params), {}).smoothings
        default = Smoothing(settings.momentum, settings.direct)
        usual = statistics.mode(chosen.values() or [default])
        origin = ", to suit the inner optimizer" if chosen else ""
        return (
            f"exchanging {settings.bits}-bit differences {when} "
            f"(momentum {usual.momentum:.3g} and direct {usual.direct:g}{origin})"
        )


def make_gossip(
    tx: optax.GradientTransformation,
    mesh: Mesh,
    options: dict[str, Any],
    *,
    is_plain: bool,
    steer: bool,
    corrects_drift: bool,
) -> CompressedGossip:
    """Wraps `tx` in `compressed_gossip`, or raises ConfigError.

    Args:
        tx: the inner optimizer.
        mesh: a mesh with the axis `replica`.
        options: the arguments of `resolve_settings`.
        is_plain: whether `tx` is known to be AdamW without momentum, which the defaults
            suit. Measuring it would take seconds.
        steer: as in `compressed_gossip`.
        corrects_drift: as in `LocalSGD`.
    """
    try:
        settings = resolve_settings(**options)
    except ValueError as error:
        raise ConfigError(f"optimizer: {error}") from error
    outer = settings._asdict()
    group = Group(settings.axis_size, settings.inner_steps, options["release"])
    is_given = options["momentum"] is not None or options["direct"] is not None
    adapt = cache_measurement(tx, group, is_given)

    def measure(params: optax.Params, extra: Mapping[str, Any]) -> Adaptation:
        try:
            return Adaptation({}, has_gain=True) if is_plain else adapt(params, extra)
        except ValueError as error:
            raise ConfigError(f"optimizer.inner: {error}") from error

    inner = optax.with_extra_args_support(tx)
    if corrects_drift:
        tx = add_drift_correction(tx)
    init = compressed_gossip(
        tx,
        axis_size=settings.axis_size,
        inner_steps=settings.inner_steps,
        track_params=False,  # nothing but the optimizer changes the trainer's weights
        steer=steer,
    ).init

    def update(
        updates: optax.Updates, state: Any, params: Any = None
    ) -> tuple[optax.Updates, optax.OptState]:
        has_gain = measure(params, {}).has_gain
        take_step = partial(
            steering.take_inner_step, inner, settings, params=params, has_gain=has_gain
        )
        if not corrects_drift:
            return take_step(updates, state)
        # As in a chain, the correction comes before gossip's steering.
        variates, inner_state = state.inner
        updates, variates = drift.subtract_control(updates, variates, AXIS)
        updates, state = take_step(updates, state._replace(inner=inner_state))
        return updates, state._replace(inner=(variates, state.inner))

    local = optax.GradientTransformation(init, update)
    return CompressedGossip(
        local,
        outer=outer,
        mesh=mesh,
        routing="fixed",
        corrects_drift=corrects_drift,
        measure=measure,
    )
