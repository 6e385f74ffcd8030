"""Measures RL and DART's curation on tasks of many steps, with `jaxlab train`.

    python -m benchmarks.rl.curation > rl_curation.json
    python -m benchmarks.rl.curation --config examples/django_admin/train_admin.py

Each seed clones a few demonstrations (`start`). All its arms begin with those weights:

- curation: asynchronous RL with the config's curation, up to its `max_env_steps`;
- half: the same run, halfway;
- none: RL with all five techniques off. It also gets as many environment steps as the
  demonstrations have, since they fill the experience pool;
- cloning: behavior cloning on the demonstrations and every success of `curation`;
- demos: as much behavior cloning on the demonstrations alone.

Every arm runs the same evaluation episodes, greedily and with sampled actions. Those
whose problem's hash occurs in the training of any arm of the seed are excluded, and
counted. Differences are paired by seed, with 95 % t intervals. CPU time covers all
processes. Finished stages are kept in `--out`, so the same command resumes.
"""

import contextlib
import dataclasses
import json
import shutil
from collections import defaultdict
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Literal

import jax
from scipy import stats

from benchmarks.common.report import print_report
from benchmarks.rl.support.commands import measure_training
from benchmarks.rl.support.evaluation import (
    cache_json,
    log,
    open_results,
    summarize,
)
from jaxlab.cli import run_main
from jaxlab.config import AdamW, load, to_json
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.config import Cloning, RLRun, resolve_defaults
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.schema import TrajectoryRef
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert, run_rollouts
from jaxlab.rl.envs.elements import hash_problem
from jaxlab.rl.evaluation.evaluate import load_policy
from jaxlab.rl.training.update import clone_policy
from jaxlab.system.flags import parse_options
from jaxlab.training.program import use_compilation_cache

Arm = Literal["half", "curation", "none", "cloning", "demos"]
NO_CURATION = (
    *("--curation.no-dynamic-rollouts", "--curation.no-dynamic-length"),
    *("--curation.no-experience", "--curation.entropy-quantile", "0"),
    *("--curation.importance-cap", "None"),
)
TEMPERATURES = {"greedy": 0.0, "sampled": 1.0}
COMPARISONS = [("curation", x) for x in ("start", "none", "cloning", "demos")]
COMPARISONS += [("none", "start"), ("half", "none")]


@dataclass(frozen=True)
class Options:
    """Trains and evaluates each arm on several seeds, and prints JSON."""

    config: str = "gui_web"
    """the config to train; it needs cloning.updates and max_env_steps"""
    out: str = "runs/curation"
    """folder for runs and results; the same command resumes from it"""
    seeds: tuple[int, ...] = (1, 2, 3, 4, 5)
    """training seeds, fixed beforehand; the settings were chosen on seed 0"""
    arms: tuple[Arm, ...] = ("half", "curation", "none", "cloning", "demos")
    """the arms to evaluate besides the start"""
    episodes: int = 25
    """evaluation episodes per task"""
    first: int = 3_000_000
    """seed of the first evaluation episode; the settings were chosen on lower ones"""
    cloning_updates: int = 1000
    """optimizer steps of the arms cloning and demos"""


class Study:
    """Trains and evaluates the arms; each has a folder or file in that of its seed."""

    def __init__(self, options: Options, run: RLRun, env: Any, out: Path) -> None:
        self.options, self.run, self.env, self.out = options, run, env, out
        self.policy = run.policy.build(env.observation_space)
        self.act = jax.jit(self.policy.act)
        self.specs = [
            EpisodeSpec(index, task, options.first + index, limit=run.envs.max_steps)
            for task in run.envs.tasks
            for index in range(options.episodes)
        ]

    def train(self, seed: int, arm: str) -> Path:
        """Returns an arm's run folder, after training it from a copy of its parent."""
        folder = self.out / f"seed{seed}" / arm
        folder.parent.mkdir(exist_ok=True)
        cache_json(folder / "cost.json", partial(self._train, seed, arm, folder))
        return folder

    def _train(self, seed: int, arm: str, folder: Path) -> dict[str, Any]:
        flags, budget, minutes = ["--steps", 0], 0, 0.0
        if arm != "start":
            parent = self.train(seed, "half" if arm == "curation" else "start")
            minutes = json.loads((parent / "cost.json").read_text())["cpu_minutes"]
            copy_run(parent, folder)
            budget = (self.run.max_env_steps or 0) // (2 if arm == "half" else 1)
            if arm == "none":
                budget += sum(demo.length for demo in read_successes(parent))
            flags = ["--max-env-steps", budget, *NO_CURATION * (arm == "none")]
        flags += ["--seed", seed, "--keep-blobs", None]
        minutes += measure_training(self.options.config, folder, *flags)
        with Store(folder) as store:
            steps = queries.count_env_steps(store.database)
            latest = queries.latest_version(store.database)
        if latest is None or steps < budget:
            raise UserError(
                f"{folder} stopped at {steps} of {budget} environment steps; rerun to "
                "resume, or give the config more steps"
            )
        return {"cpu_minutes": minutes, "env_steps": steps, "updates": latest.step}

    def measure(self, seed: int, arm: str) -> dict[str, Any]:
        """Returns an arm's cost, training problems and evaluation episodes."""
        folder = self.train(
            seed, {"cloning": "curation", "demos": "start"}.get(arm, arm)
        )
        is_cloned = folder.name != arm
        source = self.train(seed, "start") if is_cloned else folder
        _, params, _ = load_policy(source, self.run, self.env.observation_space)
        cost = json.loads((folder / "cost.json").read_text())
        if is_cloned:
            optimizer = AdamW(lr=self.run.cloning.optimizer.lr, weight_decay=0.0)
            cloning = Cloning(self.options.cloning_updates, optimizer=optimizer)
            successes = read_successes(folder)
            for last, _ in clone_policy(cloning, self.policy, params, successes, seed):
                params = last
            cost = {"successes": len(successes), "updates": cloning.updates}
        with Store(folder) as store:
            problems = [x for (x,) in store.database.query("SELECT hash FROM problem")]
        row = {"cost": cost, "problems": problems}
        for name, temperature in TEMPERATURES.items():
            inputs = self.policy, params, [self.env], self.specs, jax.random.key(seed)
            episodes = run_rollouts(*inputs, temperature=temperature, act=self.act)
            row[name] = [
                (x.task, hash_problem(x.text, x.images[0]), x.reward >= 1)
                for x in episodes
            ]
            log(f"seed {seed}, {arm}, {name}: {fmean(x[2] for x in row[name]):.3f}")
        return row

    def measure_expert(self) -> dict[str, Any]:
        """Returns the expert's success rate and solution length, by task."""
        lengths = defaultdict(list)
        for episode in run_expert(self.policy, self.env, self.specs):
            if episode.reward >= 1:
                lengths[episode.task].append(episode.length)
        return {
            task: {"success": len(steps) / self.options.episodes, "steps": fmean(steps)}
            for task, steps in lengths.items()
        }


