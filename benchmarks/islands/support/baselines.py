"""The opponents of streaming gossip that need no network: one machine, and DiLoCo."""

from collections.abc import Iterator
from functools import cache, partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

from benchmarks.noloco.support.task import Sizes, Task, learning_rates
from jaxlab import optim
from jaxlab.optim import low_bit

BATCH_SIZE = 4
"""Sequences in one worker's step."""
MAX_WORKERS = 8


class Inner(NamedTuple):
    """The tuned hyperparameters of AdamW."""

    lr: float
    b1: float


class Outer(NamedTuple):
    """DiLoCo's outer Nesterov step."""

    gain: float
    """The outer learning rate, divided by 1 - momentum."""
    momentum: float


@cache
def load_task(sizes: Sizes) -> Task:
    """Returns the task, whose compiled steps all runs of a process share."""
    return Task(sizes)


class Worker:
    """One worker's AdamW and data, which depend only on the seed and the index."""

    def __init__(self, task: Task, inner: Inner, steps: int, seed: int, index: int):
        self._task = task
        self._b1 = inner.b1
        self._rates = learning_rates(inner.lr, steps)
        self._take = task.open_stream(seed * MAX_WORKERS + index, steps * BATCH_SIZE)
        self._state = optim.adamw(1.0).init(task.init(seed))

    def train(self, params: optax.Params, step: int) -> optax.Params:
        """Takes the step after `step`; donates the parameters."""
        batch = self._take(BATCH_SIZE)
        params, self._state = self._task.step(
            params, self._state, batch, self._rates[step], self._b1
        )
        return params


def train_alone(
    task: Task, inner: Inner, steps: int, seed: int
) -> Iterator[optax.Params]:
    """Yields one machine's parameters after each step."""
    worker = Worker(task, inner, steps, seed, 0)
    params = task.init(seed)
    for step in range(steps):
        params = worker.train(params, step)
        yield params


def train_streaming_diloco(
    task: Task, inner: Inner, outer: Outer, steps: int, seed: int, bits_per_step: float
) -> Iterator[optax.Params]:
    """Yields the mean of four workers of Streaming DiLoCo (arXiv 2501.18512) by step.

    The slowest link carries `bits_per_step` for each parameter. In each step the
    workers all-reduce one fragment's progress, in one bit a value with error feedback,
    and apply the result a step later. Nothing is charged for latency or for packet
    headers, and the number of fragments is rounded down: all this favors DiLoCo.
    """
    count = 4
    bits = 8 * low_bit.block_bytes(1) / low_bit.BLOCK_SIZE * 2 * (count - 1) / count
    fragments = max(int(bits / bits_per_step), 1)
    initial, unravel = ravel_pytree(task.init(seed))
    size = -(-initial.size // fragments)
    padding = (0, size * fragments - initial.size)
    anchor = jnp.pad(initial, padding).reshape(fragments, size)
    zeros = jnp.zeros_like(anchor)
    state = _State(anchor, zeros, jnp.stack([zeros] * count), zeros)
    change = jnp.zeros((count, size))

    @jax.jit
    def advance(
        replicas: list[optax.Params], state: _State, change: jax.Array, step: int
    ) -> tuple[list[optax.Params], _State, jax.Array]:
        flat = jnp.stack([jnp.pad(ravel_pytree(x)[0], padding) for x in replicas])
        flat = flat.reshape(count, fragments, size)
        flat = flat.at[:, (step - 1) % fragments].add(change)
        state, change = _all_reduce(outer, state, flat, step % fragments)
        return [unravel(x.ravel()[: initial.size]) for x in flat], state, change

    average = jax.jit(partial(jax.tree.map, lambda *xs: sum(xs) / count))
    workers = [Worker(task, inner, steps, seed, index) for index in range(count)]
    replicas = [task.init(seed) for _ in workers]
    for step in range(steps):
        replicas = [w.train(x, step) for w, x in zip(workers, replicas, strict=True)]
        replicas, state, change = advance(replicas, state, change, np.int32(step))
        yield average(*replicas)


class _State(NamedTuple):
    """DiLoCo's outer state, by fragment."""

    anchor: jax.Array
    velocity: jax.Array
    residuals: jax.Array
    """By worker, the quantization error of the reduce-scatter."""
    mean_residual: jax.Array
    """That of the all-gather."""


def _all_reduce(
    outer: Outer, state: _State, flat: jax.Array, index: int
) -> tuple[_State, jax.Array]:
    """Takes a fragment's outer step; returns the state and each worker's change."""
    progress = flat[:, index] - state.anchor[index] + state.residuals[:, index]
    sent = jax.vmap(_quantize)(progress)
    mean = sent.mean(0) + state.mean_residual[index]
    received = _quantize(mean)
    velocity = outer.momentum * state.velocity[index] + received
    rate = outer.gain * (1 - outer.momentum)
    anchor = state.anchor[index] + rate * (received + outer.momentum * velocity)
    new_state = _State(
        state.anchor.at[index].set(anchor),
        state.velocity.at[index].set(velocity),
        state.residuals.at[:, index].set(progress - sent),
        state.mean_residual.at[index].set(mean - received),
    )
    return new_state, anchor[None] - flat[:, index]


def _quantize(x: jax.Array) -> jax.Array:
    return low_bit.decode(*low_bit.encode(x, 1), 1, x.shape)
