"""Makes a training loop of one's own an island, and leaves its optimizer as it is."""

import json
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import jax.numpy as jnp
import optax

from jaxlab.errors import ConfigError
from jaxlab.islands import bootstrap, clock
from jaxlab.islands.clock import Progress
from jaxlab.islands.config import Island, reject_removed
from jaxlab.islands.loop_state import (
    fill_arrays,
    list_arrays,
    select_optimized,
    update_in_place,
)
from jaxlab.islands.membership.profiles import Profile
from jaxlab.islands.skipped_steps import SkippedSteps
from jaxlab.islands.streaming.inner_momentum import measure_inner_momentum
from jaxlab.islands.streaming.loop import LoopOptions, StreamingExchange
from jaxlab.islands.transport.connect import connect_peers
from jaxlab.parallel.multihost import broadcast_from_process_0, create_on_process_0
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


class IslandLoop:
    """The steps of an island, as returned by `join`.

    Iterating yields the steps taken so far, like `range(start, steps)`, but skips ahead
    when the island catches up with its group. The island leaves when the loop ends.

    Attributes:
        index: a small number that no other island of the group has had. Seed the order
            of the data with it.
    """

    def __init__(
        self,
        params: Any,
        config: Island,
        profile: Profile,
        start: int,
        options: LoopOptions,
    ):
        """Connects; use `join`."""
        self._skipped_steps = SkippedSteps()
        self._exchange = StreamingExchange(params, options, self._skipped_steps)
        if not self._exchange.shapes:
            raise ConfigError("params has no floating-point arrays to average")
        _check_precision(self._exchange.shapes)
        name = config.resolved_name()
        fingerprint = bootstrap.fingerprint_loop(self._exchange.shapes)
        self._final_path = bootstrap.locate_final(
            config.rendezvous, fingerprint, profile
        )
        self._start = Progress(clock.make_id(name), start, profile.steps, {})
        connect = partial(
            connect_peers,
            config.rendezvous,
            name,
            fingerprint,
            address=config.address,
            relay=config.relay,
            key=config.key,
            profile=profile,
            max_mbit=float(config.max_mbit),
        )
        self._peers: Any = create_on_process_0(connect)
        self.index = broadcast_from_process_0(lambda: self._peers.ticket())
        self._start_lineage = options.lineage
        self._step = start
        self._is_open = False
        self._is_in_step = False

    def __iter__(self) -> Iterator[int]:
        try:
            while self._step < self._start.steps:
                self._is_in_step = True
                yield self._step
                if self._is_in_step:
                    raise ConfigError("call island.sync(params, ...) after every step")
        finally:
            self.close()

    def sync(self, params: Any, *others: Any) -> Any:
        """Returns the parameters, and any other state, to continue with after a step.

        Only `params` is averaged. Pass the optimizer state too: its schedules then
        follow the group's clock, and its copies of the parameters follow those. NNX
        objects are updated in place.

        An island that adopts a neighbor's model takes all of these arrays from it, but
        for PRNG keys. So pass a moving average of the weights too.

        After the last step, all islands get the same values.
        """
        if not self._is_in_step:
            raise ConfigError("call island.sync once a step, in `for step in island`")
        self._is_in_step = False
        trees = (params, *others)
        arrays = list_arrays(trees)
        if not self._is_open:  # only now, as weights may be loaded after `join`
            self._exchange.open(trees, self._peers, self._start, self._final_path)
            self._is_open = True
        step = self._step + 1
        new_arrays, self._step = self._exchange.sync(step, arrays)
        new = trees if new_arrays is arrays else fill_arrays(trees, new_arrays)
        if self._step < self._start.steps:  # the final state is the same on all islands
            new = self._skipped_steps.settle(new, self._step - step)
        if new is not trees:
            trees = tuple(map(update_in_place, trees, new, strict=False))
        return trees if others else trees[0]

    def metrics(self) -> dict[str, float]:
        """Returns the statistics of streaming gossip, by their tags in TensorBoard.

        They are empty before the first `sync`, and on all processes but 0.
        """
        return self._exchange.metrics() if self._is_open else {}

    def lineage(self) -> str:
        """Returns the identity of the weights that `sync` last returned.

        Store it with each checkpoint, and pass it to `join` when resuming. Only process
        0 has it and needs it.
        """
        if self._is_open:
            return self._exchange.lineage()
        return self._start_lineage

    def close(self) -> None:
        """Leaves the group; the end of the loop does this too."""
        if self._is_open:
            self._exchange.close()
        elif self._peers is not None:
            self._peers.leave()


def _check_precision(shapes: list[tuple[str, tuple[int, ...]]]) -> None:
    """Raises ConfigError if an exchange would round the arrays, or drop a part."""
    for dtype, _ in shapes:
        if jnp.dtype(dtype).itemsize > 4:
            raise ConfigError(
                f"islands exchange in float32, but params has {dtype} arrays: convert "
                "them, or exclude them with mask"
            )
