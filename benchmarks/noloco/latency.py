"""Simulates the cost of random latency for an all-reduce and for pairwise gossip.

    python -m benchmarks.noloco.latency > latency.json

This is the latency model of the NoLoCo paper (arXiv 2506.10911, section 5.4, figure 5).

`ratio`: message latency is log-normal. A tree all-reduce goes up log2 n levels, each
node waiting for the later of two messages, and down again. A pair does one such level.
The result is the tree's time over the pair's.

`blocking`: messages are instant, and inner step times are random. In each round DiLoCo
waits for the slowest replica, and NoLoCo for the slower of two. The result is the ratio
of their total times.

Both ignore bandwidth; `benchmarks.noloco.links` measures that.
"""

import dataclasses
import math
import sys

import numpy as np

from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

MEAN_STEP, VAR_STEP = 1.0, 0.5  # of the logarithm of an inner step's time (paper)


@dataclasses.dataclass(frozen=True)
class Options:
    """The latency model of NoLoCo and of an all-reduce, as JSON."""

    replicas: tuple[int, ...] = (4, 16, 64, 256, 1024)
    """numbers of replicas, powers of 2"""
    cv: tuple[float, ...] = (0.0, 0.5, 1.0, 2.0, 2.5)
    """coefficients of variation of the message latency"""
    trials: int = 2000
    """sampled trees per configuration"""
    blocking_replicas: tuple[int, ...] = (16, 64, 256, 1024)
    """numbers of replicas of the blocking model"""
    inner_steps: tuple[int, ...] = (10, 50, 100)
    """inner steps per outer round"""
    outer_rounds: int = 100
    """outer rounds per run"""
    runs: int = 10
    """runs of the blocking model; the mean ratio is reported"""
    seed: int = 0
    """random seed"""


def lognormal_sigma(cv: float) -> float:
    """Sigma of the log-normal distribution with this coefficient of variation."""
    return math.sqrt(math.log1p(cv * cv))


def tree_seconds(
    replicas: int, sigma: float, trials: int, rng: np.random.Generator
) -> np.ndarray:
    """Samples float64[trials] tree all-reduce times, for a median latency of 1.

    On the way up, a node is ready once both children's messages have arrived. The root
    then broadcasts down the same tree.
    """
    ready = np.zeros((trials, replicas))
    while ready.shape[1] > 1:
        sent = ready + rng.lognormal(0.0, sigma, ready.shape)
        ready = np.maximum(sent[:, ::2], sent[:, 1::2])
    while ready.shape[1] < replicas:
        ready = np.repeat(ready, 2, axis=1)
        ready = ready + rng.lognormal(0.0, sigma, ready.shape)
    return ready.max(axis=1)


def pair_seconds(sigma: float) -> float:
    """Returns the expected time of a pair's round trip, for a median latency of 1.

    This is 2 E max(t1, t2), in closed form.
    """
    return 2 * (1 + math.erf(sigma / 2)) * math.exp(sigma**2 / 2)


def ratio(replicas: int, cv: float, trials: int, rng: np.random.Generator) -> float:
    """Returns the mean time of a tree all-reduce over that of a pair."""
    if replicas < 2 or replicas & (replicas - 1):
        raise ValueError(f"replicas is {replicas}; a binary tree needs a power of 2")
    sigma = lognormal_sigma(cv)
    return float(tree_seconds(replicas, sigma, trials, rng).mean()) / pair_seconds(
        sigma
    )


def blocking(
    replicas: int, inner_steps: int, outer_rounds: int, rng: np.random.Generator
) -> float:
    """Returns the run time with a global barrier over that with pairwise waiting.

    Both use the same step times, and end with their last replica. `replicas` must be
    even.
    """
    all_wait, ready = 0.0, np.zeros(replicas)
    for _ in range(outer_rounds):
        steps = rng.lognormal(MEAN_STEP, math.sqrt(VAR_STEP), (inner_steps, replicas))
        work = steps.sum(axis=0)
        all_wait += work.max()
        ready = ready + work
        pair = rng.permutation(replicas).reshape(2, -1)
        ready[pair] = ready[pair].max(axis=0)
    return float(all_wait / ready.max())


def measure(options: Options) -> dict:
    """Computes both tables."""
    rng = np.random.default_rng(options.seed)
    messages = [
        {"replicas": n, "cv": cv, "ratio": ratio(n, cv, options.trials, rng)}
        for cv in options.cv
        for n in options.replicas
    ]
    waits = []
    for n in options.blocking_replicas:
        for inner in options.inner_steps:
            runs = [
                blocking(n, inner, options.outer_rounds, rng)
                for _ in range(options.runs)
            ]
            waits.append(
                {
                    "replicas": n,
                    "inner_steps": inner,
                    "ratio": float(np.mean(runs)),
                    "spread": [min(runs), max(runs)],
                }
            )
        print(f"blocking, {n} replicas: done", file=sys.stderr)
    return {
        "benchmark": "noloco_latency",
        "options": dataclasses.asdict(options),
        "tree_all_reduce_over_pair": messages,
        "waiting_for_all_over_waiting_in_pairs": waits,
    }


def main(arguments: list[str]) -> None:
    """Computes and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.noloco.latency")
    print_report(measure(options))


if __name__ == "__main__":
    run_main(main)
