"""Measures RL, replay and DART's curation on tasks of many steps, with `jaxlab train`.

    python -m benchmarks.rl.curation --seeds 1 2 3 > rl_curation.json

Each seed clones a few demonstrations (`start`). All its arms begin with those weights:

- shipped: asynchronous RL as the config has it, up to its `max_env_steps`;
- replay_only: `shipped` without the policy gradient;
- dart: the paper's method alone, without replay, and with one problem in a group;
- no_rollouts, no_length, no_pool, no_entropy and no_importance: `shipped` without one
  part of DART's curation;
- start, and demos: thorough behavior cloning on the demonstrations alone;
- cloning: as much on the demonstrations and every success of `shipped`.

With `--temperatures`, each RL arm first tries every sampling temperature on seed 0 and
on other evaluation episodes, and keeps the best.

Every arm runs the same evaluation episodes. Those whose problem's hash occurs in the
training of any reported arm of the seed are excluded, and counted. Differences are
paired by seed, with 95 % t intervals. CPU time covers all processes that trained an
arm and its start.

Everything is kept in `--out`, also an interrupted run. So the same command resumes, and
one with more seeds, arms or decodings runs only what is missing. `--max-new` splits the
work over several invocations.
"""

import contextlib
import dataclasses
import json
import shutil
import time
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Literal

import jax

from benchmarks.common.report import print_report
from benchmarks.rl.support.cloning import clone_policy
from benchmarks.rl.support.commands import measure_training
from benchmarks.rl.support.evaluation import (
    cache_json,
    log,
    open_results,
    summarize,
    summarize_gain,
)
from benchmarks.rl.support.rollouts import run_rollouts
from jaxlab._compat import use_compilation_cache
from jaxlab.cli import run_main
from jaxlab.config import AdamW, load, to_json
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.config import Cloning, RLRun, resolve_defaults
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.schema import IS_SUCCESS, TrajectoryRef
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_expert
from jaxlab.rl.envs.elements import hash_problem
from jaxlab.rl.evaluation.evaluate import load_policy
from jaxlab.system.flags import parse_options

Decoding = Literal["greedy", "sampled"]
RL_FLAGS = {
    "shipped": (),
    "replay_only": ("--objective.no-policy-gradient",),
    "dart": ("--objective.replay", "0", "--curation.no-own-seeds"),
    "no_rollouts": ("--curation.no-dynamic-rollouts",),
    "no_length": ("--curation.no-dynamic-length",),
    "no_pool": ("--curation.no-experience",),
    "no_entropy": ("--curation.entropy-quantile", "0"),
    "no_importance": ("--curation.importance-cap", "None"),
}
TUNING_SEED = 0
FIRST_TUNING_EPISODE = 2_000_000
CLONED_RUNS = {"demos": "start", "cloning": "shipped"}
"""The arms of behavior cloning, and the runs whose successes they clone."""
TEMPERATURES = {"greedy": 0.0, "sampled": 1.0}
ARMS = ("start", *CLONED_RUNS, *RL_FLAGS)


@dataclass(frozen=True)
class Options:
    """Trains and evaluates each arm on several seeds, and prints JSON."""

    config: str = "gui_web"
    """the config to train; it needs cloning.updates and max_env_steps"""
    out: str = "runs/curation"
    """folder for runs and results; the same command resumes from it"""
    seeds: tuple[int, ...] = (1, 2, 3, 4, 5)
    """training seeds, fixed beforehand; the settings were chosen on seed 0"""
    arms: tuple[str, ...] = ("start", "shipped", "replay_only", "dart")
    """the arms to evaluate"""
    decodings: tuple[Decoding, ...] = ("greedy",)
    """how the evaluation chooses actions"""
    expert: bool = False
    """also evaluate the expert"""
    max_new: int | None = None
    """exit after this many arms that were not finished before; None: run them all"""
    episodes: int = 25
    """evaluation episodes per task"""
    first: int = 3_000_000
    """seed of the first evaluation episode; the settings were chosen on lower ones"""
    cloning_updates: int = 1000
    """optimizer steps of the arms cloning and demos"""
    temperatures: tuple[float, ...] = ()
    """sampling temperatures to choose from, for each RL arm; empty: the config's"""


