"""Local SGD in the train step: NoLoCo and DiLoCo replicas that train independently.

State and metrics have a leading replica axis, except for the step count, the key and
the frozen weights, which are shared. Replicas communicate only in the exchange and in
pipeline routing: each reads its own shard of the batch, and metrics are combined on the
host.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import chex
import jax
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxlab import optim
from jaxlab.core.param_types import merge_params
from jaxlab.core.state import State, bypass_frozen, with_frozen
from jaxlab.core.step import Gradient, apply_gradient, compute_gradient
from jaxlab.data import Batch
from jaxlab.errors import ConfigError
from jaxlab.optim import drift
from jaxlab.optim.compressed_exchange import message_bytes
from jaxlab.optim.gossip import permute
from jaxlab.optim.pairing import pairing_table, row_index
from jaxlab.parallel import collectives
from jaxlab.parallel.host_batch import to_host
from jaxlab.strategies.base import DataParallel, EvalFn, StepFn, accepts_counts
from jaxlab.strategies.pipeline_parallel import Route

AXIS = "replica"


@dataclass(frozen=True, kw_only=True)
class LocalSGD(DataParallel):
    """The `Strategy` of NoLoCo and DiLoCo; see `make_local_sgd`."""

    outer: dict[str, Any] = field()
    mesh: Mesh
    routing: str
    corrects_drift: bool = False
    """Whether the inner optimizer is a result of `add_drift_correction`."""

    def replicate(self, state: State) -> State:
        return bypass_frozen(optim.replicate)(state, axis_size=self.outer["axis_size"])

    def replicate_shardings(self, shardings: State) -> State:
        # The new axis is replicated if the mesh axis does not divide the number of
        # replicas, as with another run's checkpoint.
        axis = AXIS if self.outer["axis_size"] % self.mesh.shape[AXIS] == 0 else None

        def add_axis(sharding: NamedSharding) -> NamedSharding:
            return NamedSharding(self.mesh, PartitionSpec(axis, *sharding.spec))

        add_axes = partial(optim.map_replicas, add_axis, lambda shared: shared)
        return bypass_frozen(add_axes)(shardings)

    def resize(self, state: State, count: int) -> State:
        return bypass_frozen(optim.resize)(state, axis_size=count)

    @accepts_counts
    def make_step(
        self, gradient: Gradient, shapes: State, manual: bool, **options: Any
    ) -> StepFn:
        def apply(state: State, *args: Any) -> tuple[State, dict[str, jax.Array]]:
            new, metrics = self.apply_gradient(state, *args, **options)
            if self.corrects_drift:
                new = self._exchange_variates(new, state.opt_state.count)
            return new, metrics

        if manual:
            # `gradient` is one flat shard_map over the mesh. They cannot be nested, so
            # the update gets its own.
            def per_replica(state: State, results: Any) -> Any:
                return apply(state, *jax.tree.map(lambda x: x[0], results))

            update = _map_replicas(per_replica, shapes, self.mesh, PartitionSpec(AXIS))

            def manual_step(
                state: State, batch: Batch
            ) -> tuple[State, dict[str, jax.Array]]:
                return update(state, compute_gradient(gradient, state, batch))

            return manual_step

        def step(state: State, batch: Batch) -> tuple[State, dict[str, jax.Array]]:
            route = {}
            if self.routing != "fixed":
                route["swap"] = _make_route(self.outer, self.routing, state.opt_state)
            return apply(state, *compute_gradient(gradient, state, batch, **route))

        return _map_replicas(step, shapes, self.mesh, PartitionSpec(None, AXIS))

    def apply_gradient(
        self, state: State, *args: Any, **options: Any
    ) -> tuple[State, dict[str, jax.Array]]:
        """Runs one replica's `core.apply_gradient`, with the exchange."""
        exchange: Any = partial(optim.outer_step, **self.outer)
        return apply_gradient(state, *args, tx=self.tx, exchange=exchange, **options)

    def _exchange_variates(self, state: State, count: jax.Array) -> State:
        """Takes the exchange of `correct_drift`, also after a skipped step."""
        settings = drift.make_settings(self.outer["axis_size"])
        variates, inner = state.opt_state.inner
        variates = drift.exchange_if_due(settings, variates, count)
        opt_state = state.opt_state._replace(inner=(variates, inner))
        return state._replace(opt_state=opt_state)

    def count_drift_bytes(self, shapes: State, step: int) -> int:
        """Returns the bytes that a replica has sent to correct drift, up to a step."""
        if not self.corrects_drift:
            return 0
        params = drop_replica_axis(shapes.params)
        replicas = self.outer["axis_size"]
        sent = message_bytes(params, replicas, drift.BITS, fan_out=False, steer=False)
        return step // drift.EVERY * sent

    def make_merge(self, shardings: chex.ArrayTree) -> Callable[..., chex.ArrayTree]:
        return jax.jit(optim.mean_params, out_shardings=shardings)

    def make_replica_eval(self, evaluate: EvalFn) -> EvalFn:
        """Scores each replica on the full batch: `(params, batch, frozen) -> sums`."""

        def per_replica(params, batch, frozen):
            # A scan over layers needs its input to vary like its output.
            frozen = collectives.mark_varying(frozen, (AXIS,))
            params = merge_params(jax.tree.map(lambda x: x[0], params), frozen)
            return jax.tree.map(lambda x: x[None], evaluate(params, batch))

        mapped = jax.shard_map(
            per_replica,
            mesh=self.mesh,
            in_specs=(PartitionSpec(AXIS), PartitionSpec(), PartitionSpec()),
            out_specs=PartitionSpec(AXIS),
            axis_names={AXIS},
        )
        return jax.jit(mapped)

    def step_metrics(
        self, shapes: State, step: int, values: dict[str, np.ndarray]
    ) -> dict[str, float]:
        metrics = exchange_metrics(self.outer, shapes, step, values)
        if metrics:
            metrics["noloco/bytes"] += self.count_drift_bytes(shapes, step)
        return metrics

    def eval_metrics(self, sums: list[Any]) -> dict[str, float]:
        """Returns the replicas' mean, minimum and maximum loss, from per-batch sums."""
        local = [to_host(dict(nll=nll, count=count)) for nll, count, *_ in sums]
        nll = np.sum([x["nll"] for x in local], axis=0, dtype=np.float64)
        losses = nll / np.sum([x["count"] for x in local], axis=0, dtype=np.float64)
        return {
            "noloco/eval_loss_mean": float(losses.mean()),
            "noloco/eval_loss_min": float(losses.min()),
            "noloco/eval_loss_max": float(losses.max()),
        }


