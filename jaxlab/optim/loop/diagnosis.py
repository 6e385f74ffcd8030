"""Finds ruined replicas, counters that have drifted apart, and leftover all-reduces.

A replica that is not finite or has diverged does not harm the others, since its
partners refuse to exchange with it. It does spoil their mean, so it must be reported.
Each step returns a few numbers about each replica, without any collective, and the host
reads them once they have been computed.
"""

import collections
import dataclasses
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import jax
import jax.extend.core
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from jaxlab.optim import gossip
from jaxlab.optim.loop import trees
from jaxlab.optim.replicas import get_exchanged, get_field, list_outer_states
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)
_COUNTER_NAMES = frozenset({"count", "step"})
"""The fields that count steps in optax's states and in Flax's."""
RUIN_REMEDY = (
    "resume from a checkpoint, or from select_replica(state, i) if a replica is "
    "healthy. To skip bad batches, wrap the inner optimizer in optax.apply_if_finite"
)
MAX_IN_FLIGHT = 8
"""Steps that the host may run ahead, which is enough to keep the devices busy."""
_QUIET_STEPS = 16
"""Steps without a problem after which it counts as new. A lasting one can be invisible
for a few, while gossip takes turns among its neighbors."""
_EXACT_FLOATS = 2**24
"""float32 holds the integers below this exactly."""
_ALL_REDUCES = "psum", "psum_invariant"


@jax.tree_util.register_dataclass
@dataclasses.dataclass(slots=True)
class Status:
    """The numbers from which the host judges the replicas after a step."""

    values: Any
    """float32[2 + counters] for each replica: `replica_std`, a squared norm, and the
    counters. They share one array, since each costs dispatch time."""
    counters: tuple[str, ...] = dataclasses.field(metadata={"static": True})


def measure_status(outputs: Any) -> Status | None:
    """Returns one replica's status, if its step has returned the optimizer's state."""
    states = list_outer_states(outputs)
    if not states:
        return None
    replica_std = jnp.stack([x for s in states for x in _list_field(s, "replica_std")])
    replica_std = jnp.max(replica_std).astype(jnp.float32)
    # A refused exchange leaves `replica_std` not finite, so a healthy step reads no
    # parameter for this.
    sq_norm = jax.lax.cond(
        jnp.isfinite(replica_std),
        lambda _: jnp.float32(0),
        gossip.sum_of_squares,
        jax.tree.leaves(list(map(get_exchanged, states))),
    )
    counters = _list_counters(outputs)
    return Status(
        jnp.stack([replica_std, sq_norm, *counters.values()]), tuple(counters)
    )


def _list_field(state: Any, name: str) -> list[Any]:
    return jax.tree.leaves(get_field(state, name))


def _list_counters(outputs: Any) -> dict[str, Any]:
    """Returns the counters of steps in and around the optimizer's state, by path.

    Elsewhere, as in a metric, a count may well differ between the replicas.
    """
    leaves = trees.list_arrays(outputs)
    roots = {_split_path(leaf.path)[0] for leaf in leaves if leaf.shared}
    counters = {}
    for path, x, _ in leaves:
        parent, name = _split_path(path)
        if (
            name not in _COUNTER_NAMES
            or x.ndim
            or not jnp.issubdtype(x.dtype, jnp.integer)
        ):
            continue
        if any(parent.startswith(root) or root.startswith(parent) for root in roots):
            counters[path] = (x.astype(jnp.int32) % _EXACT_FLOATS).astype(jnp.float32)
    return counters


def _split_path(path: str) -> tuple[str, str]:
    """Returns a field's parent, with a final slash, and its name."""
    parent, slash, name = path.removesuffix("/value").rpartition("/")  # NNX boxes it
    return parent + slash, name


class Watcher:
    """Logs each problem of the replicas once, at most `MAX_IN_FLIGHT` steps late."""

    def __init__(self) -> None:
        self._pending: collections.deque[Status] = collections.deque()
        self._steps = 0
        self._last_seen: dict[str, int] = {}
        self._shards: dict[jax.sharding.Sharding, dict[int, int]] = {}

    def observe(self, status: Status | None) -> None:
        """Queues the status of a step, and reads those of the finished steps."""
        if status is None or isinstance(status.values, Tracer):
            return
        self._pending.append(status)
        while self._pending:
            is_late = len(self._pending) > MAX_IN_FLIGHT
            if not (is_late or self._pending[0].values.is_ready()):
                break
            self._report(self._pending.popleft())

    def _report(self, status: Status) -> None:
        sharding = status.values.sharding
        if sharding not in self._shards:
            self._shards[sharding] = _find_shards(status.values)
        rows = _read_rows(status.values, self._shards[sharding])
        self._steps += 1
        for problem in _list_problems(rows, status.counters):
            if self._steps - self._last_seen.get(problem, -math.inf) > _QUIET_STEPS:
                logger.warning(problem)
            self._last_seen[problem] = self._steps


