"""Compressed gossip in the train step, on the replica layout of `local_sgd`."""

import statistics
from dataclasses import dataclass
from typing import Any

import jax
import numpy as np
import optax
from jax.sharding import Mesh

from jaxlab.core.state import State
from jaxlab.core.step import apply_gradient
from jaxlab.errors import ConfigError
from jaxlab.optim.compressed_exchange import GossipSettings, message_bytes
from jaxlab.optim.compressed_gossip import (
    compressed_gossip,
    resolve_settings,
)
from jaxlab.optim.compressed_step import gossip_step
from jaxlab.optim.smoothing import Group, Measurement, Smoothing, cache_measurement
from jaxlab.optim.weight_copies import move_copies
from jaxlab.strategies.local_sgd import (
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

    measure: Measurement | None = None
    """Chooses `momentum` and `direct` for each array; None if `outer` has them."""

    def apply_gradient(
        self, state: State, *args: Any, **options: Any
    ) -> tuple[State, dict[str, jax.Array]]:
        def exchange(
            params: optax.Params, opt_state: Any
        ) -> tuple[Any, optax.OptState]:
            # After a skipped step this is zero, so no non-finite update is sent.
            updates = optax.tree.sub(params, state.params)
            # From the state before the step, so the message waits for no gradient.
            before = state.opt_state._replace(inner=opt_state.inner)
            settings = GossipSettings(**self.outer)
            smoothings = self._find_smoothings(state.params)
            new_params, after = gossip_step(
                settings, state.params, updates, before, smoothings
            )
            return new_params, move_copies(after, params, new_params)

        return apply_gradient(state, *args, tx=self.tx, exchange=exchange, **options)

    def step_metrics(
        self, shapes: State, step: int, values: dict[str, np.ndarray]
    ) -> dict[str, float]:
        params = drop_replica_axis(shapes.params)
        settings = GossipSettings(**self.outer)
        sent = message_bytes(
            params, settings.axis_size, settings.bits, settings.fan_out
        )
        sent *= step // settings.inner_steps
        return replica_metrics(values, sent + self.count_drift_bytes(shapes, step))

    def describe(self, shapes: State) -> str:
        """Returns a line on the exchanges, with the smoothing of most arrays."""
        settings = GossipSettings(**self.outer)
        when = "in every step"
        if settings.inner_steps > 1:
            when = f"every {settings.inner_steps} steps"
        chosen = self._find_smoothings(drop_replica_axis(shapes.params))
        default = Smoothing(settings.momentum, settings.direct)
        usual = statistics.mode(chosen.values() or [default])
        origin = ", to suit the inner optimizer" if chosen else ""
        return (
            f"exchanging {settings.bits}-bit differences {when} "
            f"(momentum {usual.momentum:.3g} and direct {usual.direct:g}{origin})"
        )

    def _find_smoothings(self, params: optax.Params) -> dict[str, Smoothing]:
        try:
            return self.measure(params, {}) if self.measure else {}
        except ValueError as error:
            raise ConfigError(f"optimizer.inner: {error}") from error


def make_gossip(
    tx: optax.GradientTransformation,
    mesh: Mesh,
    options: dict[str, Any],
    should_measure: bool = False,
    corrects_drift: bool = False,
) -> CompressedGossip:
    """Wraps `tx` in `compressed_gossip`, or raises ConfigError.

    Args:
        tx: the inner optimizer.
        mesh: a mesh with the axis `replica`.
        options: the arguments of `resolve_settings`.
        should_measure: choose `momentum` and `direct` from the inner optimizer.
        corrects_drift: as in `LocalSGD`.
    """
    try:
        settings = resolve_settings(**options)
    except ValueError as error:
        raise ConfigError(f"optimizer: {error}") from error
    outer = settings._asdict()
    group = Group(settings.axis_size, settings.inner_steps, options["release"])
    measure = cache_measurement(tx, group) if should_measure else None
    if corrects_drift:
        tx = add_drift_correction(tx)
    init = compressed_gossip(
        tx,
        axis_size=settings.axis_size,
        inner_steps=settings.inner_steps,
        track_params=False,  # nothing but the optimizer changes the trainer's weights
    ).init

    def update(
        updates: optax.Updates, state: Any, params: optax.Params | None = None
    ) -> tuple[optax.Updates, optax.OptState]:
        updates, inner = tx.update(updates, state.inner, params)
        return updates, state._replace(inner=inner)

    local = optax.GradientTransformation(init, update)
    return CompressedGossip(
        local,
        outer=outer,
        mesh=mesh,
        routing="fixed",
        corrects_drift=corrects_drift,
        measure=measure,
    )
