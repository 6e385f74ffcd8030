"""Compares unchanged optimizers with hand-made recipes, in gossip and on islands.

    python -m benchmarks.noloco.momentum --out runs.json    # 40 CPU minutes; resumes

Each optimizer's learning rate is tuned for data parallelism on another seed, and the
unchanged optimizer keeps it. The best recipe is chosen on the reported seeds, which
favors it.

- `gossip`: four replicas, beside data parallelism on four workers. The recipes do not
  steer, and take that rate times 1, 1.4, 2 or 2.8.
- `slower island`, `late island`: two islands, of which the second runs at half speed or
  joins halfway. Beside them are the first alone, and data parallelism on two workers.

The GPT has one layer of width 32 and reads `pydocs`; the classifier is an MLP on a
random teacher's labels. Islands run on a simulated clock. Their recipes are
`inner_momentum=0`, and an inner momentum of 0.3 for SGD and AdamW. At these rates, less
momentum also helps one machine.
"""

import dataclasses
import statistics
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from benchmarks.common.report import print_report
from benchmarks.common.results import Results
from benchmarks.noloco.support import problems, workers
from benchmarks.noloco.support.problems import Problem
from benchmarks.noloco.support.workers import REPLICAS, Train
from jaxlab._compat import use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.errors import ConfigError
from jaxlab.islands.streaming.inner_momentum import measure_inner_momentum
from jaxlab.optim.streaming_gossip import KEPT_MOMENTUM
from jaxlab.system.flags import parse_options

STEPS = 600
TUNING_SEED = 0
ACCUMULATION = 4
PROBLEMS = {"gpt": problems.load_gpt, "classifier": problems.load_classifier}
RATE_FACTORS = 1, 1.4, 2, 2.8
CASES = ("gossip", "slower island", "late island")


class Family(NamedTuple):
    """An optimizer as a function of its learning rate and its momentum's decay rate."""

    build: Callable[[float, float], Any]
    decay: float
    first_rate: float
    """The learning rate from which tuning doubles or halves."""
    can_lower_decay: bool = True
    """Whether less momentum is a recipe. A sign or an orthogonalization needs it."""


