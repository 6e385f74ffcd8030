"""The trainer's copy of the experience pool, from which replay samples.

Replay is self-imitation (arXiv 1806.05635), and no part of DART. The copy needs no
checkpoint, since the store has the pool. Every trainer process holds the same one.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.parallel.multihost import broadcast_from_process_0
from jaxlab.rl.algorithm.detours import find_detours
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager import pool
from jaxlab.rl.data_manager.schema import PoolEntry
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import (
    Batch,
    Trajectory,
    collate,
    gather_history,
    read_blob,
)
from jaxlab.rl.envs.elements import decode_page, hash_problem
from jaxlab.rl.training.batching import encode_screens

MIB = 2**20
Encoder = Callable[[np.ndarray], Any]
"""`Policy.encode`, bound to the weights."""


class Success(NamedTuple):
    """A successful episode in the form that training needs."""

    entry: PoolEntry
    problem: str
    steps: Batch
    useful: np.ndarray
    """Indices of the steps to clone."""
    length: int
    """The episode's number of steps, detours included."""

    @property
    def nbytes(self) -> int:
        """The size of its arrays."""
        return sum(x.nbytes for x in jax.tree.leaves(self.steps))


class PoolCache:
    """Holds all demonstrations, and the policy's shortest success of each problem.

    The latter get `objective.replay_mib`, in equal parts for the tasks. Beyond its
    part, a task loses its oldest successes. All trainer processes call it together.

    Args:
        run: the config.
        store: the run's store.
        history_length: the number of screenshots that the policy sees.
        log: receives warnings.
    """

    def __init__(
        self, run: RLRun, store: Store, history_length: int, log: Callable[[str], Any]
    ) -> None:
        self.run = run
        self.store = store
        self.history_length = history_length
        self.log = log
        self.successes: dict[str, list[Success]] = {}
        """By task; a task without any is absent."""
        self._steps: list[list[tuple[Batch, int]]] = []
        """For each task, the steps to sample: an episode and an index in it."""
        self._evicted: list[PoolEntry] = []

    def refresh(self, encode: Encoder | None = None) -> None:
        """Admits the successes that were stored since the last call, and evicts."""
        cached = {x.entry.id: x for kept in self.successes.values() for x in kept}
        rows = broadcast_from_process_0(lambda: self._list_readable(cached))
        entries = [PoolEntry(*row) for row in rows]
        by_task = defaultdict(list)
        for entry in entries:
            by_task[entry.task].append(entry)

        def load(entry: PoolEntry) -> Success | None:
            if entry.id in cached:
                return cached[entry.id]
            trajectory = self.store.load(entry)
            # The pools of older releases also hold episodes with partial reward.
            if not trajectory.is_success:
                return None
            return prepare_success(entry, trajectory, self.history_length, encode)

        tasks = self.run.envs.tasks
        capacity = self.run.objective.replay_mib * MIB / len(tasks)
        selected = {
            task: select_successes(by_task[task], load, capacity) for task in tasks
        }
        self.successes = {task: kept for task, kept in selected.items() if kept}
        self._steps = [
            [(x.steps, step) for x in kept for step in x.useful.tolist()]
            for kept in self.successes.values()
        ]
        held = {x.entry.id for kept in self.successes.values() for x in kept}
        own = [x for x in entries if x.source == "self" and x.task in tasks]
        self._evicted = [x for x in own if x.id not in held]

    def _list_readable(self, cached: dict[int, Success]) -> list[PoolEntry]:
        # Only now is it certain that no other process still reads the evicted ones.
        pool.remove_entries(self.store, self._evicted)
        readable = []
        for entry in pool.list_entries(self.store):
            try:
                if entry.id not in cached:
                    read_blob(self.store.folder / entry.path, entry.sha256)
                readable.append(entry)
            except (FileNotFoundError, ValueError) as error:
                self.log(f"warning: the pool drops a success of {entry.task}: {error}")
                pool.remove_entries(self.store, [entry])
        return readable

    def sample(self, rng: np.random.Generator, count: int) -> Batch:
        """Returns `count` steps, for which each task is equally likely."""
        examples = []
        for task in rng.integers(len(self._steps), size=count):
            candidates = self._steps[task]
            examples.append(_take_step(*candidates[rng.integers(len(candidates))]))
        return jax.tree.map(lambda *rows: np.concatenate(rows), *examples)

    def compute_metrics(self) -> dict[str, float]:
        """Returns the pool's size, by metric name."""
        held = [success for kept in self.successes.values() for success in kept]
        steps = sum(len(success.useful) for success in held)
        metrics = {
            "episodes": len(held),
            "demonstrations": sum(x.entry.source != "self" for x in held),
            "steps": steps,
            "detours": sum(len(success.steps.tokens) for success in held) - steps,
            "mib": sum(success.nbytes for success in held) / MIB,
        }
        for task in self.run.envs.tasks:
            metrics[f"episodes/{task}"] = len(self.successes.get(task, ()))
        return metrics


def prepare_success(
    entry: PoolEntry,
    trajectory: Trajectory,
    history_length: int,
    encode: Encoder | None,
) -> Success:
    """Collates an episode, and finds the steps to clone.

    Args:
        entry: the episode's entry in the store.
        trajectory: the episode. If the policy produced it, its detours are not cloned.
        history_length: the number of screenshots that the policy sees.
        encode: replaces the screenshots by their features; None: they are kept.
    """
    # The policy is cloned at temperature 1, whatever it was sampled at.
    untempered = trajectory._replace(temperature=None)
    steps = collate([[untempered]], 0, screens=history_length)
    if encode is not None:
        steps = encode_screens(steps, encode)
    useful = np.arange(trajectory.length)
    if entry.source == "self":  # a demonstration is trusted to need all of its steps
        pages = [decode_page(trajectory.text_at(step)) for step in useful.tolist()]
        useful = useful[~find_detours(pages)]
    problem = hash_problem(trajectory.text, trajectory.images[0])
    return Success(entry, problem, steps, useful, trajectory.length)


def select_successes(
    entries: Sequence[PoolEntry],
    load: Callable[[PoolEntry], Success | None],
    capacity: float,
) -> list[Success]:
    """Returns the successes to keep of one task's `entries`, which are newest first.

    All demonstrations are kept. Of the policy's own successes, only the shortest for
    each problem is kept, and only if it is shorter than any demonstration of that
    problem. The policy's own successes take at most `capacity` bytes, newest first,
    except that one is always kept. `load` returns None for an entry that is to be
    skipped.
    """
    demonstrations = [x for e in entries if e.source != "self" and (x := load(e))]
    shortest: dict[str, int] = {}
    for demo in demonstrations:
        shortest[demo.problem] = min(
            demo.length, shortest.get(demo.problem, demo.length)
        )
    own: dict[str, Success] = {}
    size = 0
    for entry in entries:
        success = load(entry) if entry.source == "self" else None
        if success is None or success.length >= shortest.get(success.problem, np.inf):
            continue
        longer = own.get(success.problem)
        size += success.nbytes - (0 if longer is None else longer.nbytes)
        if own and longer is None and size > capacity:
            break
        own[success.problem] = success
        shortest[success.problem] = success.length
    return [*demonstrations, *own.values()]


def _take_step(episode: Batch, step: int) -> Batch:
    """Returns one step as a batch, with its history of screenshots and actions."""
    return gather_history(jax.tree.map(lambda x: x[step : step + 1], episode), episode)