class Study:
    """Trains and evaluates the arms; each has a folder or file in that of its seed."""

    def __init__(
        self, options: Options, run: RLRun, env: Any, out: Path, tuned: dict[str, float]
    ) -> None:
        self.options, self.run, self.env, self.out = options, run, env, out
        self.temperatures = tuned
        self.policy = run.policy.build(env.observation_space)
        self.act = jax.jit(self.policy.act)
        self.specs = [
            EpisodeSpec(index, task, options.first + index, limit=run.envs.max_steps)
            for task in run.envs.tasks
            for index in range(options.episodes)
        ]

    def result_path(self, seed: int, arm: str, decoding: str) -> Path:
        """Returns the file for the result of `measure`."""
        return self.out / f"seed{seed}" / f"{arm}-{decoding}.json"

    def train(self, seed: int, arm: str) -> Path:
        """Returns an arm's run folder, after training it from a copy of the start."""
        folder = self.out / f"seed{seed}" / arm
        folder.parent.mkdir(parents=True, exist_ok=True)
        cache_json(folder / "cost.json", partial(self._train, seed, arm, folder))
        return folder

    def _train(self, seed: int, arm: str, folder: Path) -> dict[str, Any]:
        flags = ["--steps", 0]
        budget = 0
        minutes = 0.0
        if arm != "start":
            start = self.train(seed, "start")
            minutes = read_cost(start)["cpu_minutes"]
            copy_run(start, folder)
            budget = self.run.max_env_steps or 0
            flags = ["--max-env-steps", budget, *RL_FLAGS[arm]]
            if arm in self.temperatures:
                flags += ["--rollout.temperature", self.temperatures[arm]]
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

    def measure(self, seed: int, arm: str, decoding: str) -> dict[str, Any]:
        """Returns an arm's cost, training problems and evaluation episodes."""
        folder = self.train(seed, CLONED_RUNS.get(arm, arm))
        source = self.train(seed, "start") if arm in CLONED_RUNS else folder
        _, params, _ = load_policy(source, self.run, self.env.observation_space)
        cost = read_cost(folder)
        if arm in CLONED_RUNS:
            began = time.process_time()
            optimizer = AdamW(lr=self.run.cloning.optimizer.lr, weight_decay=0.0)
            cloning = Cloning(self.options.cloning_updates, optimizer=optimizer)
            successes = read_successes(folder)
            for last, _ in clone_policy(cloning, self.policy, params, successes, seed):
                params = jax.block_until_ready(last)
            minutes = cost["cpu_minutes"] + (time.process_time() - began) / 60
            cost = {
                "cpu_minutes": minutes,
                "successes": len(successes),
                "updates": cloning.updates,
            }
        with Store(folder) as store:
            problems = [x for (x,) in store.database.query("SELECT hash FROM problem")]
        inputs = self.policy, params, self.env, self.specs, jax.random.key(seed)
        rollouts = run_rollouts(
            *inputs, temperature=TEMPERATURES[decoding], act=self.act
        )
        episodes = [
            (x.task, hash_problem(x.text, x.images[0]), x.is_success) for x in rollouts
        ]
        success = fmean(episode[2] for episode in episodes)
        minutes = cost["cpu_minutes"]
        log(f"seed {seed}, {arm}, {decoding}: {success:.3f}, {minutes:.1f} CPU minutes")
        return {"cost": cost, "problems": problems, "episodes": episodes}

    def measure_expert(self) -> dict[str, Any]:
        """Returns the expert's success rate and solution length, by task."""
        lengths = defaultdict(list)
        for episode in run_expert(self.policy, self.env, self.specs):
            if episode.is_success:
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


def read_cost(folder: Path) -> dict[str, Any]:
    """Returns the CPU minutes, environment steps and updates of a finished run."""
    return json.loads((folder / "cost.json").read_text())


