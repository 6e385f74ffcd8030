"""Makes a training loop of one's own an island, and leaves its optimizer as it is."""

import dataclasses
import hashlib
import json
import sys
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.errors import ConfigError
from jaxlab.islands import bootstrap, clock, flax_states
from jaxlab.islands.config import ROUND_FIELDS, Island
from jaxlab.islands.group import Group, StateFormat
from jaxlab.islands.membership.profiles import Profile
from jaxlab.islands.runner import ExchangeSpec
from jaxlab.islands.streaming.arrays import GossipArrays, Programs
from jaxlab.islands.streaming.group import Follower, StreamingGroup
from jaxlab.islands.streaming.processes import Processes, StateView
from jaxlab.islands.streaming.report import report_to_metrics
from jaxlab.islands.transport.connect import connect_peers, describe_exchange
from jaxlab.optim import islands
from jaxlab.parallel.multihost import broadcast_from_process_0, create_on_process_0
from jaxlab.system import logs
from jaxlab.system.auto import is_auto

logger = logs.get_logger(__name__)


def join(
    params: Any,
    *,
    steps: int,
    start: int = 0,
    hyperparameters: Mapping[str, Any] | None = None,
    **settings: Any,
) -> "IslandLoop":
    """Joins a group of islands. Iterate over the result, and `sync` after each step.

    In a `jax.distributed` job, every process calls it, and the job is one island.

    Args:
        params: the parameters to average: a pytree, an Equinox or Flax NNX model, or
            a Flax `TrainState`.
        steps: length of the run, the same on all islands.
        start: steps that `params` has been trained for, when resuming.
        hyperparameters: JSON values that must be equal on all islands, by name.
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
    config = _choose_exchange(Island(**settings), settings, params)
    config.check()
    if jax.process_count() > 1 and not config.is_streaming:
        raise ConfigError(
            "an island that exchanges in rounds must be a single process; remove the "
            "settings for rounds, and use float32 or bfloat16 parameters"
        )
    values = json.loads(json.dumps(dict(hyperparameters or {}), default=repr))
    profile = Profile(steps, 1, values, tuple(config.may_differ))
    return IslandLoop(params, config, profile, start)


def _choose_exchange(
    config: Island, settings: Mapping[str, Any], params: Any
) -> Island:
    """Selects rounds if the settings, the dtypes or the live peers need them."""
    dtypes = {jnp.result_type(x) for x in jax.tree.leaves(_select_trained(params))}
    wide = sorted(dtype.name for dtype in dtypes if dtype.itemsize > 4)
    if is_auto(config, "exchange") and (wide or settings.keys() & set(ROUND_FIELDS)):
        return dataclasses.replace(config, exchange="rounds")
    if wide and config.is_streaming:
        raise ConfigError(
            f"streaming gossip computes in float32, but params has {wide[0]} arrays: "
            'convert them, or pass exchange="rounds"'
        )
    if jax.process_count() == 1 and config.should_join_rounds():
        return dataclasses.replace(config, exchange="rounds")
    return config


class IslandLoop:
    """The steps of an island, as returned by `join`.

    Iterating yields the steps taken so far, like `range(start, steps)`, but skips ahead
    when the island catches up with its group. The island leaves when the loop ends.

    Attributes:
        index: a small number that no other island of the group has had. Seed the order
            of the data with it.
    """

    def __init__(self, params: Any, config: Island, profile: Profile, start: int):
        """Connects; use `join`."""
        if config.is_streaming:  # one bit cannot carry an optimizer's moments
            params = flax_states.get_parameters(params)
        trained = _select_trained(params)
        if not jax.tree.leaves(trained):
            raise ConfigError("params has no floating-point arrays to average")
        outer = config.outer_kwargs() | {"exchange_inner": ()}
        try:
            tx = islands.island_optimizer(optax.identity(), **outer)
        except ValueError as error:
            raise ConfigError(f"island: {error}") from error
        self._config = config
        self._init_outer = tx.init
        name = config.resolved_name()
        fingerprint = _fingerprint(trained, config)
        self._final_path = bootstrap.locate_final(
            config.rendezvous, fingerprint, profile
        )
        self._initial = None
        root = {}
        if config.is_streaming:  # a copy, as the first step may donate the parameters
            self._initial = [jnp.copy(x) for x in jax.tree.leaves(trained)]
        else:
            root = {bootstrap.identify_weights(trained): start}
        self._start = clock.Progress(clock.make_id(name), start, profile.steps, root)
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
        self._group: Group | StreamingGroup | Follower | None = None
        self._step = start
        self._is_in_step = False
        self._has_warned = False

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
        follow the group's clock. NNX objects are updated in place.
        After the last step, all islands get the same values.
        """
        if not self._is_in_step:
            raise ConfigError("call island.sync once a step, in `for step in island`")
        self._is_in_step = False
        trees = (params, *others)
        arrays = _list_arrays(trees)
        if self._group is None:  # only now, as weights may be loaded after `join`
            is_streaming = self._config.is_streaming
            self._group = (self._open_streaming if is_streaming else self._open_group)(
                trees
            )
        if isinstance(self._group, Group):
            new = self._sync_rounds(self._group, arrays)
        else:
            new = self._group.sync(self._step + 1, arrays)
            self._step = self._group.step
        if new is not arrays:
            trees = tuple(map(_update, trees, _fill_arrays(trees, new)))
        return trees if others else trees[0]

    def metrics(self) -> dict[str, float]:
        """Returns the statistics of streaming gossip, by their tags in TensorBoard.

        They are empty before the first `sync`, with rounds, and on all processes but 0.
        """
        if not isinstance(self._group, StreamingGroup):
            return {}
        return report_to_metrics(self._group.report())

    def close(self) -> None:
        """Leaves the group; the end of the loop does this too."""
        if self._group is not None:
            self._group.close()
        elif self._peers is not None:
            self._peers.leave()

    def _open_streaming(self, trees: tuple[Any, ...]) -> StreamingGroup | Follower:
        view = _build_view(trees)
        params = view.get_params(_list_arrays(trees))
        initial = jax.tree.map(_move_like, params, self._initial)
        arrays = GossipArrays(Programs(params, donate=False), initial)
        arrays.compile_exchange(params)
        self._initial = None
        processes = Processes(view, arrays)
        root = {f"{clock.ROOT}{arrays.hash_initial():x}": self._start.step}
        if self._peers is None:
            return Follower(processes, self._start.step)
        start = self._start._replace(ancestors=root)
        return StreamingGroup(
            self._peers,
            processes,
            start,
            self._final_path,
            logger.info,
            checks_data=True,
        )

    def _sync_rounds(self, group: Group, arrays: list[Any]) -> list[Any]:
        rounds = group.runner.stats.rounds
        new, self._outer = group.sync(self._step + 1, (arrays, self._outer))
        self._step = group.progress.step
        if group.runner.stats.rounds > rounds:
            self._check_distance(group.runner.stats.distance)
        return new

    def _open_group(self, trees: tuple[Any, ...]) -> Group:
        self._outer = self._init_outer(_select_trained(trees[0]))
        exchange = _build_exchange(self._config, trees)
        whole = StateFormat(partial(jax.tree.map, jnp.asarray), _place_like, {})
        group = Group(
            self._peers, exchange, self._start, whole, self._final_path, logger.info
        )
        self._peers.share(group.serialize)
        return group

    def _check_distance(self, distance: Any) -> None:
        if not self._has_warned and distance is not None and float(distance) == 0:
            self._has_warned = True
            logger.warning(
                "this island and its partner computed the same weights, so they read "
                "the same data: seed its order with island.index"
            )


