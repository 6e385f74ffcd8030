"""The task, the conditions and the tuned settings of the comparison of islands."""

import dataclasses
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax

from benchmarks.islands.support.baselines import Inner, Outer, Worker, load_task
from benchmarks.islands.support.real_clock import ROUND_TRIP_S, Case
from benchmarks.islands.support.streaming import Group
from benchmarks.islands.support.wires import Wires
from benchmarks.noloco.support.task import Sizes
from jaxlab.islands.streaming.arrays import Programs
from jaxlab.islands.streaming.outer_rates import Tuning
from jaxlab.system.files import write_text

STEP_S = 0.1
"""A sleep pads each step to this duration."""
PARAMETERS = 127_296
TUNING_SIZES = Sizes(steps=600, width=64, held_out=256)
REPORT_SIZES = dataclasses.replace(TUNING_SIZES, held_out=1024, held_out_start=256)
CASES = {
    "equal": Case(),
    "one slow link": Case(link_slowdown=4.0),
    "killed": Case(is_killed=True),
    "fast links": Case(bits_per_step=2.5),
    "slow links": Case(bits_per_step=0.0625),
    "one slow island": Case(step_slowdown=3.0),
    "three islands": Case(islands=3),
}

# The winners of `benchmarks.islands.tune`.
STREAMING = Inner(lr=2.3e-3, b1=0.3)
ALONE = Inner(lr=3e-3, b1=0.5)
ALONE_LONGER = Inner(lr=3e-3, b1=0.7)
ROUNDS = (
    Inner(lr=3e-3, b1=0.6),
    dict(
        inner_steps=40, fragments=4, delay=1, nesterov=True, outer_lr=0.7, momentum=0.6
    ),
)
DILOCO = {
    "equal": (Inner(lr=4e-3, b1=0.6), Outer(gain=1.5, momentum=0.05)),
    "one slow link": (Inner(lr=4e-3, b1=0.6), Outer(gain=1.5, momentum=0.05)),
}
USUAL = Inner(lr=3e-3, b1=0.9)
"""One machine's learning rate with Adam's usual momentum, which nobody has tuned."""


class Results:
    """Results by name, kept in a file so that an interrupted benchmark resumes."""

    def __init__(self, path: str) -> None:
        """With an empty `path`, nothing is kept."""
        self._path = Path(path) if path else None
        is_stored = self._path is not None and self._path.exists()
        self._results = json.loads(Path(path).read_text()) if is_stored else {}

    def get(self, key: object, compute: Callable[[], Any]) -> Any:
        """Returns the result of `key`, which is computed and stored if it is new."""
        name = repr(key)
        if name not in self._results:
            self._results[name] = compute()
            if self._path is not None:
                write_text(self._path, json.dumps(self._results))
            print(f"{name}: {self._results[name]!s:.200}", file=sys.stderr, flush=True)
        return self._results[name]


def simulate_streaming(
    programs: Programs, case: Case, inner: Inner, tuning: Tuning, seed: int
) -> float:
    """Returns the tuning loss of streaming gossip, trained in simulated time."""
    task = load_task(TUNING_SIZES)
    steps = TUNING_SIZES.steps
    treedef = jax.tree.structure(task.shapes)
    wires = Wires(case.list_rates(PARAMETERS, STEP_S), ROUND_TRIP_S)
    group = Group(programs, wires, steps, seed, tuning)
    for index in range(case.islands):
        worker = Worker(task, inner, steps, seed, index)

        def train(leaves: list[Any], step: int, worker: Worker = worker) -> list[Any]:
            return jax.tree.leaves(worker.train(treedef.unflatten(leaves), step))

        seconds = STEP_S * (1 if index else case.step_slowdown)
        group.start(index, jax.tree.leaves(task.init(seed)), train, seconds)
    finisher = group.run()
    assert finisher is not None
    return task.loss([treedef.unflatten(finisher.params)])
