"""Trains a problem with data parallelism, with compressed gossip, or on islands."""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from benchmarks.islands.support.arms import STEP_S
from benchmarks.islands.support.real_clock import ROUND_TRIP_S
from benchmarks.islands.support.streaming import Group
from benchmarks.islands.support.wires import Wires
from benchmarks.noloco.support.problems import Problem
from jaxlab import optim
from jaxlab.islands.skipped_steps import SkippedSteps
from jaxlab.islands.streaming import loop
from jaxlab.islands.streaming.arrays import Programs
from jaxlab.islands.streaming.gossiper import Gossiper
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.islands.streaming.processes import Processes

REPLICAS = 4
BITS_PER_STEP = 1.0
"""What an island's link carries for each parameter. Headers take much of that."""

Train = Callable[[int, int], float]
"""Maps the number of steps and a seed to the held-out loss."""


def build_data_parallel(problem: Problem, tx: Any, workers: int) -> Train:
    """Returns the training on the mean of the workers' gradients."""
    apply = _compile_update(tx)

    def train(steps: int, seed: int) -> float:
        batches = iter(_sample(problem, seed, steps))
        params = problem.init(seed)
        state = tx.init(params)
        for _ in range(steps):
            grads = [problem.gradient(params, next(batches)) for _ in range(workers)]
            params, state = apply(params, state, _average(grads))
        return problem.evaluate(_get_model(params, state))

    return train


def build_gossip(problem: Problem, inner: Any, **settings: Any) -> Train:
    """Returns the training of replicas, whose mean is evaluated."""
    tx = optim.compressed_gossip(inner, axis_size=REPLICAS, **settings)

    @jax.jit
    def apply(replicas: list[Any], state: Any, grads: list[Any]) -> Any:
        axes = 0, optim.replica_axes(state)
        update = jax.vmap(partial(_update, tx), (*axes, 0), axes, axis_name="replica")
        params, state = update(_stack(replicas), state, _stack(grads))
        return [_select(params, index) for index in range(REPLICAS)], state

    def train(steps: int, seed: int) -> float:
        batches = iter(_sample(problem, seed, steps))
        replicas = [problem.init(seed)] * REPLICAS
        state: Any = optim.replicate(tx.init(replicas[0]), REPLICAS)
        for _ in range(steps):
            grads = [problem.gradient(params, next(batches)) for params in replicas]
            replicas, state = apply(replicas, state, grads)
        models = [
            _get_model(x, _select(state.inner, i)) for i, x in enumerate(replicas)
        ]
        return problem.evaluate(_average(models))

    return train


def build_islands(
    problem: Problem,
    tx: Any,
    inner_momentum: float,
    case: str,
    select: Callable[[Any, int], Any] = lambda batch, host: batch,
) -> Train:
    """Returns the training of two islands by a simulated clock.

    In the `case` "slower island", the second runs at half speed. In "late island", it
    starts when half of the run is over. `select` takes an island's part of a batch.
    """
    apply = _compile_update(tx)

    def train(steps: int, seed: int) -> float:
        batches = iter(_sample(problem, seed, steps))
        params = problem.init(seed)
        trees = params, tx.init(params)
        initial, treedef = jax.tree.flatten(trees)
        weights = jax.tree.leaves(params)
        view = loop._build_view(trees, [True] * len(weights))
        rate = BITS_PER_STEP * optax.tree.size(params) / 8 / STEP_S
        wires = Wires([rate] * 2, ROUND_TRIP_S)
        group = Group(_compile_programs(problem), wires, steps, seed, Tuning())

        def start(host: int, seconds: float) -> None:
            skipped_steps = SkippedSteps()
            expected_step = 0

            def take_step(arrays: list[Any], step: int) -> list[Any]:
                nonlocal expected_step
                params, state = treedef.unflatten(arrays)
                state = skipped_steps.settle(state, step - expected_step)
                expected_step = step + 1
                grads = problem.gradient(params, select(next(batches), host))
                return jax.tree.leaves(apply(params, state, grads))

            island = group.start(host, weights, take_step, seconds)
            # As in `islands.join`, plans act on the optimizer's state too.
            run = Processes(view, island.arrays).run
            island.gossiper = Gossiper(island.planner, run, inner_momentum)
            island.params = initial

        start(0, STEP_S)
        if case == "late island":
            group.at(steps * STEP_S / 2, partial(start, 1, STEP_S))
        else:
            start(1, STEP_S * (2 if case == "slower island" else 1))
        finisher = group.run()
        assert finisher is not None
        return problem.evaluate(_get_model(*treedef.unflatten(finisher.params)))

    return train


def _update(tx: Any, params: Any, state: Any, grads: Any) -> tuple[Any, Any]:
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state


@cache
def _compile_update(tx: Any) -> Callable[..., tuple[Any, Any]]:
    return jax.jit(partial(_update, tx))


@cache
def _compile_programs(problem: Problem) -> Programs:
    return Programs(jax.tree.leaves(problem.init(0)), donate=False)


@cache
def _sample(problem: Problem, seed: int, steps: int) -> list[Any]:
    return problem.sample(seed, steps * REPLICAS)


def _get_model(params: optax.Params, state: optax.OptState) -> optax.Params:
    """Returns the parameters to evaluate."""
    if isinstance(state, optax.contrib.ScheduleFreeState):
        return optax.contrib.schedule_free_eval_params(state, params)
    return params


@jax.jit
def _average(trees: list[Any]) -> Any:
    return jax.tree.map(lambda *xs: sum(xs) / len(xs), *trees)


def _stack(trees: list[Any]) -> Any:
    return jax.tree.map(lambda *xs: jnp.stack(xs), *trees)


def _select(tree: Any, index: int) -> Any:
    return jax.tree.map(lambda x: x[index], tree)
