"""Chooses how gossip's parameters follow their target, given the inner momentum.

A moving average with the decay rate b delays a gradient by b / (1 - b) updates. The
parameters add (1 - direct) momentum / (1 - momentum) steps to that, which is negative
for a `direct` above 1: they then lead the target. `direct` is chosen so that the sum is
the same for every optimizer. Averaging between replicas is linear, so this acts like
removing the inner momentum before the exchange, and it needs no further state.

With H local steps, the average advances once in H steps, so its delay is H times as
long. The sum then grows by a step for each further local step, which gives the other
replicas' updates the time to arrive.

`direct` also scales a replica's own updates before its neighbors have averaged them.
The more replicas there are, the more of an update is noise that their mean lacks. So
beyond four replicas, `direct` falls towards a limit that depends only on H.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jaxlab.optim.momentum import UNDOES_CHANGES, NotMeasurableError, measure_response
from jaxlab.system import releases
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)


class Smoothing(NamedTuple):
    """Coefficients of the moving average in `compressed_gossip`'s update rule."""

    momentum: Any
    direct: Any
    hold: float = 0.0


DEFAULT = Smoothing(momentum=0.8, direct=0.25)
"""Tuned for an optimizer without momentum."""
RARE_MOMENTUM = 0.5
"""The limit of the momentum for many local steps, which is also NoLoCo's default."""
MIN_LOCAL_DIRECT = 0.5
"""`direct` scales the local steps, and shorter ones than this learned less."""
HOLD = 0.7
"""The `hold` with local steps. Without them, too little is unsent to matter."""
FEW_REPLICAS = 4
"""The replicas up to which `direct` makes up for all of the inner momentum."""


class Adaptation(NamedTuple):
    """The choices of gossip that depend on its inner optimizer."""

    smoothings: dict[str, Smoothing]
    """By the `keystr` of each trained array; the others get the settings' values."""
    has_gain: bool
    """Whether `steering` may lengthen the steps."""


Measurement = Callable[[optax.Updates, Mapping[str, Any]], Adaptation]
"""Takes the gradients and `update`'s keywords."""


class Group(NamedTuple):
    """The settings of a group of replicas on which the smoothing depends."""

    axis_size: int = 1
    inner_steps: int = 1
    release: str = releases.CURRENT
    """The release that began the run. Before 0.9, nothing faded or was held back."""


def cache_measurement(
    inner: optax.GradientTransformation, group: Group, is_smoothing_given: bool
) -> Measurement:
    """Returns `adapt_to_optimizer`, which then runs once for each kind of tree."""
    measured: dict[Any, Adaptation] = {}

    def measure(grads: optax.Updates, extra: Mapping[str, Any]) -> Adaptation:
        structure = jax.tree.structure(grads), *map(np.ndim, jax.tree.leaves(grads))
        if structure not in measured:
            arguments = inner, grads, extra, group, is_smoothing_given
            measured[structure] = adapt_to_optimizer(*arguments)
        return measured[structure]

    return measure


def adapt_to_optimizer(
    inner: optax.GradientTransformation,
    grads: optax.Updates,
    extra: Mapping[str, Any],
    group: Group,
    is_smoothing_given: bool,
) -> Adaptation:
    """Measures an optimizer; if that fails, its steps stay as they are.

    Raises:
        ValueError: if the optimizer would undo every exchange.
    """
    try:
        response = measure_response(inner, grads, extra)
    except NotMeasurableError as error:
        without = choose_smoothing(0.0, group=group)
        usual = choose_smoothing(0.9, group=group)
        if not is_smoothing_given:
            logger.warning(
                f"compressed_gossip cannot measure its optimizer ({error}), so it does "
                "not lengthen the steps, and assumes no momentum: pass "
                f"direct={without.direct} to confirm that, "
                f"or direct={usual.direct} for a momentum of 0.9"
            )
        return Adaptation({}, has_gain=False)
    if is_smoothing_given:
        return Adaptation({}, response.is_scale_free)
    if response.undoes_changes:
        raise ValueError(UNDOES_CHANGES)
    smoothings = {
        path: choose_smoothing(decay, response.period, group)
        for path, decay in response.decays.items()
    }
    return Adaptation(smoothings, response.is_scale_free)


def choose_smoothing(
    decay: float | None,
    period: int = 1,
    group: Group = Group(),  # noqa: B008  (immutable)
) -> Smoothing:
    """Returns the smoothing for an optimizer that updates every `period` steps."""
    if decay is None:  # the inner momentum stays, so gossip adds none
        return Smoothing(momentum=0.0, direct=1.0)
    inner_steps = group.inner_steps
    wanted = (1 - DEFAULT.direct) * _compute_delay(DEFAULT.momentum) + (inner_steps - 1)
    excess = period * _compute_delay(decay) - wanted

    momentum = RARE_MOMENTUM + (DEFAULT.momentum - RARE_MOMENTUM) / inner_steps**0.5
    momentum = round(momentum, 2)
    if decay and period > inner_steps:
        momentum **= inner_steps / period

    direct = round(1 + excess / (inner_steps * _compute_delay(momentum)), 2)
    if inner_steps > 1:
        direct = max(direct, MIN_LOCAL_DIRECT)
    if releases.is_before(group.release, "0.9"):
        return Smoothing(momentum, direct)

    limit = (inner_steps + 2) / (3 * inner_steps)  # 1 without local steps, 0.4 with ten
    if direct > limit and group.axis_size > FEW_REPLICAS:
        fade = (FEW_REPLICAS / group.axis_size) ** 2
        direct = round(limit + (direct - limit) * fade, 2)
    return Smoothing(momentum, direct, HOLD if inner_steps > 1 else 0.0)


def _compute_delay(decay: float) -> float:
    return decay / (1 - decay)
