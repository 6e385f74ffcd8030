"""Environments, demonstrations and evaluation for the learning benchmarks."""

import json
import platform
import statistics
import sys
from collections.abc import Callable, Iterable, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any

import gymnasium
import jax
import numpy as np

from jaxlab.errors import ConfigError
from jaxlab.rl.algorithm.intervals import wilson_interval
from jaxlab.rl.config import FIRST_EVAL_SEED, RLRun
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.env_cluster.local_rollout import (
    EpisodeSpec,
    collect_demonstrations,
    run_rollouts,
)
from jaxlab.rl.policies.api import Policy
from jaxlab.system.files import write_text


def make_envs(run: RLRun, count: int) -> list[gymnasium.Env]:
    """Creates `count` of the run's environments."""
    return [make_env(run.envs) for _ in range(count)]


def expert_demos(policy: Policy, run: RLRun) -> list[Trajectory]:
    """Collects the run's expert demonstrations."""
    tasks = (run.cloning.tasks or run.envs.tasks) + run.cloning.again
    count = run.cloning.episodes
    envs = make_envs(run, run.envs.slots)
    demos = list(
        collect_demonstrations(
            policy,
            envs,
            tasks,
            count,
            run.seed,
            limit=run.envs.max_steps,
            max_seed=FIRST_EVAL_SEED,
        )
    )
    for env in envs:
        env.close()
    return demos


def versions() -> dict[str, str]:
    """Returns the package versions that affect the results."""
    names = {name: version(name) for name in ("jax", "flax", "numpy")}
    return {"python": platform.python_version()} | names


def evaluate(
    policy: Policy,
    act: Any,
    params: Any,
    envs: Sequence[gymnasium.Env],
    tasks: Iterable[str],
    episodes: int,
    *,
    temperature: float = 0.0,
    shuffled: bool = False,
) -> dict[str, Any]:
    """Returns held-out success rates by task, with 95 % Wilson intervals."""
    specs = [
        EpisodeSpec(index, task, FIRST_EVAL_SEED + index)
        for task in tasks
        for index in range(episodes)
    ]
    rewards: dict[str, list[float]] = {}
    for traj in run_rollouts(
        policy,
        params,
        envs,
        specs,
        jax.random.key(1),
        temperature=temperature,
        options={"shuffled": shuffled},
        act=act,
    ):
        assert traj.seed >= FIRST_EVAL_SEED
        rewards.setdefault(traj.task, []).append(traj.reward)
    result = {}
    for task in sorted(rewards):
        low, high = wilson_interval(int(sum(rewards[task])), len(rewards[task]))
        result[task] = {
            "success": round(float(np.mean(rewards[task])), 4),
            "low": round(low, 4),
            "high": round(high, 4),
        }
    return result


def summarize(values: list[float]) -> dict[str, Any]:
    """Returns the mean, the sample standard deviation and the values."""
    return {
        "mean": round(statistics.fmean(values), 4),
        "sd": round(statistics.stdev(values), 4) if len(values) > 1 else None,
        "values": [round(value, 4) for value in values],
    }


def cache_json(path: Path, compute: Callable[[], Any]) -> Any:
    """Returns the JSON at `path`, after computing and writing it if it is missing."""
    if not path.exists():
        write_text(path, json.dumps(compute()))
    return json.loads(path.read_text())


def open_results(folder: Path, settings: object) -> None:
    """Creates a folder of results; raises ConfigError if it has other settings."""
    folder.mkdir(parents=True, exist_ok=True)
    stored = cache_json(folder / "options.json", lambda: settings)
    if stored != json.loads(json.dumps(settings)):
        raise ConfigError(f"{folder} has runs with other options; give another --out")


def log(line: str) -> None:
    """Prints a progress line to stderr."""
    print(line, file=sys.stderr, flush=True)
