"""The model and data that the benchmarks of gossip and islands share."""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import numpy as np
import optax

from jaxlab import config, data, optim
from jaxlab._compat import cpu_compiler_options
from jaxlab.core.step import mean_gradient, summed_loss
from jaxlab.models import gpt

WORKERS = 4
"""The most replicas whose mean `Task.loss` evaluates."""
WARMUP = 0.05
"""Fraction of a run in which the learning rate rises."""


@dataclasses.dataclass(frozen=True)
class Sizes:
    """The size of the model and of the training run."""

    steps: int = 400
    """steps of the synchronous methods"""
    length: int = 32
    """sequence length, in bytes"""
    layers: int = 2
    """number of transformer blocks"""
    width: int = 192
    """width of the model"""
    corpus: str = "pydocs"
    """text; see jaxlab.config.Data"""
    held_out: int = 256
    """held-out sequences"""
    held_out_start: int = 0
    """held-out sequences to skip, such as those that tuning has used"""
    scan: bool = False
    """stack the layers' weights, which compiles faster"""


class Task:
    """A byte-level GPT with its data and jitted steps, shared by all runs."""

    def __init__(self, sizes: Sizes) -> None:
        self.sizes = sizes
        self.tokens = data.open_tokens(data.prepare(sizes.corpus, "bytes"))
        shape = config.GPT(
            layers=sizes.layers, width=sizes.width, heads=4, scan=sizes.scan
        )
        model = config.resolve_model(shape, self.tokens.tokenizer.vocab_size)
        self.shapes, apply = gpt.param_shapes(model), gpt.GPT(model).apply
        self.init = jax.jit(lambda seed: gpt.init_params(model, jax.random.key(seed)))
        self.gradient = lambda *args: mean_gradient(*args, apply=apply)[0]
        on_cpu = jax.default_backend() == "cpu"
        options = cpu_compiler_options("float32") if on_cpu else None
        # Shuffled, so that the sequences come from many documents.
        start = sizes.held_out_start
        held_out = self._sample(self.tokens.eval, start + sizes.held_out, seed=0)
        held_out = jax.tree.map(lambda x: x[:, start:], held_out)
        held_out = jax.tree.map(lambda x: x.reshape(-1, 16, sizes.length), held_out)

        def step(params, inner, batch, lr, b1):
            grads, _ = mean_gradient(params, batch, apply=apply)
            updates, inner = optim.adamw(lr, b1=b1).update(grads, inner, params)
            return optax.apply_updates(params, updates), inner

        def loss(replicas, weights):
            params = jax.tree.map(
                lambda *xs: sum(w * x for w, x in zip(weights, xs, strict=True)),
                *replicas,
            )
            sums = partial(summed_loss, params, apply=apply, z_loss=0.0)
            _, (nll, count) = jax.lax.map(sums, held_out)
            return nll.sum() / count.sum()

        self.step = jax.jit(
            step, static_argnums=4, donate_argnums=(0, 1), compiler_options=options
        )
        self._loss = jax.jit(loss, compiler_options=options)

    def _sample(self, tokens: Any, count: int, seed: int) -> Any:
        length = self.sizes.length
        return data.train_batches(tokens, length=length, batch=count, seed=seed)[0]

    def loss(self, replicas: list[optax.Params]) -> float:
        """Returns the held-out loss of the replicas' mean, in nats per byte."""
        padding = WORKERS - len(replicas)  # so that one program serves any number
        weights = [1 / len(replicas)] * len(replicas) + [0.0] * padding
        return round(float(self._loss(replicas + replicas[:1] * padding, weights)), 4)

    def open_stream(self, seed: int, count: int) -> Callable[[int], Any]:
        """Returns a function that takes the next sequences from a stream of `count`."""
        sequences, position = self._sample(self.tokens.train, count, seed), 0

        def take(rows: int) -> Any:
            nonlocal position
            position += rows
            return jax.tree.map(lambda x: x[:, position - rows : position], sequences)

        return take


def learning_rates(peak: float, steps: int) -> np.ndarray:
    """Returns each step's learning rate: linear warm-up, cosine decay to a tenth."""
    schedule = optim.learning_rate(peak, steps, warmup=int(WARMUP * steps))
    return np.asarray(schedule(np.arange(steps)), np.float32)