def _read_rows(values: jax.Array, shards: dict[int, int]) -> dict[int, list[float]]:
    """Returns the status of each replica that has a device in this process."""
    rows = {}
    for first, number in shards.items():
        shard = np.asarray(values.addressable_data(number))
        rows.update(enumerate(shard.tolist(), first))
    return rows


def _find_shards(values: jax.Array) -> dict[int, int]:
    """Maps the first replica of each distinct local shard to that shard's position."""
    shards = values.addressable_shards
    return {shard.index[0].start or 0: i for i, shard in enumerate(shards)}


def _list_problems(
    rows: dict[int, list[float]], counters: Sequence[str]
) -> Iterator[str]:
    replica_stds, sq_norms, *counts = zip(*rows.values(), strict=True)
    if ruin := describe_ruin(dict(zip(rows, sq_norms, strict=True))):
        yield f"{ruin}, and its partners refuse to exchange with it: {RUIN_REMEDY}"
    elif math.inf in replica_stds:
        yield (
            "replicas refused an exchange, because one is not finite, has diverged or "
            f"is at another step; if replica_std stays infinite, {RUIN_REMEDY}"
        )
    pairs = zip(counters, counts, strict=True)
    if names := [_shorten(path) for path, x in pairs if min(x) != max(x)]:
        yield (
            f"the replicas' counters have drifted apart ({', '.join(names)}): some "
            "have skipped steps, so any schedule differs between them. A few skipped "
            "steps are harmless; otherwise check their batches"
        )


def _shorten(path: str) -> str:
    """Drops the positions among a step's results from the start of a path."""
    return path.lstrip("0123456789/").removeprefix("state/").removesuffix("/value")


def describe_ruin(sq_norms: dict[int, float]) -> str | None:
    """Names the replicas whose squared norm is not finite or far above the others'."""
    if ruined := [i for i, x in sq_norms.items() if not math.isfinite(x)]:
        return _name_replicas(ruined, "is not finite")
    # Zero stands for a norm that was not measured.
    smallest = min(filter(None, sq_norms.values()), default=math.inf)
    limit = gossip.MAX_NORM_RATIO**2 * smallest
    if diverged := [i for i, x in sq_norms.items() if x > limit]:
        return _name_replicas(diverged, "has diverged")
    return None


def _name_replicas(replicas: Iterable[int], predicate: str) -> str:
    numbers = list(map(str, replicas))
    subject = "replica" if len(numbers) == 1 else "each of the replicas"
    return f"{subject} {', '.join(numbers)} {predicate}"


def warn_if_all_reduced(
    jaxpr: jax.extend.core.Jaxpr, outputs: Any, axis_name: str
) -> None:
    """Warns if one replica's step sums something like its gradient over all replicas.

    Args:
        jaxpr: the step.
        outputs: its abstract results.
        axis_name: the replicas' axis.
    """
    exchanged = jax.tree.leaves(list(map(get_exchanged, list_outer_states(outputs))))
    parameters = sum(x.size for x in exchanged)
    reduced = _count_all_reduced(jaxpr, axis_name)
    # Metrics and BatchNorm's statistics are far smaller than half of the model.
    if parameters and reduced > parameters / 2:
        logger.warning(
            f"the step all-reduces {reduced:,} values over {axis_name!r} in every "
            f"call, and the model has {parameters:,}, so gossip saves no traffic: "
            "remove the pmean or psum of the gradient"
        )


def _count_all_reduced(jaxpr: jax.extend.core.Jaxpr, axis_name: str) -> int:
    """Counts the elements of the arrays that every call sums over an axis."""
    total = 0
    for eqn in jaxpr.eqns:
        if eqn.primitive.name in _ALL_REDUCES and axis_name in eqn.params["axes"]:
            avals: list[Any] = [x.aval for x in eqn.invars]
            total += sum(x.size for x in avals if x.ndim)
        elif eqn.primitive.name != "cond":  # which holds DiLoCo's own all-reduce
            for body in jax.extend.core.jaxprs_in_params(eqn.params):
                total += _count_all_reduced(body, axis_name)
    return total
