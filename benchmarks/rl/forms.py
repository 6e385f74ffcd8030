"""Measures where DART's policy gradient and its curation pay, without a browser.

    python -m benchmarks.rl.forms > rl_forms.json

Every arm clones four demonstrations of each long form (see `support/form_env.py`), and
then trains a linear head for each page through the asynchronous system:

- On the three longest forms:
  - gradient: the whole objective, with replay and an entropy bonus on the groups;
  - replay: replay alone, with the best of 16 settings;
  - shuffled: `gradient` with each group's rewards shuffled, as a control;
  - no_rollouts, no_length, no_pool, no_entropy and no_importance: `gradient` without
    one part of curation.
- On all forms, where a mistake leads to a dead end, without replay: curation, and
  no_curation.

Both settings were searched for, on seeds below 10, as ones in which the method helps.
Success is greedy, on problems whose seeds training never draws. Differences are paired
by seed, with 95 % t intervals.

Finished runs are kept in `--out`, so the same command resumes, and one with more seeds
or arms runs only what is missing.
"""

import dataclasses
import json
import os
import shutil
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.common.report import print_report
from benchmarks.rl.support.evaluation import (
    cache_json,
    log,
    open_results,
    summarize,
    summarize_gain,
)
from benchmarks.rl.support.form_env import DEPTHS, FormEnv, make_form
from jaxlab.cli import run_main
from jaxlab.config import AdamW, Checkpoint, to_json
from jaxlab.errors import ConfigError
from jaxlab.rl.config import Cloning, Curation, Envs, Objective, RLRun, Rollout
from jaxlab.rl.seeds import FIRST_EVAL_SEED
from jaxlab.system.flags import parse_options

# Whatever needs jax is imported in functions, since each env host imports this module.

DEMONSTRATIONS = 4
EVAL_PROBLEMS = 200
"""Per task, like `DEMONSTRATIONS`."""
PARTS: dict[str, dict[str, Any]] = {
    "rollouts": {"dynamic_rollouts": False},
    "length": {"dynamic_length": False},
    "pool": {"experience": False},
    "entropy": {"entropy_quantile": 0.0},
    "importance": {"importance_cap": None},
}
"""The parts of curation, and the settings that turn each off."""
COMPARISONS = [
    ("gradient", "replay"),
    ("gradient", "shuffled"),
    ("curation", "no_curation"),
    *(("gradient", f"no_{part}") for part in PARTS),
]
ARMS = tuple(dict.fromkeys(arm for pair in COMPARISONS for arm in pair))


@dataclass(frozen=True)
class Options:
    """Trains and evaluates each arm on several seeds, and prints JSON."""

    out: str = "runs/forms"
    """folder for runs and results; the same command resumes from it"""
    seeds: tuple[int, ...] = tuple(range(11, 21))
    """training seeds, fixed beforehand"""
    arms: tuple[str, ...] = ARMS
    """the arms to run"""
    scale: float = 1.0
    """factor on every arm's environment steps"""


def make_adam(lr: float, **options: Any) -> AdamW:
    """Returns Adam at a constant learning rate."""
    return AdamW(lr=lr, weight_decay=0.0, schedule="constant", warmup=0, **options)


def make_base_run(tasks: tuple[str, ...], dead_ends: bool) -> RLRun:
    """Returns the settings that all arms share."""
    from benchmarks.rl.support.form_policy import FormPolicy

    return RLRun(
        steps=100_000,
        policy=FormPolicy(),
        envs=Envs(
            id=f"{FormEnv.__module__}:FormEnv",
            tasks=tasks,
            hosts=1,
            slots=16,
            max_steps=30,
            arguments={"dead_ends": dead_ends},
        ),
        cloning=Cloning(
            updates=40, episodes=DEMONSTRATIONS * len(tasks), optimizer=make_adam(0.04)
        ),
        rollout=Rollout(workers=1, buckets=(16,)),
        checkpoint=Checkpoint(every=100),
        loggers=("jsonl",),
        monitor=False,
    )


def make_replay_arms() -> dict[str, RLRun]:
    """Returns the arms of the whole objective, and of it without one part."""
    base = make_base_run(("form8", "form10", "form12"), dead_ends=False)
    gradient = replace(
        base,
        max_env_steps=12_000,
        curation=Curation(n_max=4, max_rejected=8, own_seeds=True),
        objective=Objective(beta=0.0, entropy=0.15, replay=64),
        optimizer=make_adam(0.04),
    )
    replay = replace(
        gradient,
        cloning=replace(base.cloning, entropy=0.25),
        # This holds the latest 24 successes of a task, or about that many.
        objective=Objective(
            beta=0.0, replay=16, replay_mib=0.05, policy_gradient=False
        ),
        optimizer=make_adam(0.1, b2=0.999),
    )
    arms = {"gradient": gradient, "shuffled": gradient, "replay": replay}
    for name, off in PARTS.items():
        arms[f"no_{name}"] = turn_off(gradient, off)
    return arms


def turn_off(run: RLRun, settings: dict[str, Any]) -> RLRun:
    """Returns a run with other settings of its curation."""
    return replace(run, curation=replace(run.curation, **settings))


