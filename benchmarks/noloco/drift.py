"""Measures gossip, NoLoCo and islands on replicas that each have their own data.

    python -m benchmarks.noloco.drift > drift.json    # resumes

Replicas train on one device, with AdamW and with Muon. There are three problems:

- `classes`: a linear classifier of 128 classes, of which each of four replicas has a
  quarter. `classes16` divides the same examples among sixteen replicas.
- `text`: a byte-level GPT, for which each replica has one of four kinds of text:
  Python, English documentation, C headers and Perl. It needs the Debian packages
  python3-doc, linux-libc-dev and perl.

With `own` data, a replica sees only its part. With `shuffled` data, the same examples
of a step are dealt out at random, so data parallelism has one result for both.
Gossip takes data parallelism's learning rate. Every other case gets the best of
`RATES` and their doubles, on a seed for tuning only. NoLoCo exchanges every ten steps.
Losses are held out, of the mean model, and by seed.

`islands` are two of equal speed on a simulated clock, each with half of the classes or
of the shuffled examples, and AdamW at data parallelism's rate.
"""

import dataclasses
import statistics
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from benchmarks.common.report import print_report
from benchmarks.noloco.support import problems, workers
from benchmarks.noloco.support.arms import Arm, build_inner
from benchmarks.noloco.support.cache import load_or_run
from benchmarks.noloco.support.rivals import AXIS
from benchmarks.noloco.support.task import Sizes, Task, learning_rates
from jaxlab import optim
from jaxlab._compat import cpu_compiler_options, use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

REPLICAS = 4
TUNING_SEED = 100
SEEDS = 11, 12
GOSSIP = {
    "gossip": {},
    "gossip 0.1": {"bits": 1, "inner_steps": 10},
    "unsteered gossip": {"steer": False},
}
METHODS = *GOSSIP, "corrected NoLoCo"
RATES = 0.005, 0.01, 0.02, 0.04, 0.08
CLASSES = 128
FEATURES = 256
CORPORA = "stdlib", "pydocs", "/usr/include/linux", "/usr/share/perl/*/**/*.pm"
ROWS = 4
"""The sequences of a replica in a step."""


class Problem(NamedTuple):
    """A model, and data that differs between the replicas."""

    steps: int
    replicas: int
    init: Callable[[int], optax.Params]
    sample: Callable[[int], Any]
    """Maps a seed to all examples, as [steps, replicas, examples, ...]."""
    gradient: Callable[[optax.Params, Any], optax.Updates]
    evaluate: Callable[[optax.Params], float]