def _build_view(trees: tuple[Any, ...]) -> StateView:
    """Returns the view of a state that is `_list_arrays(trees)`."""
    template = _remove_arrays(trees)
    # The same array may occur twice, so distinct placeholders mark the positions.
    markers = [np.zeros((), x.dtype) for x in _list_arrays(trees)]
    position = {id(marker): index for index, marker in enumerate(markers)}
    params = flax_states.get_parameters(_fill_arrays(template, markers)[0])
    marked = _select_trained(params)
    trained = [position[id(marker)] for marker in jax.tree.leaves(marked)]

    def set_params(arrays: list[Any], params: list[jax.Array]) -> list[Any]:
        updated = dict(zip(trained, params, strict=True))
        return [updated.get(index, x) for index, x in enumerate(arrays)]

    def skip(arrays: list[Any], steps: int) -> list[Any]:
        params, *others = _fill_arrays(template, arrays)
        if flax_states.is_train_state(params):
            params = islands.advance_schedules(params, steps)
        advanced = params, islands.advance_schedules(others, steps)
        return _list_arrays(flax_states.advance_counters(advanced, steps))

    return StateView(
        get_params=lambda arrays: [jnp.asarray(arrays[index]) for index in trained],
        set_params=set_params,
        skip=skip,
        get_model=partial(jax.tree.map, jnp.asarray),
        set_model=_place_like,
    )


def _remove_arrays(trees: tuple[Any, ...]) -> Any:
    """Returns a template for `_fill_arrays` that keeps no arrays alive."""
    return jax.tree.map(lambda x: np.zeros(()) if _is_array(x) else x, trees)


