"""Measures how much RL improves tasks that have no demonstrations.

    python -m benchmarks.rl.without_expert > rl_teaches.json
    python -m benchmarks.rl.without_expert --web --out runs/teaches_web > web.json

A policy is cloned on some tasks (`configs/gui_teach.py`; MiniWoB++ with `--web`). It
then trains on all tasks with synchronous DART, for a fixed number of environment steps.
The held-back tasks never get an expert trajectory.

The same held-out episodes are run before and after RL, both sampled and greedy. A gain
is one seed's mean over the held-back tasks. Seeds run in parallel, and results are
cached in `--out`, so the same command resumes. `cpu_s` excludes browser time.
"""

import dataclasses
import json
import os
import statistics
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import jax

from benchmarks.rl.support.evaluation import (
    evaluate,
    expert_demos,
    log,
    make_envs,
    open_results,
    summarize,
    versions,
)
from benchmarks.rl.support.lockstep import train
from jaxlab.cli import run_main
from jaxlab.config import load, to_json
from jaxlab.rl.config import RLRun
from jaxlab.rl.rollout_service.weight_store import load_weights, save_weights
from jaxlab.rl.training.update import build_learner, clone_policy
from jaxlab.system import allocator
from jaxlab.system.files import write_text
from jaxlab.system.flags import parse_options
from jaxlab.training.program import use_compilation_cache

TEMPERATURES = {"sampled": 1.0, "greedy": 0.0}
"""Evaluation temperatures."""
WEB = "configs/gui_teach_web.py"


@dataclass(frozen=True)
class Options:
    """Measures the gain from RL on tasks without an expert, and prints JSON."""

    out: str = "runs/teaches"
    """folder for results; the same command resumes from it"""
    config: str = "configs/gui_teach.py"
    """the run; its cloning.tasks have an expert"""
    web: bool = False
    """use configs/gui_teach_web.py instead: MiniWoB++ tasks in a browser"""
    seeds: int = 3
    """number of runs"""
    actions: int = 40000
    """environment steps per run"""
    held_out: int = 100
    """evaluation episodes per task"""
    envs: int = 8
    """number of environments, stepped as one batch"""
    lr: float | None = None
    """learning rate of the updates; None: the config's"""
    jobs: int | None = None
    """parallel runs; None: one per CPU"""
    own_seeds: bool = False
    """sets curation.own_seeds"""
    dynamic_tasks: bool = False
    """sets curation.dynamic_tasks"""


def base(options: Options, seed: int) -> RLRun:
    """Returns the base run for a seed."""
    run: RLRun = load(WEB if options.web else options.config)
    if options.lr is not None:
        optimizer = dataclasses.replace(run.optimizer, lr=options.lr)
        run = dataclasses.replace(run, optimizer=optimizer)
    curation = dataclasses.replace(
        run.curation, own_seeds=options.own_seeds, dynamic_tasks=options.dynamic_tasks
    )
    return dataclasses.replace(run, seed=seed, curation=curation)


def evaluate_all(
    run: RLRun, policy: Any, params: Any, envs: Any, options: Options
) -> Any:
    """Returns the held-out success rates by decoding mode and task."""
    act = jax.jit(policy.act)
    return {
        decoding: evaluate(
            policy,
            act,
            params,
            envs,
            run.envs.tasks,
            options.held_out,
            temperature=temperature,
        )
        for decoding, temperature in TEMPERATURES.items()
    }


def clone_initial_policy(options: Options, seed: int) -> dict[str, Any]:
    """Clones and evaluates the initial policy, and saves its weights."""
    use_compilation_cache()
    file = Path(options.out) / f"start-{seed}.json"
    if file.exists():
        return json.loads(file.read_text())
    run, spent = base(options, seed), time.process_time()
    envs = make_envs(run, options.envs)
    policy = run.policy.build(envs[0].observation_space)
    params = policy.init(jax.random.key(seed))
    for last, _ in clone_policy(
        run.cloning, policy, params, expert_demos(policy, run), seed
    ):
        params = last
    row = {
        "seed": seed,
        "cpu_s": round(time.process_time() - spent, 1),
        "sha256": save_weights(file.with_suffix(".safetensors"), params),
        "success": evaluate_all(run, policy, params, envs, options),
    }
    write_text(file, json.dumps(row))
    for env in envs:
        env.close()
    return row


