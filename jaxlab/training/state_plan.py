"""Builds a run's model and strategy, and the shapes and shardings of its train state.

This is the first half of `build_program`. It does not depend on `parallel.overlap`, so
start-up can use the state's shapes to look up the tuned mode before it builds the step.
"""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import chex
import jax
import numpy as np
import optax
from jax.sharding import Mesh

from jaxlab import config
from jaxlab.core import lora
from jaxlab.core.model import Model, build_model, check_segments, implements
from jaxlab.core.state import (
    State,
    init_state,
    state_shardings,
    weight_shardings,
    with_shardings,
)
from jaxlab.errors import ConfigError
from jaxlab.optimizers import SupportsReplicas
from jaxlab.parallel.mesh import STAGE
from jaxlab.strategies.base import DataParallel, Strategy
from jaxlab.strategies.lookup_tables import replicate_lookup_tables
from jaxlab.strategies.pipeline_parallel import Route, pipeline_model
from jaxlab.training.inputs import checks
from jaxlab.training.muon import build_optimizer


class StatePlan(NamedTuple):
    """The inputs of a run's jitted functions; `Program` describes the shared fields."""

    run: config.Run
    mesh: Mesh
    vocab: int
    model: Model
    strategy: Strategy
    tuning: lora.TuningPlan
    weight_shapes: chex.ArrayTree
    route_model: Callable[[Route], Model]
    """Returns `model` with its pipeline's activations routed between replicas."""
    init_replica: Callable[[chex.ArrayTree], State]
    """Creates one replica's state from weights."""
    replica_shapes: State
    replica_shardings: State
    shapes: State
    """Shapes of the state of all replicas."""
    shardings: State

    @property
    def abstract(self) -> State:
        """Shapes and shardings of the train state."""
        return with_shardings(self.shapes, self.shardings)


def plan_state(
    run: config.Run,
    vocab: int,
    mesh: Mesh,
    replicas_saved: int | None = None,
    pairs: np.ndarray | None = None,
) -> StatePlan:
    """Plans a run's state without allocating it; see `build_program`'s arguments."""
    run = dataclasses.replace(run, model=config.resolve_model(run.model, vocab))
    base = build_model(run.model, vocab)
    if getattr(type(run.model), "build", None) is not config.GPT.build:
        # A user's `build` may have changed a GPT's functions, but not these.
        base = base._replace(routed=None)
    checks.check_strategy(run)
    if run.data.isolate_documents:
        check_segments(base.apply, type(run.model).__name__)

    weights = base.shapes
    if weights is None:
        # The key is created inside the trace, since the mesh's devices may be absent.
        with jax.set_mesh(mesh):
            weights = jax.eval_shape(lambda: base.init(jax.random.key(run.seed)))
    tx = build_optimizer(run, base, weights, vocab)
    strategy = _build_strategy(run, tx, mesh, replicas_saved, pairs)
    if not isinstance(run.model, config.GPT):
        base = replicate_lookup_tables(base, weights, vocab)
    tuning = lora.plan_tuning(run, base, weights)
    stages = mesh.shape.get(STAGE, 1)
    microbatches = run.parallel.microbatches
    pipelined = pipeline_model(base, stages, microbatches)
    names, frozen_names = lora.split_axis_names(tuning, pipelined.logical_axes)
    model = lora.adapt_model(tuning, pipelined)

    def route_model(route: Route) -> Model:
        routed = pipeline_model(base, stages, microbatches, route)
        return lora.adapt_model(tuning, routed)

    def init_replica(weights: chex.ArrayTree) -> State:
        key = jax.random.fold_in(jax.random.key(run.seed), 1)
        params, frozen = lora.split_params(tuning, weights, key)
        return init_state(params, strategy.tx, run.ema is not None, frozen)

    with jax.set_mesh(mesh):
        replica = jax.eval_shape(init_replica, weights)
    replica_shardings = state_shardings(replica, names, strategy.tx, mesh, frozen_names)
    return StatePlan(
        run=run,
        mesh=mesh,
        vocab=vocab,
        model=model,
        strategy=strategy,
        tuning=tuning,
        weight_shapes=with_shardings(
            weights, weight_shardings(weights, model.logical_axes, mesh)
        ),
        route_model=route_model,
        init_replica=init_replica,
        replica_shapes=replica,
        replica_shardings=replica_shardings,
        shapes=jax.eval_shape(strategy.replicate, replica),
        shardings=strategy.replicate_shardings(replica_shardings),
    )


def _build_strategy(
    run: config.Run,
    tx: optax.GradientTransformation,
    mesh: Mesh,
    replicas_saved: int | None,
    pairs: np.ndarray | None,
) -> Strategy:
    source = run.island or run.optimizer
    if pairs is not None:
        if not isinstance(source, config.NoLoCo):
            raise ConfigError(f"pairs are for NoLoCo, not for {type(source).__name__}")
        return source.replicas(tx, mesh, run.seed, replicas_saved, pairs)
    # A subclass's own method need not take a release.
    if (
        isinstance(source, config.Gossip)
        and type(source).replicas is config.Gossip.replicas
    ):
        return source.replicas(tx, mesh, run.seed, replicas_saved, run.data.release)
    if implements(source, SupportsReplicas):
        return source.replicas(tx, mesh, run.seed, replicas_saved)
    return DataParallel(tx)
