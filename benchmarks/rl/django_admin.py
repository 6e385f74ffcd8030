"""Measures the web guide's path on Django's admin: record, train, then `act`.

    python -m benchmarks.rl.django_admin > rl_django_admin.json

The example's scripted solutions stand in for a user's clicks in `jaxlab record`, five
times for each task. `jaxlab train` then has no expert. The agent gets new instructions
through `jaxlab.rl.act`, without a success check, and the database is compared
afterwards. Half of them have wordings that training lacks; a model wrote them.

The arm `cloned` is the same run without RL. The same command resumes from `--out`.
"""

import contextlib
import dataclasses
import importlib
import os
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from benchmarks.common.report import print_report
from benchmarks.rl.curation import copy_run
from benchmarks.rl.support.commands import measure_training
from benchmarks.rl.support.evaluation import cache_json, log, open_results
from jaxlab import rl
from jaxlab.cli import run_main
from jaxlab.config import load
from jaxlab.errors import UserError
from jaxlab.rl.config import RLRun, resolve_defaults
from jaxlab.rl.dashboard.manual import serialize_manual_action
from jaxlab.rl.data_manager import queries
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.recording.archive import Archive
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.session import Session
from jaxlab.system.flags import parse_options

EXAMPLE = Path(__file__).parents[2] / "examples/django_admin"
CONFIG = str(EXAMPLE / "train_admin.py")
RECORDINGS = 5
FIRST_SEED = 3_000_000
REWORDINGS = {
    "email": [
        "Mail for {user} goes to {email} now.",
        "Could you update the e-mail of {user}? It is {email}",
        "{email} is where we reach {user}; please store it.",
        "Correct {user}'s email to {email}.",
    ],
    "staff": [
        "Promote {user} to staff.",
        "Can you turn on the staff flag for {user}?",
        "{user} joins the staff today",
        "I want {user} to be one of the staff.",
    ],
    "delete": [
        "Get rid of {user}.",
        "Can you wipe the profile of {user}?",
        "{user} has left, so drop that account",
        "Take {user} out of the system for good.",
    ],
}


@dataclass(frozen=True)
class Options:
    """Records, trains and uses an agent on Django's admin, and prints JSON."""

    out: str = "runs/django_admin"
    """folder for recordings, runs and results; the same command resumes from it"""
    seed: int = 0
    """seed of the recorded problems and of training"""


def record(run: RLRun, folder: Path) -> None:
    """Records the example's solutions as `jaxlab record` records a user's actions."""
    envs = dataclasses.replace(
        run.envs, arguments={"scripted": True}, screenshots="plain"
    )
    with contextlib.closing(make_env(envs)) as env:
        encoder = Encoder(run, env)
        session = Session(run, encoder, Archive(folder), envs.tasks, RECORDINGS, log)
        session.start_next()
        while (attempt := session.attempt) is not None:
            while not attempt.outcome:
                action = env.unwrapped.oracle_action()
                text = attempt.observations[-1]["text"]
                session.act(serialize_manual_action(action, text, encoder.vocabulary))
            if attempt.outcome != "solved":
                raise UserError(f"{attempt.task}/{attempt.seed}: {attempt.message}")
            session.start_next()


def try_instructions(folder: Path) -> list[dict[str, Any]]:
    """Gives a run each rewording, and as many instructions worded as in training."""
    example = importlib.import_module("admin_env")
    problems = [
        (task, wording, is_reworded)
        for task, rewordings in REWORDINGS.items()
        for pair in zip(example.WORDINGS[task], rewordings, strict=False)
        for wording, is_reworded in zip(pair, (False, True), strict=True)
    ]
    rows = []
    with example.make() as site:
        site.use_elements("none")
        for seed, (task, wording, is_reworded) in enumerate(problems, FIRST_SEED):
            with mock.patch.dict(example.WORDINGS, {task: [wording]}):
                site.reset(seed=seed, options={"task": task})
            login = site.export_storage_state()
            instruction = site.full_text
            result = rl.act(
                folder, site.url, instruction, storage_state=login, log_fn=None
            )
            is_right = result.outcome == "finished" and site.is_solved()
            log(f"{'right' if is_right else 'WRONG'}: {instruction}")
            row = {"instruction": instruction, "reworded": is_reworded}
            rows.append(row | {"right": is_right, "actions": result.actions})
    return rows


def measure(out: Path, seed: int, arm: str) -> dict[str, Any]:
    """Trains an arm, and returns its cost and its results."""
    flags = ["--seed", seed, "--cloning.recordings", out / "recordings"]
    if arm == "cloned":
        flags += ["--steps", 0]
    else:
        copy_run(out / "cloned", out / arm)
    minutes = measure_training(CONFIG, out / arm, *flags)
    with rl.Store(out / arm) as store:
        steps = queries.count_env_steps(store.database)
    rows = try_instructions(out / arm)
    counts = {
        name: sum(row["right"] for row in rows if row["reworded"] == is_reworded)
        for name, is_reworded in (("familiar", False), ("reworded", True))
    }
    wrong = [row for row in rows if not row["right"]]
    cost = {"cpu_minutes": minutes, "env_steps": steps}
    return cost | counts | {"of_each": len(rows) // 2, "wrong": wrong}


def main(arguments: list[str]) -> None:
    """Runs what is missing, and prints the report."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.django_admin")
    out = Path(options.out).absolute()
    open_results(out, options.seed)
    sys.path.append(str(EXAMPLE))
    paths = filter(None, [str(EXAMPLE), os.environ.get("PYTHONPATH")])
    os.environ["PYTHONPATH"] = os.pathsep.join(paths)
    run = dataclasses.replace(resolve_defaults(load(CONFIG)), seed=options.seed)
    record(run, out / "recordings")
    arms = {
        arm: cache_json(out / f"{arm}.json", partial(measure, out, options.seed, arm))
        for arm in ("cloned", "trained")
    }
    arms["trained"]["cpu_minutes"] += arms["cloned"]["cpu_minutes"]
    print_report({"benchmark": "rl_django_admin", "seed": options.seed, "arms": arms})


if __name__ == "__main__":
    run_main(main)
