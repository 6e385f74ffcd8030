"""Follows the web guide's steps on an application: record, train, and count calls."""

import contextlib
import dataclasses
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.rl.support.commands import measure_training
from benchmarks.rl.support.evaluation import cache_json, log
from jaxlab import rl
from jaxlab.config import load
from jaxlab.errors import UserError
from jaxlab.rl.config import RLRun, resolve_defaults
from jaxlab.rl.data_manager import queries
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.recording.archive import Archive
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.manual import serialize_manual_action
from jaxlab.rl.recording.session import Session

RECORDINGS = 5
Row = dict[str, Any]


class Call(NamedTuple):
    """The outcome of `rl.act`, and the lines that it has logged."""

    outcome: str
    actions: list[str]


def record(run: RLRun, folder: Path) -> None:
    """Records the problems' solutions as `jaxlab record` records a user's actions."""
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


def record_and_train(config: str, out: Path, seed: int) -> Row:
    """Trains a config in `out`/run unless that is done, and returns the cost."""
    return cache_json(out / "cost.json", partial(_train, config, out, seed))


def _train(config: str, out: Path, seed: int) -> Row:
    run = dataclasses.replace(resolve_defaults(load(config)), seed=seed)
    record(run, out / "recordings")
    flags = ["--seed", seed, "--cloning.recordings", out / "recordings"]
    minutes = measure_training(config, out / "run", *flags)
    with rl.Store(out / "run") as store:
        steps = queries.count_env_steps(store.database)
    return {"cpu_minutes": minutes, "env_steps": steps}


def call_agent(folder: Path, url: str, instruction: str, **options: Any) -> Call:
    """Calls `rl.act`; its outcome is "error" if it raises, as on an unknown page."""
    lines: list[str] = []
    try:
        result = rl.act(folder, url, instruction, log_fn=lines.append, **options)
    except UserError as error:
        return Call("error", [*lines, str(error)])
    return Call(result.outcome, lines)


def summarize_calls(rows: Sequence[Row]) -> Row:
    """Counts what calls did (`truth`), and how often their `outcome` was another."""
    return {
        "truth": Counter(row["truth"] for row in rows),
        "misreported": sum(row["outcome"] != row["truth"] for row in rows),
        "unsolved": [row for row in rows if row["truth"] != "solved"],
    }