def _move_like(old: Any, new: jax.Array) -> jax.Array:
    return (
        jax.device_put(new, old.sharding) if getattr(old, "committed", False) else new
    )


def _build_exchange(config: Island, trees: tuple[Any, ...]) -> ExchangeSpec:
    """Builds the outer step for a state of `_list_arrays(trees)` and the outer one."""
    outer_kwargs = {"fragments": config.fragments, **config.outer_kwargs()}
    template = _remove_arrays(trees)

    def unpack(state: Any) -> tuple[Any, Any, Any]:
        params, *others = _fill_arrays(template, state[0])
        return params, _select_trained(params), state[1]._replace(inner=others)

    @partial(jax.jit, static_argnums=1)
    def offer(state: Any, fragment: int) -> islands.PendingExchange:
        _, theta, outer = unpack(state)
        return islands.start_exchange(theta, outer, fragment=fragment, **outer_kwargs)

    @partial(jax.jit, static_argnums=1)
    def absorb(
        state: Any,
        fragment: int,
        offer: Any,
        received: Any,
        weights: Any,
        catch_up: Any,
    ) -> tuple[Any, jax.Array]:
        params, theta, outer = unpack(state)
        options = {"late": config.delay > 0, "fragment": fragment, **outer_kwargs}
        new, outer = islands.finish_exchange(
            theta, outer, offer, received, weights, catch_up=catch_up, **options
        )
        pairs = zip(jax.tree.leaves(theta), jax.tree.leaves(new), strict=True)
        updated = {id(old): x for old, x in pairs}
        arrays = [updated.get(id(x), x) for x in _list_arrays(params)]
        arrays += _list_arrays(outer.inner)
        return (arrays, outer._replace(inner=state[1].inner)), outer.replica_std

    def skip(state: Any, steps: int) -> Any:
        params, *others = _fill_arrays(template, state[0])
        others = islands.advance_schedules(others, steps)
        return _list_arrays((params, others)), state[1]

    schedule = config.inner_steps, config.fragments, config.delay
    return ExchangeSpec(offer, absorb, *schedule, weight=1.0, skip=skip)


def _place_like(old: Any, new: Any) -> Any:
    """Returns `new`, with its arrays committed to devices only where `old`'s were."""

    def place(a: Any, b: jax.Array) -> jax.Array:
        return b if getattr(a, "committed", False) else jnp.asarray(np.asarray(b))

    return jax.tree.map(place, old, new)


def _fingerprint(trained: Any, config: Island) -> str:
    leaves = jax.tree.leaves(trained)
    shapes = [(x.dtype.name, x.shape) for x in leaves]
    shared = shapes, config.inner_steps, config.fragments, config.outer_kwargs()
    digest = hashlib.sha256(json.dumps(shared).encode()).hexdigest()[:8]
    size = sum(x.size for x in leaves)
    return f"a loop with {size:,} weights, {describe_exchange(config)} ({digest})"


def _is_array(x: Any) -> bool:
    """Returns whether a leaf is an array other than a PRNG key, which stays local."""
    is_array = isinstance(x, jax.Array | np.ndarray)
    return is_array and not jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def _list_arrays(tree: Any) -> list[Any]:
    return [x for x in jax.tree.leaves(tree) if _is_array(x)]


def _fill_arrays(tree: Any, arrays: list[Any]) -> Any:
    remaining = iter(arrays)
    return jax.tree.map(lambda x: next(remaining) if _is_array(x) else x, tree)


def _select_trained(params: Any) -> Any:
    """Replaces by None all but floating-point arrays, and NNX state but `Param`."""
    nnx: Any = sys.modules.get("flax.nnx")

    def is_variable(x: Any) -> bool:
        return nnx is not None and isinstance(x, nnx.Variable)

    def select(x: Any) -> Any:
        if is_variable(x):
            return jax.tree.leaves(x) if isinstance(x, nnx.Param) else None
        return x if _is_array(x) and jnp.issubdtype(x.dtype, jnp.inexact) else None

    if nnx is not None and isinstance(params, nnx.Pytree):
        return [select(x) for x in jax.tree.leaves(params, is_leaf=is_variable)]
    return jax.tree.map(select, params, is_leaf=is_variable)


def _update(old: Any, new: Any) -> Any:
    """Returns `new`, or an NNX object `old` after updating it in place."""
    nnx: Any = sys.modules.get("flax.nnx")
    if nnx is None or not isinstance(old, nnx.Pytree):
        return new
    nnx.update(old, nnx.state(new))
    return old
