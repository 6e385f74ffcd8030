"""Compares ways of wrapping an optimizer that has momentum in compressed gossip.

    python -m benchmarks.noloco.momentum

An MLP learns the labels of a random teacher from fresh examples. Each optimizer's
learning rate is tuned for data parallelism on one seed. Every recipe starts from that
rate, as a user who adds gossip would, and is reported on three other seeds.
"""

import dataclasses
import itertools
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from benchmarks.common.report import print_report
from jaxlab import optim
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

REPLICAS = 4
BATCH = 128
WIDTHS = (32, 64, 64, 10)
TUNING_SEED = 0
SEEDS = (1, 2, 3)


@dataclasses.dataclass(frozen=True)
class Options:
    """Held-out loss of each recipe for SGD, AdamW and Muon, as JSON."""

    steps: int = 600
    """training steps"""


class Family(NamedTuple):
    """An optimizer as a function of its learning rate and its momentum."""

    build: Callable[[optax.Schedule, float], optax.GradientTransformation]
    momentum: float
    rates: tuple[float, ...]
    factor: float
    """By which a recipe raises the learning rate when it turns the momentum off."""


FAMILIES = {
    "sgd": Family(optax.sgd, 0.9, (0.01, 0.03, 0.1, 0.3, 1.0), 10.0),
    "adamw": Family(optax.adamw, 0.9, (0.001, 0.003, 0.01, 0.03, 0.1), 2.0),
    "muon": Family(
        lambda rate, beta: optax.contrib.muon(rate, beta=beta, adam_b1=min(beta, 0.9)),
        0.95,
        (0.003, 0.01, 0.03, 0.1, 0.3),
        2.0,
    ),
}


def init_mlp(key: jax.Array) -> list[tuple[jax.Array, jax.Array]]:
    """Returns a weight and a bias for each layer."""
    shapes = list(itertools.pairwise(WIDTHS))
    keys = jax.random.split(key, len(shapes))
    return [
        (jax.random.normal(k, shape) / np.sqrt(shape[0]), jnp.zeros(shape[1]))
        for k, shape in zip(keys, shapes, strict=True)
    ]


def apply_mlp(params: Any, x: jax.Array) -> jax.Array:
    """Returns the logits."""
    for w, b in params[:-1]:
        x = jax.nn.gelu(x @ w + b)
    return x @ params[-1][0] + params[-1][1]


def compute_loss(params: Any, teacher: Any, x: jax.Array) -> jax.Array:
    """Returns the cross-entropy with the teacher's labels."""
    labels = apply_mlp(teacher, x).argmax(-1)
    logits = apply_mlp(params, x)
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def train(
    build: Callable[[optax.Schedule], Any],
    replicas: int,
    steps: int,
    rate: float,
    seed: int,
) -> jax.Array:
    """Returns the held-out loss of the replicas' mean."""
    init_key, teacher_key, data_key, eval_key = jax.random.split(
        jax.random.key(seed), 4
    )
    decay = optax.warmup_cosine_decay_schedule(0.0, 1.0, steps // 20, steps, 0.1)
    tx = build(lambda count: rate * decay(count))
    teacher = init_mlp(teacher_key)
    params = init_mlp(init_key)
    state = optim.replicate((params, tx.init(params)), replicas)
    axes = optim.replica_axes(state)

    @partial(jax.vmap, in_axes=(axes, 0), out_axes=axes, axis_name="replica")
    def step(state: Any, x: jax.Array) -> Any:
        params, opt_state = state
        grads = jax.grad(compute_loss)(params, teacher, x)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    batches = jax.random.normal(data_key, (steps, BATCH, WIDTHS[0]))
    batches = batches.reshape(steps, replicas, -1, WIDTHS[0])
    (params, _), _ = jax.lax.scan(lambda s, x: (step(s, x), None), state, batches)
    held_out = jax.random.normal(eval_key, (8192, WIDTHS[0]))
    return compute_loss(optim.mean_params(params), teacher, held_out)


def compare_recipes(family: Family, steps: int) -> dict[str, Any]:
    """Returns the tuned learning rate, and each recipe's loss for every seed."""

    def compile_gossip(inner_momentum: float, **settings: Any) -> Any:
        def build(schedule: optax.Schedule) -> Any:
            inner = family.build(schedule, inner_momentum)
            return optim.compressed_gossip(inner, axis_size=REPLICAS, **settings)

        return jax.jit(partial(train, build, REPLICAS, steps))

    def build_baseline(schedule: optax.Schedule) -> Any:
        return family.build(schedule, family.momentum)

    baseline = jax.jit(partial(train, build_baseline, 1, steps))
    tuning = [float(baseline(rate, TUNING_SEED)) for rate in family.rates]
    rate = family.rates[np.nanargmin(tuning)]
    without_momentum = compile_gossip(0.0)
    recipes = {
        "data parallel": (baseline, rate),
        "unchanged": (compile_gossip(family.momentum), rate),
        "gossip's momentum off": (compile_gossip(family.momentum, momentum=0.0), rate),
        "inner momentum off": (without_momentum, rate),
        f"inner momentum off, rate x {family.factor:g}": (
            without_momentum,
            family.factor * rate,
        ),
    }
    losses = {
        name: [round(float(run(own_rate, seed)), 3) for seed in SEEDS]
        for name, (run, own_rate) in recipes.items()
    }
    return {"learning_rate": rate, "loss": losses}


def main(arguments: list[str]) -> None:
    """Prints the comparison."""
    options = parse_options(Options, arguments, "python -m benchmarks.noloco.momentum")
    jax.config.update("jax_platforms", "cpu")
    print_report({k: compare_recipes(v, options.steps) for k, v in FAMILIES.items()})


if __name__ == "__main__":
    run_main(main)
