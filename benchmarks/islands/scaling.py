"""Simulates up to 1,000 islands to measure pairing success and gossip mixing.

    python -m benchmarks.islands.scaling > islands_many.json

The real `matchmaking` protocol pairs the islands. A packet takes 50 ms, a transfer 5 s,
and round times are log-normal around 60 s. Columns:

- `all_wait`, `pairs_wait`: throughput relative to islands, which never block, if each
  round ended with a global average (DiLoCo) or with a predetermined pair (NoLoCo in one
  program), given the same round times and instantaneous communication.
- `paired`: fraction of offers that ended in an exchange.
- `search`: median seconds until then, excluding the transfer.
- `variance_left`: fraction of the variance between islands that remains after each has
  averaged once; `variance_left_by_lot`: the same for uniformly random pairs.
- `words`: packets that an island receives per round.
"""

import dataclasses
import json
import math
import statistics
import sys
from functools import partial

import numpy as np

from benchmarks.common.report import print_report
from benchmarks.islands.support.simulator import World
from jaxlab.cli import run_main
from jaxlab.system.flags import parse_options

ROUND, MESSAGE = 60.0, 5.0
"""Durations in seconds."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Simulates groups of islands and prints the results as JSON."""

    islands: tuple[int, ...] = (10, 100, 1000)
    """group sizes; must be even"""
    rounds: int = 5
    """rounds per island"""
    sigma: float = 0.3
    """standard deviation of the logarithm of the round time"""
    seed: int = 0
    """random seed"""


def variance_left(pairs: list, count: int) -> float:
    """Returns the factor by which `count / 2` of the pairings shrink the variance."""
    mixed_nn = np.eye(count)
    for pair in pairs:
        mixed_nn[pair] = mixed_nn[pair].mean(axis=0)
    left = mixed_nn.var(axis=0).sum() * count / (count - 1)
    return math.pow(left, count / 2 / len(pairs))


def simulate(count: int, options: Options) -> dict[str, float]:
    """Returns the results for a group of `count` islands."""
    rng = np.random.default_rng(options.seed)
    durations_rn = ROUND * rng.lognormal(0, options.sigma, (options.rounds, count))
    ends_rn = rng.uniform(0, ROUND, count) + durations_rn.cumsum(axis=0)
    world = World(options.seed, [str(i) for i in range(count)])
    world.transfer, world.tick_every = MESSAGE, 1.0

    def offer(name: str) -> None:
        if not world.states[name].offers:
            world.open(name, ROUND)

    for (_, island), end in np.ndenumerate(ends_rn):
        world.at(float(end), partial(offer, str(island)))
    world.run(float(ends_rn.max()) + ROUND + 1)
    done = [row for row in world.finished if row[2].phase == "done"]
    pairings = [
        [int(name), int(x.partner)]
        for _, name, x in done
        if x.number > x.partner_number
    ]

    ready_n, random_pairings = np.zeros(count), []
    for durations_n in durations_rn:
        pairs = rng.permutation(count).reshape(-1, 2)
        ready_n[pairs] = (ready_n + durations_n)[pairs].max(axis=1, keepdims=True)
        random_pairings += [*pairs]
    busy = durations_rn.sum(axis=0).mean()
    return {
        "islands": count,
        "all_wait": busy / durations_rn.max(axis=1).sum(),
        "pairs_wait": busy / ready_n.mean(),
        "paired": len(done) / len(world.finished),
        "search": statistics.median(at - x.opened_at for at, _, x in done) - MESSAGE,
        "variance_left": variance_left(pairings, count),
        "variance_left_by_lot": variance_left(random_pairings, count),
        "words": world.packets / durations_rn.size,
    }


def main(arguments: list[str]) -> None:
    """Simulates and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.islands.scaling")
    rows = []
    for count in options.islands:
        rows.append({k: round(v, 3) for k, v in simulate(count, options).items()})
        print(json.dumps(rows[-1]), file=sys.stderr, flush=True)
    report = {"benchmark": "islands_many", "options": dataclasses.asdict(options)}
    print_report(report | {"rows": rows})


if __name__ == "__main__":
    run_main(main)
