"""Finds the evaluation problems that also occurred in training, by content hash.

A held-out seed is not enough: a task with few problems repeats them under other seeds.
"""

import contextlib
from collections.abc import Sequence
from pathlib import Path

from jaxlab.rl.config import Envs, RLRun
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.env_cluster.local_rollout import plan_demonstrations
from jaxlab.rl.envs.api import copy_observation
from jaxlab.rl.envs.desktop.osworld_tasks import is_osworld, load_task
from jaxlab.rl.envs.elements import hash_problem
from jaxlab.rl.evaluation.report import Episode
from jaxlab.system import logs

logger = logs.get_logger(__name__)
Problem = tuple[str, int]
"""A task and a seed."""


def mark_seen(
    folder: str | Path, run: RLRun, episodes: Sequence[Episode], rehash: bool
) -> list[Episode]:
    """Sets each episode's `seen`: whether its problem also occurred in training.

    A problem on which every actor crashed counts as unseen. Set `rehash` if the
    evaluation ran in another browser than training did, whose pixels differ. The
    problems are then hashed again in the run's own environment.
    """
    if is_osworld(run.envs.id):
        return _mark_by_task_id(folder, run, episodes)
    scored = {(e.task, e.seed) for e in episodes if e.outcome != "crash"}
    hashes = {(e.task, e.seed): e.problem for e in episodes if e.problem and not rehash}
    trained, unrecorded = _read_training_problems(folder, run)
    tasks = {task for task, _ in scored}
    if unrecorded := {problem for problem in unrecorded if problem[0] in tasks}:
        logger.info(f"hashing {len(unrecorded)} problems that the run did not record")
    hashes |= _hash_by_reset(run.envs, unrecorded | (scored - set(hashes)))
    trained |= {hashes[problem] for problem in unrecorded}
    return [e._replace(seen=hashes.get((e.task, e.seed)) in trained) for e in episodes]


def _mark_by_task_id(
    folder: str | Path, run: RLRun, episodes: Sequence[Episode]
) -> list[Episode]:
    """Compares OSWorld's task ids, since its screens differ by their clock."""
    with Store(folder, run.store) as store:
        rows = store.database.query("SELECT DISTINCT task FROM trajectory")
    trained = {load_task(task)["id"] for (task,) in rows}
    return [e._replace(seen=load_task(e.task)["id"] in trained) for e in episodes]


def _read_training_problems(
    folder: str | Path, run: RLRun
) -> tuple[set[str], set[Problem]]:
    """Returns the recorded hashes, and the problems of releases that recorded none."""
    with Store(folder, run.store) as store:
        rows = store.database.query("SELECT task, seed, hash FROM problem")
        problems = set(store.database.query("SELECT task, seed FROM trajectory"))
    recorded = {(task, seed) for task, seed, _ in rows}
    if run.cloning.updates and (not rows or problems - recorded):
        tasks = (run.cloning.tasks or run.envs.tasks) + run.cloning.oversample_tasks
        problems.update((x.task, x.seed) for x in plan_demonstrations(run, tasks))
    return {digest for _, _, digest in rows}, problems - recorded


def _hash_by_reset(envs: Envs, problems: set[Problem]) -> dict[Problem, str]:
    if not problems:
        return {}
    hashes = {}
    with contextlib.closing(make_env(envs)) as env:
        for task, seed in sorted(problems):
            first = copy_observation(env.reset(seed=seed, options={"task": task})[0])
            hashes[task, seed] = hash_problem(first["text"], first["image"])
    return hashes
