r"""Measures how much RL improves the pretrained SmolVLM, without an expert.

    python -m benchmarks.rl.smolvlm > smolvlm.json
    python -m benchmarks.rl.smolvlm --config gui_smolvlm_tasks --episodes 50 \
        --seeds 1 2 3 > four.json

Each seed runs `jaxlab train`, then `jaxlab eval`: greedy, in Farama's environments. The
same held-out episodes are run before RL, after it, and after it with another episode's
screen. The constant baseline always answers the label that the expert clicks first most
often in these episodes. CPU time covers all processes of training, the browser
included. Finished stages are kept in `--out`, so the same command resumes.
"""

import dataclasses
import json
import math
import statistics
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from benchmarks.common.report import print_report
from benchmarks.rl.support.commands import measure_training, run_jaxlab
from benchmarks.rl.support.evaluation import cache_json
from jaxlab.cli import run_main
from jaxlab.config import load, to_json
from jaxlab.errors import ConfigError
from jaxlab.rl.config import RLRun, resolve_defaults
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.api import expert_action
from jaxlab.rl.envs.gestures import ClickLabel
from jaxlab.rl.evaluation.evaluate import run_episode
from jaxlab.system.flags import parse_options


@dataclass(frozen=True)
class Options:
    """Trains and evaluates SmolVLM on several seeds, and prints JSON."""

    config: str = "gui_smolvlm"
    """the config to train"""
    out: str = "runs/smolvlm"
    """folder for runs and results; the same command resumes from it"""
    seeds: tuple[int, ...] = (0, 1, 2)
    """training seeds; settings were chosen on 100 and up, for four tasks also on 0"""
    episodes: int = 200
    """evaluation episodes per task"""
    first: int = 3_000_000
    """seed of the first evaluation episode; the settings were chosen on lower ones"""


def train(options: Options, seed: int, out: Path) -> float:
    """Trains one seed; returns the CPU minutes, with those of interrupted attempts."""
    minutes = measure_training(options.config, out, "--seed", seed)
    return round(minutes, 1)


def evaluate(options: Options, out: Path, initial: bool) -> dict[str, Any]:
    """Returns the success rates of `jaxlab eval` by actor, and its "seen" entry."""
    seeds = f"{options.first}:{options.first + options.episodes}"
    flags = ("--initial",) if initial else ("swapped",)
    run_jaxlab("eval", out, "--seeds", seeds, "--actors", "policy", *flags)
    report = out / ("eval/initial" if initial else "eval") / "report.json"
    result = json.loads(report.read_text())
    return result["success"] | {"seen": result["seen"]}


def measure_constant(options: Options, run: RLRun, task: str) -> dict[str, Any]:
    """Returns the best constant answer of a task, and its success rate."""
    seeds = range(options.first, options.first + options.episodes)
    counts = Counter[str]()
    envs = dataclasses.replace(resolve_defaults(run).envs, tasks=(task,))
    with make_env(envs) as env:
        for seed in seeds:
            env.reset(seed=seed, options={"task": task})
            if (action := expert_action(env)) is not None:
                distances = {
                    math.dist(point, action["xy"]): label
                    for label, *point in env.unwrapped.elements()
                }
                counts[distances[min(distances)].strip()] += 1
        label = counts.most_common(1)[0][0]
        actor: Any = SimpleNamespace(act=lambda observation: ClickLabel(label))
        limit = run.envs.max_steps
        episodes = [run_episode(env, "policy", actor, task, x, limit) for x in seeds]
    return {"label": label, "success": statistics.fmean(x.success for x in episodes)}


def main(arguments: list[str]) -> None:
    """Runs the missing stages, and prints the report."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.smolvlm")
    run, folder = load(options.config), Path(options.out) / Path(options.config).stem
    folder.mkdir(parents=True, exist_ok=True)
    setup = json.loads(json.dumps([to_json(run), options.episodes, options.first]))
    if cache_json(folder / "setup.json", lambda: setup) != setup:
        raise ConfigError(f"{folder} has runs with other options; give another --out")

    def measure_seed(seed: int) -> dict[str, Any]:
        out = folder / f"seed{seed}"
        minutes = cache_json(
            out.with_suffix(".train.json"), lambda: train(options, seed, out)
        )
        success = cache_json(
            out.with_suffix(".eval.json"), lambda: evaluate(options, out, False)
        )
        return {"seed": seed, "cpu_minutes": minutes, **success}

    rows = [measure_seed(seed) for seed in options.seeds]
    first = folder / f"seed{options.seeds[0]}"  # new adapters change nothing
    before = cache_json(folder / "before.json", lambda: evaluate(options, first, True))
    constant = cache_json(
        folder / "constant.json",
        lambda: {task: measure_constant(options, run, task) for task in run.envs.tasks},
    )
    means = {
        "before": before["policy"]["mean"],
        "after": statistics.fmean(row["policy"]["mean"] for row in rows),
        "other_screen": statistics.fmean(row["swapped"]["mean"] for row in rows),
        "constant": statistics.fmean(x["success"] for x in constant.values()),
        "cpu_minutes": statistics.fmean(row["cpu_minutes"] for row in rows),
    }
    report = {
        "benchmark": "rl_smolvlm",
        "options": dataclasses.asdict(options),
        "mean": {name: round(value, 4) for name, value in means.items()},
        "before": before["policy"],
        "constant": constant,
        "rows": rows,
    }
    print_report(report, "flax")


if __name__ == "__main__":
    run_main(main)