def measure(options: Options, seed: int, sha256: str) -> dict[str, Any]:
    """Trains with one seed, and returns its row of results."""
    use_compilation_cache()
    file = Path(options.out) / f"trained-{seed}.json"
    if file.exists():
        return json.loads(file.read_text())
    run, spent = base(options, seed), time.process_time()
    envs = make_envs(run, options.envs)
    policy = run.policy.build(envs[0].observation_space)
    shapes = jax.eval_shape(policy.init, jax.random.key(0))
    weights = Path(options.out) / f"start-{seed}.safetensors"
    learner = build_learner(run, policy)
    state = learner.init(load_weights(weights, sha256, shapes))
    per_task, curve, actions = run.curation.per_task, [], 0
    few = dataclasses.replace(
        run.cloning, again=(), episodes=per_task * len(run.cloning.tasks)
    )
    demos = expert_demos(policy, dataclasses.replace(run, cloning=few))
    totals = dict.fromkeys(("updates", "groups", "rejected", "injected"), 0)
    rounds = train(run, policy, learner, state, envs, demos)
    while actions < options.actions:
        state, metrics, actions = next(rounds)
        totals["updates"] += "loss" in metrics
        for key in ("groups", "rejected", "injected"):
            totals[key] += int(metrics[key])
        kept = ("sampled_success", "entropy", "grad_norm", "kl", "weight")
        curve.append(
            {"actions": actions}
            | {key: round(metrics[key], 4) for key in kept if key in metrics}
        )
        if len(curve) % 10 == 0:
            log(f"seed {seed}: {totals} {curve[-1]}")
    row = {
        "seed": seed,
        "actions": actions,
        **totals,
        "cpu_s": round(time.process_time() - spent, 1),
        "success": evaluate_all(run, policy, state.params, envs, options),
        "curve": curve[:: max(len(curve) // 20, 1)],
    }
    write_text(file, json.dumps(row))
    for env in envs:
        env.close()
    return row


def mean(success: dict[str, Any], tasks: list[str]) -> float:
    """Returns the mean success rate over tasks."""
    return statistics.fmean(success[task]["success"] for task in tasks)


def main(arguments: list[str]) -> None:
    """Runs the benchmark and prints the results as JSON."""
    prog = "python -m benchmarks.rl.without_expert"
    options = parse_options(Options, arguments, prog)
    run = base(options, 0)
    groups = {
        "held_back": [t for t in run.envs.tasks if t not in run.cloning.tasks],
        "shown": list(run.cloning.tasks),
    }
    # The pool's processes read this when they start computing: one thread each.
    os.environ["XLA_FLAGS"] = (
        "--xla_cpu_multi_thread_eigen=false intra_op_parallelism_threads=1"
    )
    os.environ.update(allocator.tuned_environment(os.environ) or {})
    settings = [to_json(run), options.actions, options.held_out, options.envs]
    open_results(Path(options.out), settings)
    with ProcessPoolExecutor(options.jobs, get_context("spawn")) as pool:
        seeds = range(options.seeds)
        starts = list(pool.map(clone_initial_policy, [options] * options.seeds, seeds))
        hashes = [start["sha256"] for start in starts]
        rows = list(pool.map(measure, [options] * options.seeds, seeds, hashes))

    def gains(decoding: str, tasks: list[str]) -> dict[str, Any]:
        return summarize(
            [
                mean(row["success"][decoding], tasks)
                - mean(starts[row["seed"]]["success"][decoding], tasks)
                for row in rows
            ]
        )

    report = {
        "benchmark": "rl_teaches",
        "machine": {"cores": os.cpu_count(), "load": os.getloadavg()[0]},
        "versions": versions(),
        "options": dataclasses.asdict(options),
        "tasks": groups,
        "imitation": {
            decoding: {
                subset: summarize(
                    [mean(initial["success"][decoding], tasks) for initial in starts]
                )
                for subset, tasks in groups.items()
            }
            for decoding in TEMPERATURES
        },
        "gain": {
            decoding: {
                subset: gains(decoding, tasks) for subset, tasks in groups.items()
            }
            for decoding in TEMPERATURES
        },
        "starts": starts,
        "rows": rows,
    }
    json.dump(report, sys.stdout, indent=2)
    print()


if __name__ == "__main__":
    run_main(main)