def make_curation_arms() -> dict[str, RLRun]:
    """Returns the arms that train without replay, with curation and without."""
    curation = replace(
        make_base_run(tuple(DEPTHS), dead_ends=True),
        max_env_steps=30_000,
        groups=2,
        curation=Curation(max_rejected=4),
        objective=Objective(beta=0.0, passes=3),
        optimizer=make_adam(3.0, b2=0.999, eps=0.1),
    )
    everything_off = {k: v for part in PARTS.values() for k, v in part.items()}
    return {"curation": curation, "no_curation": turn_off(curation, everything_off)}


def evaluate_greedily(run: RLRun) -> dict[str, float]:
    """Returns the success of a run's last weights on new problems, by task."""
    from benchmarks.rl.support.form_policy import compute_logits
    from jaxlab.rl.evaluation.evaluate import load_policy

    _, params, _ = load_policy(run.out, run, FormEnv().observation_space)
    success = {}
    for task in run.envs.tasks:
        forms = [make_form(task, FIRST_EVAL_SEED + i) for i in range(EVAL_PROBLEMS)]
        # An episode succeeds if every page of the solution gets the right action.
        pages = np.concatenate([form.tokens[:-1] for form in forms])
        solutions = np.stack([form.solution for form in forms])
        actions = np.argmax(compute_logits(params, pages), 1).reshape(solutions.shape)
        success[task] = float((actions == solutions).all(1).mean())
    return success


def describe_training(run: RLRun) -> dict[str, float]:
    """Returns a run's length, and how often each part of curation took effect."""
    from jaxlab.rl.data_manager import queries
    from jaxlab.rl.data_manager.store import Store

    with Store(run.out) as store:
        steps = queries.count_env_steps(store.database)
        shares = queries.curation_shares(store.database, run.curation.n_max)
    lines = Path(run.out, "metrics.jsonl").read_text().splitlines()
    rows = [json.loads(line) for line in lines]
    figures = {"env_steps": steps, "updates": rows[-1]["step"]}
    for name in "kept", "weight", "lag_mean":
        if values := [row[f"rl/{name}"] for row in rows if f"rl/{name}" in row]:
            figures[name] = fmean(values)
    return figures | shares


def measure_arm(arm: str, run: RLRun) -> dict[str, Any]:
    """Trains and evaluates one run, from its start."""
    from benchmarks.rl.support.commands import count_cpu_seconds
    from benchmarks.rl.support.form_policy import shuffling_trainer
    from jaxlab.rl.launch import EntryPoints, train

    mains = (
        EntryPoints(learner=shuffling_trainer) if arm == "shuffled" else EntryPoints()
    )
    # A killed run would resume with fewer updates for its environment steps.
    shutil.rmtree(run.out, ignore_errors=True)
    began = count_cpu_seconds()
    # One process coordinates all runs, which saves its start-up.
    train(run, log_fn=lambda line: None, mains=mains)
    seconds = count_cpu_seconds() - began
    figures = describe_training(run)
    tasks = evaluate_greedily(run)
    success = fmean(tasks.values())
    log(f"seed {run.seed}, {arm}: {success:.3f}, {seconds:.0f} CPU seconds")
    return {"success": success, "cpu_seconds": seconds, **figures, "tasks": tasks}


def summarize_arm(results: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns an arm's success on each seed, and the means of its other figures."""
    names = [name for name in results[0] if name not in ("success", "tasks")]
    means = {name: round(fmean(x[name] for x in results), 3) for name in names}
    return {"success": summarize([x["success"] for x in results]), **means}


def main(arguments: list[str]) -> None:
    """Runs the missing arms, seed by seed, and prints the report."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.forms")
    if unknown := set(options.arms) - set(ARMS):
        raise ConfigError(f"--arms has {sorted(unknown)}; choose from {ARMS}")
    # The runs have the same small programs, which the cache would otherwise skip.
    cache = Path(options.out, "compiled").absolute()
    os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", str(cache))
    os.environ.setdefault("JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS", "0")
    os.environ.setdefault("JAX_PLATFORMS", "cpu")
    runs = make_replay_arms() | make_curation_arms()
    results: dict[str, list[Any]] = {arm: [] for arm in options.arms}
    for seed in options.seeds:
        for arm in options.arms:
            steps = round(options.scale * (runs[arm].max_env_steps or 0))
            run = replace(runs[arm], max_env_steps=steps)
            folder = Path(options.out, arm)
            open_results(folder, to_json(run))
            run = replace(run, seed=seed, out=str(folder / f"seed{seed}"))
            measure = partial(measure_arm, arm, run)
            results[arm].append(cache_json(folder / f"seed{seed}.json", measure))
    success = {arm: [x["success"] for x in rows] for arm, rows in results.items()}
    report = {
        "benchmark": "rl_forms",
        "options": dataclasses.asdict(options),
        "arms": {arm: summarize_arm(rows) for arm, rows in results.items()},
        "gains": {
            f"{a} - {b}": summarize_gain(success[a], success[b])
            for a, b in COMPARISONS
            if a in success and b in success
        },
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