def add_drift_correction(
    tx: optax.GradientTransformation,
) -> optax.GradientTransformation:
    """Puts the local part of `optim.correct_drift` before an inner optimizer.

    A skipped step undoes that part, but its replica must still meet its partner. So
    `LocalSGD` takes the exchange separately.
    """

    def update(updates: optax.Updates, state: Any, params: Any = None) -> Any:
        return drift.subtract_control(updates, state, AXIS)

    return optax.chain(optax.GradientTransformation(drift.init_variates, update), tx)


def drop_replica_axis(params: optax.Params) -> optax.Params:
    """Returns the shapes of one replica's parameters, given those of all."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), params)


def make_local_sgd(
    tx: optax.GradientTransformation,
    mesh: Mesh,
    outer: dict[str, Any],
    routing: str,
    corrects_drift: bool = False,
) -> LocalSGD:
    """Wraps `tx` in `optim.noloco(**outer)`; ConfigError if replicas would diverge."""
    if corrects_drift:
        tx = add_drift_correction(tx)
    # The transformation only counts steps; `outer_step` then does the exchange, and
    # sets the weights to the slow weights bit for bit.
    inner: dict[str, Any] = outer | {"inner_steps": None, "adopt_loaded": False}
    try:
        optim.noloco(tx, **outer)  # validates the arguments of the exchange
        tx = optim.noloco(tx, **inner)
    except ValueError as error:
        raise ConfigError(f"optimizer: {error}") from error
    return LocalSGD(
        tx, outer=outer, mesh=mesh, routing=routing, corrects_drift=corrects_drift
    )


def _is_all_reduce(outer: dict[str, Any]) -> bool:
    return isinstance(outer["pairing"], str) and outer["pairing"] == "all"


def _make_route(outer: dict[str, Any], routing: str, state: optim.NoLoCoState) -> Route:
    """Routes to this round's partner, or to a partner that changes every step."""
    # DiLoCo has no partners, so its routing needs a table of its own.
    pairing = "round_robin" if _is_all_reduce(outer) else outer["pairing"]
    size, seed, group = (outer[name] for name in ("axis_size", "seed", "group_size"))
    table_rn = pairing_table(pairing, size, seed, group)[:, 0]
    every = outer["inner_steps"] if routing == "round" else 1
    row = row_index(state.key, state.count // every, len(table_rn))
    return partial(permute, index=row, table_rn=table_rn, axis_name=AXIS)


def _map_replicas(step, state, mesh, spec):
    """Maps one replica's `(state, inputs) -> (state, metrics)` over the replicas.

    `state` has the shapes of all replicas' state, and `spec` shards `inputs`. The
    `replica` axis is manual; XLA's partitioner handles the others.
    """
    specs = optim.replica_specs(with_frozen(state, None), AXIS)

    def per_replica(state, frozen, inputs):
        # `shard_map` keeps the replica axis, with size 1, and `step` expects none.
        state = optim.map_replicas(lambda x: x[0], lambda x: x, state)
        local_frozen = collectives.mark_varying(frozen, (AXIS,))
        state, metrics = step(with_frozen(state, local_frozen), inputs)
        state = with_frozen(state, None)
        state = optim.map_replicas(lambda x: x[None], lambda x: x, state)
        return state, jax.tree.map(lambda x: x[None], metrics)

    mapped = jax.shard_map(
        per_replica,
        mesh=mesh,
        in_specs=(specs, PartitionSpec(), spec),
        out_specs=(specs, PartitionSpec(AXIS)),
        axis_names={AXIS},
    )

    def all_replicas(state, inputs):
        new, metrics = mapped(with_frozen(state, None), state.frozen, inputs)
        return with_frozen(new, state.frozen), metrics

    return all_replicas


def exchange_metrics(
    outer: dict[str, Any], state: State, step: int, values: dict[str, np.ndarray]
) -> dict[str, float]:
    """Returns the metrics of the exchange that ended a step; {} if there was none.

    Args:
        outer: arguments of `optim.outer_step`.
        state: shapes of the state of all replicas.
        step: steps completed.
        values: the step's metrics, on the host.
    """
    outer_round, remainder = divmod(step, outer["inner_steps"])
    if remainder:
        return {}
    params, opt_state = optim.map_replicas(
        lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype),
        lambda x: x,
        (state.params, state.opt_state),
    )
    sent = optim.exchange_bytes(params, state=opt_state, **outer)
    scalars = replica_metrics(values, outer_round * sent)
    if _is_all_reduce(outer):
        return scalars
    # Partners follow from the seed and the round, so the step need not return them.
    row = optim.partners(
        outer["pairing"],
        outer["axis_size"],
        outer["seed"],
        outer_round - 1,
        group_size=outer["group_size"],
    )
    first = np.atleast_2d(row)[0]
    return scalars | {f"noloco/partner_of_{i}": float(j) for i, j in enumerate(first)}


def replica_metrics(values: dict[str, np.ndarray], sent: int) -> dict[str, float]:
    """Returns the replicas' spread in a step, and the bytes that each has sent."""
    # NaN stands for a replica without a partner, and infinity for a refused exchange.
    std = values["replica_std"][~np.isnan(values["replica_std"])]
    # A replica whose examples are all padding has no loss.
    counts = values.get("tokens", values.get("pairs", np.ones_like(values["loss"])))
    has_tokens = counts > 0
    losses = values["loss"][has_tokens] if has_tokens.any() else values["loss"]
    return {
        "noloco/replica_std": float(np.sqrt(np.mean(std**2))) if std.size else 0.0,
        "noloco/bytes": float(sent),
        "noloco/loss_min": float(np.min(losses)),
        "noloco/loss_max": float(np.max(losses)),
    }
