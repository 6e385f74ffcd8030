"""Chooses how much of its optimizer's momentum an island removes."""

from typing import Any

import optax

from jaxlab.errors import ConfigError
from jaxlab.optim import momentum
from jaxlab.system import logs

logger = logs.get_logger(__name__)

SGD_DELAY_FRACTION = 1 / 3
"""The fraction of the momentum's delay that is removed from an optimizer like SGD,
whose updates grow with the gradient. Nothing bounds such updates, so at a learning rate
that was tuned with momentum, training diverges if all of the momentum is removed."""


def measure_inner_momentum(optimizer: Any, params: optax.Params, remedy: str) -> float:
    """Returns the decay rate to remove; logs `remedy` if it cannot be measured.

    Raises:
        ConfigError: if the optimizer is schedule-free, or would undo every exchange.
    """
    if isinstance(optimizer, optax.MultiSteps):
        optimizer = optimizer.gradient_transformation()
    try:
        # `value` is optax's name for the loss, which other optimizers ignore.
        response = momentum.measure_response(optimizer, params, {"value": 1.0})
    except momentum.NotMeasurableError as error:
        logger.warning(f"cannot measure the optimizer's momentum ({error}): {remedy}")
        return 0.0
    if response.undoes_changes:
        raise ConfigError(momentum.UNDOES_CHANGES)
    if response.is_schedule_free:
        raise ConfigError(
            "with a schedule-free optimizer, a slower island makes the model worse "
            "than one machine's: choose AdamW, Muon or SGD, or train without islands"
        )
    if None in response.decays.values():
        logger.warning(
            "this optimizer's momentum cannot be removed, so islands may gain little "
            "over one machine: prefer AdamW, Muon or SGD"
        )
    # One rate serves all arrays, and removing too much is worse than too little.
    decay = min(x or 0.0 for x in response.decays.values())
    if not response.is_proportional:
        return decay
    delay = SGD_DELAY_FRACTION * decay / (1 - decay)
    return delay / (1 + delay)
