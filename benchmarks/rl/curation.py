"""Ablation of DART's curation, in conditions under which each technique acts.

    python -m benchmarks.rl.curation > rl_curation.json

One policy trains on six Pix tasks of mixed difficulty, with 30-step limits and rollout
weights that are 8 updates stale. It starts from `gui_teach`'s behavior cloning, which
covers only two of the tasks, and keeps that config's optimizer and objective. As in the
paper, all runs share one initial policy, and the pool starts with expert successes.

The arms are `all`, each technique disabled (`-length`, ...), `none`, and jaxlab's two
additions enabled (`+dynamic_tasks`, `+own_seeds`). Each gets the same CPU time, without
compilation, so a technique that saves actions gains updates. Runs are then scored on
the same held-out episodes, with sampled actions. `minus_all` is paired by seed, with a
95 % t interval. `acts` has the fractions of groups shrunk, rollouts truncated by the
dynamic cap, trained groups with a pooled success and steps dropped for low entropy, and
1 minus the mean importance weight.

Every finished run is kept in `--out`, so the same command resumes. Processes with
different `--seeds` can share that folder once it has the initial policy.
"""

import dataclasses
import functools
import json
import os
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
from scipy import stats

from benchmarks.rl.support.evaluation import (
    cache_json,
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
from jaxlab.errors import ConfigError
from jaxlab.rl.config import Cloning, Curation, Envs, RLRun
from jaxlab.rl.policies.api import Learner
from jaxlab.rl.rollout_service.weight_store import load_weights, save_weights
from jaxlab.rl.training.update import build_learner, clone_policy
from jaxlab.system.flags import parse_options
from jaxlab.training.program import use_compilation_cache

TASKS = ("click", "enter", "radio", "tab", "color", "choose")
MAX_STEPS = 30
OFF: dict[str, Any] = {
    "rollouts": {"dynamic_rollouts": False},
    "length": {"dynamic_length": False},
    "experience": {"experience": False},
    "entropy": {"entropy_quantile": 0.0},
    "importance": {"importance_cap": None},
}
"""The config overrides that disable each technique."""
ARMS = {
    "all": Curation(),
    **{f"-{name}": Curation(**off) for name, off in OFF.items()},
    "none": Curation(**{k: v for off in OFF.values() for k, v in off.items()}),
    "+dynamic_tasks": Curation(dynamic_tasks=True),
    "+own_seeds": Curation(own_seeds=True),
}


@dataclass(frozen=True)
class Options:
    """Runs the curation ablation and prints JSON."""

    out: str = "runs/curation"
    """folder for results; the same command resumes from it"""
    seeds: tuple[int, ...] = (0, 1, 2, 3, 4)
    """each arm runs once with each"""
    arms: str = ""
    """comma-separated arm names besides `all`; empty: every arm"""
    seconds: float = 100.0
    """CPU seconds of RL per run"""
    staleness: int = 8
    """updates by which the rollout weights trail the trainer's"""
    held_out: int = 64
    """evaluation episodes per task"""
    config: str = "configs/gui_teach.py"
    """supplies the policy, its behavior cloning, the optimizer and the objective"""


class Study:
    """The configuration, environments and compiled programs that all runs share."""

    def __init__(self, options: Options) -> None:
        base: RLRun = load(options.config)
        self.options, self.base = options, base
        self.run = dataclasses.replace(
            base,
            envs=Envs(
                tasks=TASKS, max_steps=MAX_STEPS, arguments={"max_steps": MAX_STEPS}
            ),
            cloning=Cloning(episodes=len(TASKS) * base.curation.per_task),
        )
        # Few, because idle environments pad the batch while the last episode finishes.
        self.envs = make_envs(self.run, 4)
        self.policy = base.policy.build(self.envs[0].observation_space)
        self.act = jax.jit(self.policy.act)
        self.compile_s = 0.0
        self._learners: dict[Curation, Learner] = {}

    def evaluate(self, params: Any, episodes: int) -> dict[str, float]:
        """Returns the held-out success rate of each task."""
        inputs = (
            self.policy,
            self.act,
            jax.device_put(jax.device_get(params)),
            self.envs,
        )
        result = evaluate(*inputs, TASKS, episodes, temperature=1.0)
        return {task: result[task]["success"] for task in TASKS}

    def clone(self, path: Path) -> dict[str, Any]:
        """Clones the initial policy, saves it at `path` and evaluates it."""
        start, demos = time.process_time(), expert_demos(self.policy, self.base)
        params = self.policy.init(jax.random.key(0))
        for last, _ in clone_policy(self.base.cloning, self.policy, params, demos, 0):
            params = last
        return {
            "sha256": save_weights(path, params),
            "tasks": self.evaluate(params, self.options.held_out),
            "total_cpu_s": round(time.process_time() - start, 1),
        }

    def learner(self, curation: Curation) -> Learner:
        """Returns an arm's learner, which adds its compilation time to `compile_s`."""
        curation = Curation(  # all that an update depends on
            entropy_quantile=curation.entropy_quantile,
            importance_cap=curation.importance_cap,
        )
        if curation not in self._learners:
            run = dataclasses.replace(self.run, curation=curation)
            learner = build_learner(run, self.policy)
            update = self._compile_first(learner.update)
            self._learners[curation] = learner._replace(update=update)
        return self._learners[curation]

    def _compile_first(self, update: Callable[..., Any]) -> Callable[..., Any]:
        compiled_sizes = set()

        def compile_and_update(state: Any, batch: Any) -> Any:
            if len(batch.tokens) not in compiled_sizes:
                start = time.process_time()
                # Twice, as an updated state may have other types than the initial one.
                copy, _ = update(jax.tree.map(jnp.copy, state), batch)
                jax.block_until_ready(update(copy, batch))
                compiled_sizes.add(len(batch.tokens))
                self.compile_s += time.process_time() - start
            return update(state, batch)

        return compile_and_update

    def measure(self, params: Any, arm: str, seed: int) -> dict[str, Any]:
        """Trains one arm with one seed, and returns its row of results."""
        options, begun = self.options, time.process_time()
        run = dataclasses.replace(self.run, seed=seed, curation=ARMS[arm])
        learner, demos = self.learner(run.curation), expert_demos(self.policy, run)
        state, totals = learner.init(params), Counter[str]()
        self.evaluate(params, 1)  # compiles the policy
        rounds = train(
            run, self.policy, learner, state, self.envs, demos, options.staleness
        )
        start = time.process_time() - self.compile_s
        while (spent := time.process_time() - self.compile_s - start) < options.seconds:
            state, metrics, totals["actions"] = next(rounds)
            totals.update({**metrics, "updates": "loss" in metrics})
        tasks = self.evaluate(state.params, options.held_out)
        updates = max(totals["updates"], 1)
        acts = {
            "rollouts": totals["shrunk"] / (totals["groups"] + totals["rejected"]),
            "length": totals["capped"] / totals["rollouts"],
            "experience": totals["injected"] / max(totals["groups"], 1),
            "entropy": 1 - totals["steps"] / max(totals["batch_steps"], 1),
            "importance": 1 - totals["weight"] / updates,
        }
        return {
            "arm": arm,
            "seed": seed,
            "success": statistics.fmean(tasks.values()),
            "tasks": tasks,
            "acts": acts,
            "mismatch": totals["mismatch"] / updates,
            **{name: totals[name] for name in ("updates", "rollouts", "actions")},
            "cpu_s": round(spent, 1),
            "total_cpu_s": round(time.process_time() - begun, 1),
        }


def summarize_arm(rows: list[Any], baseline: list[Any]) -> dict[str, Any]:
    """Returns an arm's means over seeds, and its paired difference from `all`."""
    pairs = zip(rows, baseline, strict=True)
    difference = summarize([a["success"] - b["success"] for a, b in pairs])
    if difference["sd"] is not None:
        half = stats.t.ppf(0.975, len(rows) - 1) * difference["sd"] / len(rows) ** 0.5
        difference["interval"] = [
            round(difference["mean"] + x, 4) for x in (-half, half)
        ]
    return {
        "success": summarize([row["success"] for row in rows]),
        "minus_all": difference,
        "acts": {k: summarize([row["acts"][k] for row in rows])["mean"] for k in OFF},
        **{
            name: summarize([row[name] for row in rows])["mean"]
            for name in ("updates", "actions", "mismatch", "cpu_s")
        },
    }


def main(arguments: list[str]) -> None:
    """Runs the benchmark and prints the results as JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.curation")
    arms = ["all", *options.arms.split(",")] if options.arms else list(ARMS)
    if unknown := sorted(set(arms) - set(ARMS)):
        raise ConfigError(f"no arm {unknown[0]!r}; there are {', '.join(ARMS)}")
    os.environ["XLA_FLAGS"] = "--xla_cpu_multi_thread_eigen=false"
    use_compilation_cache()
    study, out = Study(options), Path(options.out)
    settings = dataclasses.replace(options, out="", seeds=(), arms="")
    open_results(out, [dataclasses.asdict(settings), to_json(study.base)])
    weights = out / "start.safetensors"
    start = cache_json(out / "start.json", functools.partial(study.clone, weights))
    shapes = jax.eval_shape(study.policy.init, jax.random.key(0))
    params = load_weights(weights, start["sha256"], shapes)
    log(f"before RL: {start['tasks']}")
    rows: dict[str, list[Any]] = {arm: [] for arm in arms}
    for seed in options.seeds:  # interleaved, so that other load affects all arms alike
        for arm in rows:
            measure = functools.partial(study.measure, params, arm, seed)
            row = cache_json(out / f"{arm}-{seed}.json", measure)
            rows[arm].append(row)
            log(f"{arm} seed {seed}: {row['success']:.3f} in {row['updates']} updates")
    report = {
        "benchmark": "rl_curation",
        "machine": {"cores": os.cpu_count(), "load": os.getloadavg()[0]},
        "versions": versions(),
        "options": dataclasses.asdict(options),
        "start": start | {"success": statistics.fmean(start["tasks"].values())},
        "summary": {arm: summarize_arm(rows[arm], rows["all"]) for arm in rows},
        "rows": rows,
    }
    json.dump(report, sys.stdout, indent=2)
    print()


if __name__ == "__main__":
    run_main(main)
