"""Makes a training loop of one's own an island, and leaves its optimizer as it is."""

import json
from collections.abc import Mapping
from typing import Any

import optax

from jaxlab.errors import ConfigError
from jaxlab.islands.config import Island, reject_removed
from jaxlab.islands.loop_state import (
    select_optimized,
)
from jaxlab.islands.membership.profiles import Profile
from jaxlab.islands.streaming.inner_momentum import measure_inner_momentum
from jaxlab.islands.streaming.loop import IslandLoop, LoopOptions
from jaxlab.system import logs

logger = logs.get_logger(__name__)


def join(
    params: Any,
    *,
    steps: int,
    start: int = 0,
    hyperparameters: Mapping[str, Any] | None = None,
    inner_momentum: float | None = None,
    mask: Any = None,
    donate: bool = False,
    lineage: str = "",
    optimizer: optax.GradientTransformation | optax.MultiSteps | None = None,
    **settings: Any,
) -> IslandLoop:
    """Joins a group of islands. Iterate over the result, and `sync` after each step.

    In a `jax.distributed` job, every process calls it, and the job is one island.

    Args:
        params: the parameters to average: a pytree, an Equinox or Flax NNX model, or
            a Flax `TrainState`.
        steps: length of the run, the same on all islands.
        start: steps that `params` has been trained for, when resuming.
        hyperparameters: JSON values that must be equal on all islands, by name.
        inner_momentum: the decay rate to remove in place of the measured one, such as
            Adam's `b1`. Pass 0 if anything but the optimizer changes the parameters
            between two calls of `sync`, because the removal would amplify that change.
        mask: the leaves to exchange, as in `optax.masked`: a tree of booleans like the
            parameters, a prefix of it, or a function that returns one. None selects
            all but Flax's `batch_stats`.
        donate: whether `sync` may reuse the memory of the parameters that it gets,
            which saves a copy of them. The arrays passed in are then invalid.
        lineage: the result of `island.lineage()` that was stored with `params`, when
            resuming. Without it, peers cannot tell them from another experiment's.
        optimizer: the loop's optax optimizer, whose momentum is measured. Gossip has a
            momentum of its own, and removes that one while it has neighbors.
        **settings: fields of `Island`, such as `name`, `rendezvous` and `address`.

    Raises:
        UserError: the settings are invalid or differ from a live island's; see also
            `connect_peers`.

    Examples:
        >>> import jax.numpy as jnp
        >>> from jaxlab import islands
        >>> params = {"w": jnp.zeros(2)}
        >>> island = islands.join(params, steps=3, name="a", rendezvous="own-loop")
        >>> for step in island:
        ...     params = island.sync({"w": params["w"] + 1})
        >>> params["w"].tolist()
        [3.0, 3.0]
    """
    if not 0 <= start <= steps:
        raise ConfigError(f"start is {start}, and must be from 0 to steps, {steps}")
    if settings.get("max_mbit", 0) is None:
        del settings["max_mbit"]
    for name in settings:
        reject_removed(name, f"the argument {name} of islands.join")
    config = Island(**settings)
    config.check()
    if inner_momentum is not None and not 0 <= inner_momentum < 1:
        raise ConfigError(
            f"inner_momentum is {inner_momentum}, and must be at least 0 and below 1"
        )
    if inner_momentum is None:
        inner_momentum = _find_momentum(optimizer, params)
    # Peers' values arrive as JSON, so these must be in that form to compare equal.
    values = json.loads(json.dumps(dict(hyperparameters or {}), default=repr))
    profile = Profile(steps, 1, values, tuple(config.may_differ))
    options = LoopOptions(float(inner_momentum), mask, donate, lineage)
    return IslandLoop(params, config, profile, start, options)


def _find_momentum(optimizer: Any, params: Any) -> float:
    """Returns the decay rate of the optimizer's momentum, or 0 with a warning."""
    if optimizer is None:
        logger.warning(
            "islands gain little from an optimizer whose momentum they do not know: "
            "pass optimizer=tx to islands.join, or inner_momentum=0 to keep it"
        )
        return 0.0
    if not hasattr(optimizer, "init"):
        raise ConfigError(
            f"optimizer is a {type(optimizer).__name__}, and must be an optax "
            "transformation, such as the tx of a TrainState or an nnx.Optimizer"
        )
    remedy = "pass its decay rate to islands.join as inner_momentum"
    return measure_inner_momentum(optimizer, select_optimized(params), remedy)
