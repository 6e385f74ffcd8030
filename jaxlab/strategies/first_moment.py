"""Leaves Adam's first moment out of the state where `b1` is 0, as in gossip.

A run can then meet a checkpoint that has the moment when it has none, or the reverse.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jaxlab.core.state import State

Read = Callable[..., tuple[State, int] | None]


def omit(tx: optax.GradientTransformation) -> optax.GradientTransformation:
    """Returns an optimizer with Adam at `b1=0`, whose `mu` is None between steps."""

    def update(
        updates: optax.Updates,
        state: optax.OptState,
        params: optax.Params | None = None,
    ) -> tuple[optax.Updates, optax.OptState]:
        # Adam multiplies the old moment by b1, so zeros give the same update.
        updates, state = tx.update(updates, _add_zeros(state), params)
        return updates, _remove(state)

    return optax.GradientTransformation(lambda params: _remove(tx.init(params)), update)


def is_only_difference(stored: set[str], wanted: set[str]) -> bool:
    """Returns whether two states differ only in that one lacks Adam's first moment.

    `stored` and `wanted` are the names of the two states' leaves.
    """
    fewer, more = sorted((stored, wanted), key=len)
    moments = {name.replace("/nu/", "/mu/", 1) for name in fewer if "/nu/" in name}
    return fewer != more and fewer | moments == more


def adapt_reader(read: Read, is_stored: bool) -> Read:
    """Wraps `read` for a checkpoint that differs from the state in Adam's first moment.

    With `is_stored`, the checkpoint has the moment and the state does not, so the
    moment is skipped. Otherwise only the state has it, and it starts at zero.
    """

    def read_adapted(target: State, **options: Any) -> tuple[State, int] | None:
        if is_stored:
            return read(target, **options | {"partial": True})
        restored = read(_remove(target), **options)
        return restored and (_add_zeros(restored[0]), restored[1])

    return read_adapted


def _remove(state: Any) -> Any:
    return _map_adam(lambda adam: adam._replace(mu=None), state)


def _add_zeros(state: Any) -> Any:
    return _map_adam(
        lambda adam: adam._replace(mu=jax.tree.map(jnp.zeros_like, adam.nu)), state
    )


def _map_adam(
    function: Callable[[optax.ScaleByAdamState], optax.ScaleByAdamState], state: Any
) -> Any:
    def is_adam(x: object) -> bool:
        return isinstance(x, optax.ScaleByAdamState)

    return jax.tree.map(
        lambda x: function(x) if is_adam(x) else x, state, is_leaf=is_adam
    )