def read_successes(folder: Path) -> list[Trajectory]:
    """Returns a run's demonstrations and successful rollouts."""
    with Store(folder) as store:
        rows = store.database.query(
            "SELECT path, sha256 FROM experience WHERE source != 'self' UNION"
            f" SELECT path, sha256 FROM trajectory WHERE {IS_SUCCESS} ORDER BY path"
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
    for arm in rates:
        if arm != "shipped" and "shipped" in rates:
            summary[f"shipped - {arm}"] = summarize_gain(rates["shipped"], rates[arm])
    return summary


def measure_missing(study: Study) -> bool:
    """Runs the arms without a result, up to `max_new`; returns whether none is left."""
    options = study.options
    missing = [
        (seed, arm, decoding)
        for seed in options.seeds
        for arm in options.arms
        for decoding in options.decodings
        if not study.result_path(seed, arm, decoding).exists()
    ]
    chosen = missing[: options.max_new]
    for stage in chosen:
        cache_json(study.result_path(*stage), partial(study.measure, *stage))
    if left := len(missing) - len(chosen):
        log(f"{left} arms are left; rerun the command to resume")
    return not left


def score_seed(study: Study, seed: int) -> dict[str, Any]:
    """Returns the cost and the success on unseen problems of a seed's arms."""
    rows = {
        (arm, decoding): json.loads(study.result_path(seed, arm, decoding).read_text())
        for arm in study.options.arms
        for decoding in study.options.decodings
    }
    seen = {problem for row in rows.values() for problem in row["problems"]}
    results = defaultdict(dict)
    for (arm, decoding), row in rows.items():
        results[arm] |= row["cost"] | {decoding: score_unseen(row["episodes"], seen)}
    return results


def try_temperature(
    options: Options, run: RLRun, env: Any, out: Path, temperature: float
) -> dict[str, float]:
    """Returns each RL arm's greedy success at a temperature, on the tuning seed."""
    tuning = dataclasses.replace(options, first=FIRST_TUNING_EPISODE)
    tuned = {arm: temperature for arm in options.arms if arm in RL_FLAGS}
    study = Study(tuning, run, env, out / f"temperature{temperature}", tuned)
    successes = {}
    for arm in tuned:
        stage = TUNING_SEED, arm, "greedy"
        row = cache_json(study.result_path(*stage), partial(study.measure, *stage))
        successes[arm] = score_unseen(row["episodes"], set(row["problems"]))["success"]
    return successes


def choose_temperatures(tuning: dict[float, dict[str, float]]) -> dict[str, float]:
    """Returns each arm's best temperature; the first one in a tie."""
    arms = {arm for successes in tuning.values() for arm in successes}
    return {arm: max(tuning, key=lambda x: tuning[x][arm]) for arm in sorted(arms)}


def check_config(options: Options, run: RLRun) -> None:
    """Raises ConfigError if the config does not allow the chosen arms."""
    if unknown := set(options.arms) - set(ARMS):
        raise ConfigError(f"--arms has {sorted(unknown)}; choose from {ARMS}")
    if not (run.max_env_steps and run.cloning.updates and run.objective.replay):
        raise ConfigError(
            f"{options.config} needs max_env_steps, cloning.updates and "
            "objective.replay"
        )


def main(arguments: list[str]) -> None:
    """Runs the missing arms, and prints the report once all are finished."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.curation")
    run = resolve_defaults(load(options.config))
    check_config(options, run)
    use_compilation_cache()
    out = Path(options.out) / Path(options.config).stem
    settings = [options.episodes, options.first, options.cloning_updates]
    settings.append(options.temperatures)
    open_results(out, [settings, to_json(run)])
    with contextlib.closing(make_env(run.envs)) as env:
        tuning = {
            x: try_temperature(options, run, env, out, x) for x in options.temperatures
        }
        study = Study(options, run, env, out, choose_temperatures(tuning))
        if not measure_missing(study):
            return
        expert = None
        if options.expert:
            expert = cache_json(out / "expert.json", study.measure_expert)
    seeds = [score_seed(study, seed) for seed in options.seeds]
    report = {
        "benchmark": "rl_curation",
        "options": dataclasses.asdict(options),
        "expert": expert,
        "tuning": tuning,
        "temperatures": study.temperatures,
        "summary": {name: summarize_seeds(seeds, name) for name in options.decodings},
        "cpu_minutes": {
            arm: summarize([seed[arm]["cpu_minutes"] for seed in seeds])
            for arm in seeds[0]
        },
        "seeds": dict(zip(options.seeds, seeds, strict=True)),
    }
    print_report(report, "flax")


if __name__ == "__main__":
    run_main(main)
