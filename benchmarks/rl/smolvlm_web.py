"""Measures the pretrained SmolVLM on tasks of several steps: base, cloned, after RL.

    python -m benchmarks.rl.smolvlm_web > smolvlm_web.json

`jaxlab train --steps 0` clones the demonstrations, and `jaxlab train` continues a copy
of that run with RL. `jaxlab eval` then runs each policy greedily on the same episodes,
as well as random valid actions and the expert. Episodes whose problem's hash occurs in
training are excluded, and counted. Intervals are 95 % Wilson intervals over episodes,
so they omit the variation between training seeds. CPU time covers all processes, with
compilation and the browser. Finished stages are kept in `--out`, so the same command
resumes.

Four of the 25 episodes of `choose-list` need only one step, because the right option is
already selected. The longest pages exceed `envs.tokens` and lose the end of their
prompt, so the run warns of that.
"""

import dataclasses
import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.common.report import print_report
from benchmarks.rl.curation import copy_run
from benchmarks.rl.support.commands import measure_training, run_jaxlab
from benchmarks.rl.support.evaluation import cache_json, open_results
from jaxlab.cli import run_main
from jaxlab.config import load, to_json
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.evaluation.report import Episode, summarize
from jaxlab.system.flags import parse_options


@dataclass(frozen=True)
class Options:
    """Trains one seed, evaluates it after each phase, and prints JSON."""

    config: str = "gui_smolvlm_web"
    """the config to train; it needs cloning.updates and max_env_steps"""
    out: str = "runs/smolvlm_web"
    """folder for runs and results; the same command resumes from it"""
    seed: int = 0
    """training seed; the settings were chosen on seed 100"""
    episodes: int = 25
    """evaluation episodes per task"""
    first: int = 3_000_000
    """seed of the first evaluation episode; the settings were chosen on lower ones"""


def train(options: Options, folder: Path, budget: int, *flags: object) -> Any:
    """Trains until `budget` environment steps; returns the cost of this phase."""
    minutes = measure_training(options.config, folder, "--seed", options.seed, *flags)
    with Store(folder) as store:
        steps = queries.count_env_steps(store.database)
        latest = queries.latest_version(store.database)
    if latest is None or steps < budget:
        raise UserError(
            f"{folder} stopped at {steps} of {budget} environment steps; rerun to "
            "resume, or give the config more steps"
        )
    cost = {"cpu_minutes": round(minutes, 1)}
    return cost | {"env_steps": steps, "updates": latest.step}


def evaluate(
    options: Options, folder: Path, actors: Sequence[str], initial: bool
) -> dict[str, Any]:
    """Returns the episodes of `jaxlab eval`, and its CPU minutes."""
    seeds = f"{options.first}:{options.first + options.episodes}"
    flags = ["--seeds", seeds, "--actors", *actors, *["--initial"] * initial]
    seconds = [0.0]
    run_jaxlab("eval", folder, *flags, on_cpu=seconds.append)
    path = folder / ("eval/initial" if initial else "eval") / "episodes.jsonl"
    episodes = [json.loads(line) for line in path.read_text().splitlines()]
    return {"cpu_minutes": round(seconds[-1] / 60, 1), "episodes": episodes}


def score_unseen(episodes: Sequence[Episode], seen: set[str]) -> dict[str, Any]:
    """Returns one actor's success on the problems whose hash is not in `seen`."""
    unseen = [episode for episode in episodes if episode.problem not in seen]
    if not unseen:
        raise UserError("training saw every evaluation problem; set held_out")
    (summary,) = summarize(unseen).values()
    return summary["all"] | {
        "excluded": len(episodes) - len(unseen),
        "distinct_problems": len({episode.problem for episode in unseen} - {""}),
        "tasks": summary["tasks"],
    }


def main(arguments: list[str]) -> None:
    """Runs the missing stages, and prints the report."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.smolvlm_web")
    run = load(options.config)
    if not (run.cloning.updates and run.max_env_steps):
        raise ConfigError(f"{options.config} needs cloning.updates and max_env_steps")
    out = Path(options.out) / Path(options.config).stem / f"seed{options.seed}"
    open_results(out, [to_json(run), options.episodes, options.first])
    cloned = out / "cloned"
    final = out / "rl"
    training = {}
    clone = partial(train, options, cloned, 0, "--steps", 0)
    training["cloning"] = cache_json(out / "train_cloning.json", clone)
    copy_run(cloned, final)
    improve = partial(train, options, final, run.max_env_steps)
    training["rl"] = cache_json(out / "train_rl.json", improve)
    with Store(final) as store:
        seen = {
            digest for (digest,) in store.database.query("SELECT hash FROM problem")
        }

    stages = {
        "rl": (final, ["policy"], False),
        "cloning": (cloned, ["policy"], False),
        "base": (cloned, ["policy", "random", "oracle"], True),
    }
    success = {}
    minutes = {name: cost["cpu_minutes"] for name, cost in training.items()}
    for name, stage in stages.items():
        path = out / f"eval_{name}.json"
        result = cache_json(path, partial(evaluate, options, *stage))
        minutes[f"eval_{name}"] = result["cpu_minutes"]
        for actor in stage[1]:
            episodes = [Episode(**x) for x in result["episodes"] if x["actor"] == actor]
            success[name if actor == "policy" else actor] = score_unseen(episodes, seen)
    report = {
        "benchmark": "rl_smolvlm_web",
        "options": dataclasses.asdict(options),
        "success": success,
        "cpu_minutes": minutes | {"total": round(sum(minutes.values()), 1)},
        "env_steps": training["rl"]["env_steps"],
        "updates": training["rl"]["updates"],
        "training_problems": len(seen),
    }
    print_report(report, "flax")


if __name__ == "__main__":
    run_main(main)