def load_classes(steps: int = 300, replicas: int = REPLICAS) -> Problem:
    """Returns a linear classifier of Gaussian clusters."""
    means = np.random.default_rng(0).standard_normal((CLASSES, FEATURES), "float32") / 4

    def draw(seed: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        rng = np.random.default_rng([1, seed])
        x = means + rng.standard_normal((count, CLASSES, FEATURES), "float32")
        labels = np.tile(np.arange(CLASSES), (count, 1))
        shape = count, replicas, -1
        return x.reshape(*shape, FEATURES), labels.reshape(shape)

    def compute_loss(weight: jax.Array, batch: Any) -> jax.Array:
        x, labels = batch
        logits = x @ weight[0]
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    held_out = draw(0, 16)
    return Problem(
        steps=steps,
        replicas=replicas,
        # Muon takes the arrays of three dimensions, as a GPT's stacked layers have.
        init=lambda seed: jnp.zeros((1, FEATURES, CLASSES)),
        sample=lambda seed: draw(seed, steps),
        gradient=jax.grad(compute_loss),
        evaluate=lambda weight: float(compute_loss(weight, held_out)),
    )


def load_text(steps: int = 400) -> Problem:
    """Returns a GPT on four kinds of text, whose loss is the mean of theirs."""
    sizes = Sizes(layers=2, width=32, held_out=256, scan=True)
    tasks = [Task(dataclasses.replace(sizes, corpus=corpus)) for corpus in CORPORA]

    def sample(seed: int) -> Any:
        count = steps * ROWS
        streams = [task.open_stream(seed, count)(count) for task in tasks]
        return jax.tree.map(
            lambda *xs: np.stack([x.reshape(steps, ROWS, -1) for x in xs], 1), *streams
        )

    def gradient(params: optax.Params, batch: Any) -> optax.Updates:
        return tasks[0].gradient(params, jax.tree.map(lambda x: x[None], batch))

    def evaluate(params: optax.Params) -> float:
        return statistics.mean(task.loss([params]) for task in tasks)

    return Problem(steps, REPLICAS, tasks[0].init, sample, gradient, evaluate)


@cache
def load_problem(name: str) -> Problem:
    """Returns one of the three problems."""
    many = partial(load_classes, replicas=16)
    return {"classes": load_classes, "classes16": many, "text": load_text}[name]()


def build(method: str, inner: str, replicas: int) -> Any:
    """Returns a method's optimizer, whose `update` takes the step's `lr`."""
    tx = build_inner(Arm("gossip", inner))
    if method == "data parallel":
        return optax.chain(optax.stateless(lambda g, _: jax.lax.pmean(g, AXIS)), tx)
    if method in GOSSIP:
        return optim.compressed_gossip(tx, axis_size=replicas, **GOSSIP[method])
    tx = optim.noloco(tx, axis_size=replicas, inner_steps=10)
    return optax.chain(optim.correct_drift(axis_size=replicas), tx)


@cache
def compile_training(name: str, method: str, inner: str) -> Any:
    """Returns a function of weights, rates and examples that trains all replicas."""
    problem = load_problem(name)
    tx = build(method, inner, problem.replicas)

    def step(carry: Any, inputs: Any) -> Any:
        params, state = carry
        lr, batch = inputs
        updates, state = tx.update(
            problem.gradient(params, batch), state, params, lr=lr
        )
        return (optax.apply_updates(params, updates), state), None

    def train_replica(params: Any, rates: jax.Array, batches: Any) -> optax.Params:
        (params, _), _ = jax.lax.scan(step, (params, tx.init(params)), (rates, batches))
        return params

    mapped = jax.vmap(train_replica, (None, None, 1), axis_name=AXIS)
    return jax.jit(mapped, compiler_options=cpu_compiler_options("float32"))


def shuffle_steps(x: np.ndarray) -> np.ndarray:
    """Deals each step's examples out at random, in the same way for every array."""
    steps, replicas, examples, *rest = x.shape
    order = np.random.default_rng(0).random((steps, replicas * examples)).argsort(1)
    shuffled = x.reshape(steps, -1, *rest)[np.arange(steps)[:, None], order]
    return shuffled.reshape(x.shape)


def train(
    out: str, name: str, inner: str, method: str, data: str, lr: float, seed: int
) -> float:
    """Returns a run's final held-out loss."""

    def run() -> float:
        problem = load_problem(name)
        batches = problem.sample(seed)
        if data == "shuffled":
            batches = jax.tree.map(shuffle_steps, batches)
        rates = learning_rates(lr, problem.steps)
        replicas = compile_training(name, method, inner)(
            problem.init(seed), rates, batches
        )
        return round(problem.evaluate(optim.mean_params(replicas)), 4)

    inputs = dict(problem=name, inner=inner, method=method, data=data, lr=lr, seed=seed)
    return load_or_run(out, inputs, run)


def compare(out: str, name: str, inner: str) -> dict[str, Any]:
    """Returns the losses of all methods for one problem and optimizer."""
    score = partial(train, out, name, inner)

    def tune(method: str, data: str) -> float:
        if method == "gossip":
            return tune("data parallel", "own")
        rates = list(RATES)
        key = partial(score, method, data, seed=TUNING_SEED)
        while min(rates, key=key) == rates[-1]:
            rates.append(2 * rates[-1])
        return min(rates, key=key)

    def measure(method: str, kinds: tuple[str, ...]) -> dict[str, Any]:
        results = {}
        for data in kinds:
            lr = tune(method, data)
            losses = [score(method, data, lr, seed) for seed in SEEDS]
            results[data] = {"lr": lr, "losses": losses}
        return results

    results = {"data parallel": measure("data parallel", ("own",))}
    results |= {method: measure(method, ("own", "shuffled")) for method in METHODS}
    if (name, inner) == ("classes", "adamw"):
        lr = tune("data parallel", "own")
        results["islands"] = {
            data: {"lr": lr, "losses": [train_islands(data, lr, x) for x in SEEDS]}
            for data in ("own", "shuffled")
        }
    return {"problem": name, "inner": inner, "methods": results}


def train_islands(data: str, lr: float, seed: int) -> float:
    """Returns the held-out loss of two islands on the classifier."""
    classes = load_classes(replicas=2)

    def sample(seed: int, count: int) -> list[Any]:
        batches = load_classes(count, replicas=2).sample(seed)
        if data == "shuffled":
            batches = jax.tree.map(shuffle_steps, batches)
        return list(zip(*batches, strict=True))

    def select(batch: Any, host: int) -> Any:
        return jax.tree.map(lambda x: x[host], batch)

    gradient = jax.jit(classes.gradient)
    problem = problems.Problem(classes.init, sample, gradient, classes.evaluate)
    tx = optim.adamw(optim.learning_rate(lr, classes.steps, warmup=15))
    train = workers.build_islands(problem, tx, 0.9, "equal islands", select)
    return round(train(classes.steps, seed), 4)


@dataclasses.dataclass(frozen=True)
class Options:
    """Held-out losses with own and with shuffled data, as JSON."""

    problems: tuple[str, ...] = ("classes", "classes16", "text")
    """the problems to train on"""
    out: str = "runs/drift_benchmark"
    """folder for finished runs"""


def main(arguments: list[str]) -> None:
    """Takes the measurements, and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.noloco.drift")
    use_compilation_cache()
    results = [
        compare(options.out, name, inner)
        for name in options.problems
        for inner in ("adamw", "muon")
    ]
    print_report({"benchmark": "drift", "results": results}, "optax")


if __name__ == "__main__":
    run_main(main)
