"""The opponents of streaming gossip that need no network: one machine, and DiLoCo."""

import math
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

from benchmarks.islands.support.streaming import HEADER_BYTES, SEGMENT_FACTOR
from benchmarks.noloco.support.task import Sizes, Task, learning_rates
from jaxlab import optim
from jaxlab.optim import low_bit

BATCH_SIZE = 4
"""Sequences in one worker's step."""
MAX_WORKERS = 8
DILOCO_WORKERS = 4
ALONE_PERIOD = 5
"""Steps between the outer steps of one machine."""


class Inner(NamedTuple):
    """The tuned hyperparameters of AdamW."""

    lr: float
    b1: float


class Outer(NamedTuple):
    """The outer Nesterov step of DiLoCo, or of one machine."""

    gain: float
    """The outer learning rate, divided by 1 - momentum."""
    momentum: float
    fragments: int = 1
    """More of them arrive sooner, but spend more of the link on headers."""


class Link(NamedTuple):
    """The slowest link of a group, with time in steps."""

    bytes_per_step: float
    round_trip: float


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
    task: Task, inner: Inner, outer: Outer, steps: int, seed: int
) -> Iterator[Callable[[], optax.Params]]:
    """Yields, after each step, a function that returns one machine's parameters.

    The machine has an outer momentum too, as in SNOO (arXiv 2510.15830).
    """

    @jax.jit
    def step_outer(
        params: optax.Params, anchor: optax.Params, velocity: optax.Updates
    ) -> tuple[optax.Params, optax.Params, optax.Updates]:
        progress = jax.tree.map(jnp.subtract, params, anchor)
        velocity = optax.tree.add_scale(progress, outer.momentum, velocity)
        move = partial(_take_outer_step, outer)
        anchor = jax.tree.map(move, anchor, progress, velocity)
        return jax.tree.map(jnp.copy, anchor), anchor, velocity

    worker = Worker(task, inner, steps, seed, 0)
    params = task.init(seed)
    anchor = task.init(seed)
    velocity = jax.tree.map(jnp.zeros_like, anchor)
    for step in range(steps):
        params = worker.train(params, step)
        if (step + 1) % ALONE_PERIOD == 0:
            params, anchor, velocity = step_outer(params, anchor, velocity)
        yield lambda params=params: params


def time_all_reduce(size: int, link: Link) -> tuple[float, float]:
    """Returns the steps for which an all-reduce fills a link, and until its result.

    Each worker sends a quarter of `size` one-bit values to each other one, twice: as a
    reduce-scatter, and as an all-gather. That takes one round trip, where a ring would
    take three. Packets have the headers of gossip's.
    """
    packets = 2 * (DILOCO_WORKERS - 1)
    payload = size / DILOCO_WORKERS * low_bit.block_bytes(1) / low_bit.BLOCK_SIZE
    busy = packets * (SEGMENT_FACTOR * payload + HEADER_BYTES) / link.bytes_per_step
    return busy, busy + link.round_trip


def train_streaming_diloco(
    task: Task, inner: Inner, outer: Outer, steps: int, seed: int, link: Link
) -> Iterator[Callable[[], optax.Params]]:
    """Yields by step a function for the mean of Streaming DiLoCo (arXiv 2501.18512).

    Four workers all-reduce one fragment's progress after the other, in one bit a value
    with error feedback, and apply each result after the step in which it arrives. The
    link is always full, and nothing is charged for encoding: both favor DiLoCo.
    """
    initial, unravel = ravel_pytree(task.init(seed))
    size = -(-initial.size // outer.fragments)
    padding = (0, size * outer.fragments - initial.size)
    anchor = jnp.pad(initial, padding).reshape(outer.fragments, size)
    zeros = jnp.zeros_like(anchor)
    state = _State(anchor, zeros, jnp.stack([zeros] * DILOCO_WORKERS), zeros)
    busy, latency = time_all_reduce(size, link)

    def flatten(replicas: list[optax.Params]) -> jax.Array:
        flat = jnp.stack([jnp.pad(ravel_pytree(x)[0], padding) for x in replicas])
        return flat.reshape(DILOCO_WORKERS, outer.fragments, size)

    @jax.jit
    def send(
        replicas: list[optax.Params], state: _State, index: int
    ) -> tuple[_State, jax.Array]:
        return _all_reduce(outer, state, flatten(replicas), index)

    @jax.jit
    def receive(
        replicas: list[optax.Params], index: int, change: jax.Array
    ) -> list[optax.Params]:
        flat = flatten(replicas).at[:, index].add(change)
        return [unravel(x.ravel()[: initial.size]) for x in flat]

    average = jax.jit(partial(jax.tree.map, lambda *xs: sum(xs) / DILOCO_WORKERS))
    workers = [Worker(task, inner, steps, seed, x) for x in range(DILOCO_WORKERS)]
    replicas = [task.init(seed) for _ in workers]
    sent = 0
    in_flight: dict[int, tuple[int, jax.Array]] = {}
    for step in range(steps):
        replicas = [w.train(x, step) for w, x in zip(workers, replicas, strict=True)]
        for index in [k for k, (due, _) in in_flight.items() if due <= step]:
            replicas = receive(replicas, np.int32(index), in_flight.pop(index)[1])
        while (
            sent * busy <= step and (index := sent % outer.fragments) not in in_flight
        ):
            state, change = send(replicas, state, np.int32(index))
            in_flight[index] = step + math.ceil(latency), change
            sent += 1
        yield partial(average, *replicas)


def _take_outer_step(
    outer: Outer, anchor: jax.Array, progress: jax.Array, velocity: jax.Array
) -> jax.Array:
    """Returns the anchor after Nesterov's step; `velocity` includes `progress`."""
    rate = outer.gain * (1 - outer.momentum)
    return anchor + rate * (progress + outer.momentum * velocity)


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
    anchor = _take_outer_step(outer, state.anchor[index], received, velocity)
    new_state = _State(
        state.anchor.at[index].set(anchor),
        state.velocity.at[index].set(velocity),
        state.residuals.at[:, index].set(progress - sent),
        state.mean_residual.at[index].set(mean - received),
    )
    return new_state, anchor[None] - flat[:, index]


def _quantize(x: jax.Array) -> jax.Array:
    return low_bit.decode(*low_bit.encode(x, 1), 1, x.shape)