def copy_run(source: Path, target: Path) -> None:
    """Copies a run folder atomically, unless the target exists."""
    if not target.exists():
        partial_copy = target.with_suffix(".partial")
        ignore = shutil.ignore_patterns("cost.json")
        shutil.copytree(source, partial_copy, ignore=ignore, dirs_exist_ok=True)
        partial_copy.rename(target)


def read_successes(folder: Path) -> list[Trajectory]:
    """Returns a run's pooled demonstrations and successful rollouts."""
    with Store(folder) as store:
        rows = store.database.query(
            "SELECT path, sha256 FROM experience WHERE source != 'self' UNION"
            " SELECT path, sha256 FROM trajectory WHERE reward >= 1 ORDER BY path"
        )
        return [store.load(TrajectoryRef(0, 1.0, 0, *row)) for row in rows]


def score_unseen(episodes: list[Any], seen: set[str]) -> dict[str, Any]:
    """Returns the success on the (task, hash, success) episodes that are not `seen`."""
    unseen = [episode for episode in episodes if episode[1] not in seen]
    tasks = {}
    for task in dict.fromkeys(episode[0] for episode in episodes):
        if not (results := [success for name, _, success in unseen if name == task]):
            raise UserError(f"training saw every evaluation problem of {task}")
        tasks[task] = fmean(results)
    return {
        "success": fmean(tasks.values()),
        "tasks": tasks,
        "excluded": len(episodes) - len(unseen),
        "distinct_problems": len({episode[1] for episode in unseen}),
    }


def summarize_seeds(seeds: list[dict[str, Any]], decoding: str) -> dict[str, Any]:
    """Returns each arm's success over the seeds, and the paired differences."""
    rates = {arm: [x[arm][decoding]["success"] for x in seeds] for arm in seeds[0]}
    summary = {arm: summarize(values) for arm, values in rates.items()}
    for a, b in COMPARISONS:
        if a in rates and b in rates:
            gain = summarize([x - y for x, y in zip(rates[a], rates[b], strict=True)])
            if (n := len(seeds)) > 1:
                half = float(stats.t.ppf(0.975, n - 1)) * gain["sd"] / n**0.5
                gain["interval"] = [round(gain["mean"] + x, 4) for x in (-half, half)]
            summary[f"{a} - {b}"] = gain
    return summary


def measure_seed(study: Study, seed: int) -> dict[str, Any]:
    """Runs a seed's missing arms, and returns the results of all."""
    folder = study.out / f"seed{seed}"
    rows = {
        arm: cache_json(folder / f"{arm}.json", partial(study.measure, seed, arm))
        for arm in ("start", *study.options.arms)
    }
    seen = {problem for row in rows.values() for problem in row["problems"]}
    return {
        arm: row["cost"] | {x: score_unseen(row[x], seen) for x in TEMPERATURES}
        for arm, row in rows.items()
    }


def main(arguments: list[str]) -> None:
    """Runs the missing stages, and prints the report."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.curation")
    run = resolve_defaults(load(options.config))
    pool = run.curation.experience * run.curation.per_task * len(run.envs.tasks)
    if not (run.max_env_steps and run.cloning.updates) or run.cloning.episodes > pool:
        raise ConfigError(
            f"{options.config} needs max_env_steps, cloning.updates, and an experience "
            "pool that holds all of cloning.episodes"
        )
    use_compilation_cache()
    out = Path(options.out) / Path(options.config).stem
    settings = dataclasses.asdict(replace(options, out="", seeds=(), arms=()))
    open_results(out, [settings, to_json(run)])
    with contextlib.closing(make_env(run.envs)) as env:
        study = Study(options, run, env, out)
        expert = cache_json(out / "expert.json", study.measure_expert)
        seeds = [measure_seed(study, seed) for seed in options.seeds]
    report = {
        "benchmark": "rl_curation",
        "options": dataclasses.asdict(options),
        "expert": expert,
        "summary": {name: summarize_seeds(seeds, name) for name in TEMPERATURES},
        "seeds": dict(zip(options.seeds, seeds, strict=True)),
    }
    print_report(report, "flax")


if __name__ == "__main__":
    run_main(main)