def build_schedule(rate: float, steps: int = STEPS) -> optax.Schedule:
    """Returns a warm-up and a cosine decay to a tenth."""
    return optax.warmup_cosine_decay_schedule(0.0, rate, steps // 20, steps, rate / 10)


def build_sgd(rate: float, decay: float) -> Any:
    """Returns SGD, whose steps have the same size for any momentum."""
    return optax.sgd(build_schedule(rate * (1 - decay)), decay)


def build_adamw(rate: float, decay: float) -> Any:
    """Returns AdamW with clipping."""
    adamw = optax.adamw(build_schedule(rate), decay)
    return optax.chain(optax.clip_by_global_norm(1.0), adamw)


def build_muon(rate: float, decay: float) -> Any:
    """Returns Muon, which leaves vectors to Adam."""
    return optax.contrib.muon(build_schedule(rate), beta=decay)


def build_lion(rate: float, decay: float) -> Any:
    """Returns Lion."""
    return optax.lion(build_schedule(rate), decay)


def build_multi_steps(rate: float, decay: float) -> Any:
    """Returns AdamW on accumulated gradients."""
    adamw = optax.adamw(build_schedule(rate, STEPS // ACCUMULATION), decay)
    return optax.MultiSteps(adamw, ACCUMULATION).gradient_transformation()


def build_schedule_free(rate: float, decay: float) -> Any:
    """Returns schedule-free AdamW."""
    return optax.contrib.schedule_free_adamw(rate, STEPS // 20, b1=decay)


def build_injected(rate: float, decay: float) -> Any:
    """Returns AdamW with its hyperparameters in its state."""
    return optax.inject_hyperparams(optax.adamw)(build_schedule(rate), decay)


FAMILIES = {
    "sgd": Family(build_sgd, 0.9, 2.0),
    "adamw": Family(build_adamw, 0.9, 0.01),
    "muon": Family(build_muon, 0.95, 0.02, can_lower_decay=False),
    "lion": Family(build_lion, 0.9, 0.002, can_lower_decay=False),
    "multi_steps": Family(build_multi_steps, 0.9, 0.02),
    "schedule_free": Family(build_schedule_free, 0.9, 0.02, can_lower_decay=False),
    "injected": Family(build_injected, 0.9, 0.01),
}


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the held-out loss of each optimizer and recipe as JSON."""

    problems: tuple[str, ...] = tuple(PROBLEMS)
    """models and their data"""
    optimizers: tuple[str, ...] = tuple(FAMILIES)
    """optimizers; see FAMILIES"""
    cases: tuple[str, ...] = CASES
    """methods and conditions"""
    seeds: tuple[int, ...] = (1, 2)
    """random seeds, which tuning has not used"""
    rate_factor: float = 1.0
    """multiplies the tuned learning rate in all arms"""
    out: str = ""
    """file that keeps finished runs, from which the benchmark resumes"""


class Arms(NamedTuple):
    """The ways to train in one case."""

    unchanged: Train
    recipes: dict[str, Train]
    references: dict[str, Train]


def tune_rate(problem: Problem, family: Family) -> float:
    """Returns a learning rate that beats its half and its double."""

    @cache
    def score(rate: float) -> float:
        tx = family.build(rate, family.decay)
        loss = workers.build_data_parallel(problem, tx, REPLICAS)(STEPS, TUNING_SEED)
        return np.nan_to_num(loss, nan=np.inf)

    rate = family.first_rate
    while (best := min(rate / 2, rate, 2 * rate, key=score)) != rate:
        rate = best
    return rate


def list_gossip_arms(problem: Problem, family: Family, rate: float) -> Arms:
    """Returns the arms of compressed gossip."""
    tx = family.build(rate, family.decay)
    gossip = partial(workers.build_gossip, problem)
    recipes = {
        f"unsteered at {factor} times the rate": gossip(
            family.build(factor * rate, family.decay), steer=False
        )
        for factor in RATE_FACTORS
    }
    references = {"4 workers": workers.build_data_parallel(problem, tx, REPLICAS)}
    return Arms(gossip(tx), recipes, references)


def list_island_arms(problem: Problem, family: Family, rate: float, case: str) -> Arms:
    """Returns the arms of two islands."""
    tx = family.build(rate, family.decay)
    pair = partial(workers.build_islands, problem, case=case)
    try:
        measured = measure_inner_momentum(tx, problem.init(0), "none is removed")
    except ConfigError:  # the runs show why this optimizer is refused
        measured = 0.0
    recipes = {"inner_momentum=0": pair(tx, 0.0)}
    references = {
        "alone": workers.build_data_parallel(problem, tx, 1),
        "2 workers": workers.build_data_parallel(problem, tx, 2),
    }
    if family.can_lower_decay:
        low = family.build(rate, KEPT_MOMENTUM)
        recipes["low inner momentum"] = pair(low, 0.0)
        # The control for a recipe that would be better without islands too.
        references["alone, low momentum"] = workers.build_data_parallel(problem, low, 1)
    return Arms(pair(tx, measured), recipes, references)


def compare_recipes(
    options: Options, results: Results, problem: Problem, names: tuple[str, str]
) -> Iterator[dict[str, Any]]:
    """Yields a row for each case, given the names of a problem and an optimizer."""
    family = FAMILIES[names[1]]
    family = family._replace(build=cache(family.build))  # arms share compiled updates
    rate = options.rate_factor * results.get(names, partial(tune_rate, problem, family))

    def measure(train: Train, *arm: str) -> list[float]:
        return [
            results.get((*names, rate, *arm, seed), partial(train, STEPS, seed))
            for seed in options.seeds
        ]

    for case in options.cases:
        if case == "gossip":
            arms = list_gossip_arms(problem, family, rate)
        else:
            arms = list_island_arms(problem, family, rate, case)
        unchanged = measure(arms.unchanged, case, "unchanged")
        recipes = {name: measure(x, case, name) for name, x in arms.recipes.items()}
        best = np.nanmin([statistics.fmean(losses) for losses in recipes.values()])
        yield {
            "problem": names[0],
            "optimizer": names[1],
            "case": case,
            "learning_rate": rate,
            "above_best_recipe": round(statistics.fmean(unchanged) - best, 4),
            "unchanged": unchanged,
            "recipes": recipes,
            "references": {
                name: measure(x, name) for name, x in arms.references.items()
            },
        }


def main(arguments: list[str]) -> None:
    """Prints the comparison."""
    options = parse_options(Options, arguments, "python -m benchmarks.noloco.momentum")
    for flag, known in (
        ("problems", PROBLEMS),
        ("optimizers", FAMILIES),
        ("cases", CASES),
    ):
        if unknown := sorted({*getattr(options, flag)} - {*known}):
            raise ConfigError(f"--{flag} has {unknown[0]!r}; choose from {[*known]}")
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_cpu_enable_async_dispatch", False)
    use_compilation_cache()
    results = Results(options.out)
    rows = []
    for name in options.problems:
        problem = PROBLEMS[name]()
        for optimizer in options.optimizers:
            rows += compare_recipes(options, results, problem, (name, optimizer))
    settings = dataclasses.asdict(options)
    print_report({"benchmark": "noloco_momentum", "options": settings, "rows": rows})


if __name__ == "__main__":
    run_main(main)
