"""Writes an evaluation's report, and verifies it against its sources.

`eval/report.json` holds the success rates, the code revision and hashes of the weights
and the trajectory store. `eval/episodes.jsonl` holds every episode.
Those of an unfinished evaluation are in an `EpisodeLog`, so the same command resumes.
"""

import contextlib
import hashlib
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.algorithm.intervals import wilson_interval
from jaxlab.rl.data_manager.store import Store
from jaxlab.system.files import normalize_path, write_text

FORMAT = 2
"""Reports without a format omit the episodes that crashed."""


class Episode(NamedTuple):
    """The result of one evaluation episode."""

    actor: str
    task: str
    seed: int
    success: bool
    reward: float
    steps: int
    outcome: str
    """solved, failed, limit, crash, or stuck (the oracle had no action)"""
    seconds: float
    error: str = ""
    """the exception, if it crashed"""
    problem: str = ""
    """content hash of the first observation; empty if the instruction was shuffled"""
    seen: bool | None = None
    """whether the problem occurred in training; None: unknown"""
    harm: bool | None = None
    """whether it left the data changed wrongly; None: the task cannot measure that"""


class EpisodeLog:
    """A file in `folder` that grows by one episode a line.

    `identity` is JSON data of all that the episodes depend on, such as the weights'
    hash. Another identity has another file.
    """

    def __init__(self, folder: Path, identity: object) -> None:
        digest = hashlib.sha256(json.dumps(identity).encode()).hexdigest()
        self.path = folder / f"unfinished-{digest[:16]}.jsonl"

    def read(self) -> list[Episode]:
        """Returns the episodes so far, without those that crashed."""
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        episodes = []
        for line in lines:
            with contextlib.suppress(ValueError):  # a kill truncated it; it runs again
                episodes.append(Episode(**json.loads(line)))
        return [episode for episode in episodes if episode.outcome != "crash"]

    def append(self, episode: Episode) -> None:
        """Adds an episode, on a new line even after a truncated one."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            file.write("\n" + json.dumps(episode._asdict()))


def summarize(episodes: Iterable[Episode], version: int = FORMAT) -> dict[str, Any]:
    """Computes success rates with confidence intervals, by actor and task.

    "mean" averages over tasks, "all" pools the episodes. A crash is a failure. Where a
    task measures it, "harm" is the fraction of the finished episodes that did harm.
    `version` is the report's format.
    """
    episodes = list(episodes)
    result: dict[str, Any] = {}
    for name in dict.fromkeys(episode.actor for episode in episodes):
        actor_episodes = [episode for episode in episodes if episode.actor == name]
        tasks = {
            task: _success_stats([x for x in actor_episodes if x.task == task], version)
            for task in dict.fromkeys(episode.task for episode in actor_episodes)
        }
        rates = [rate["success"] for rate in tasks.values() if rate["episodes"]]
        mean = float(np.mean(rates)) if rates else 0.0
        result[name] = {
            "mean": mean,
            "all": _success_stats(actor_episodes, version),
            "tasks": tasks,
        }
    return result


def average_rewards(episodes: Sequence[Episode]) -> dict[str, float]:
    """Returns each actor's mean reward, with partial credit, and 0 for a crash."""
    rewards: dict[str, list[float]] = {}
    for episode in episodes:
        rewards.setdefault(episode.actor, []).append(episode.reward)
    return {name: round(float(np.mean(xs)), 4) for name, xs in rewards.items()}


def summarize_seen(episodes: Sequence[Episode]) -> dict[str, Any] | None:
    """Returns the fraction of problems seen in training, and a summary of the rest."""
    seen = {(e.task, e.seed): e.seen for e in episodes if e.seen is not None}
    if not seen:
        return None
    return {
        "fraction": round(sum(seen.values()) / len(seen), 4),
        "problems": len(seen),
        "unseen": summarize(episode for episode in episodes if episode.seen is False),
    }


def _success_stats(episodes: Sequence[Episode], version: int) -> dict[str, Any]:
    finished = [episode for episode in episodes if episode.outcome != "crash"]
    scored = episodes if version >= 2 else finished
    solved = sum(episode.success for episode in scored)
    low, high = wilson_interval(solved, len(scored))
    steps = [episode.steps for episode in finished]
    stats: dict[str, Any] = {
        "success": round(solved / len(scored), 4) if scored else 0.0,
        "low": round(low, 4),
        "high": round(high, 4),
        "episodes": len(scored),
        "crashes": len(episodes) - len(finished),
        "steps": round(float(np.mean(steps)), 2) if steps else 0.0,
    }
    if harms := [episode.harm for episode in scored if episode.harm is not None]:
        stats["harm"] = round(sum(harms) / len(harms), 4)
    return stats


def write_report(
    folder: str | Path,
    report: dict[str, Any],
    episodes: Sequence[Episode],
    subfolder: str = "eval",
) -> dict[str, Any]:
    """Writes the report and episodes; returns it with `format`, `revision`, `store`."""
    from jaxlab.training.run_info import collect_versions

    folder = normalize_path(folder)
    stamped = {
        **report,
        "format": FORMAT,
        "revision": collect_versions()["revision"],
        "store": _digest(folder),
    }
    (folder / subfolder).mkdir(parents=True, exist_ok=True)
    lines = [json.dumps(episode._asdict()) for episode in episodes]
    write_text(folder / subfolder / "episodes.jsonl", "\n".join(lines) + "\n")
    write_text(folder / subfolder / "report.json", json.dumps(stamped, indent=1) + "\n")
    return stamped


def verify_report(folder: str | Path, address: str | None = None) -> dict[str, Any]:
    """Returns the last evaluation's report, after recomputing it from its sources.

    Adds `store_unchanged`: whether the store is as it was at evaluation time. That is
    None for a PostgreSQL store (at `address`), which has no file to hash.

    Raises:
        UserError: there is no report, it does not match its episodes, its weights were
            never published, or the run trained on an evaluated (task, seed).
    """
    folder = normalize_path(folder)
    try:
        report = json.loads((folder / "eval" / "report.json").read_text())
        lines = (folder / "eval" / "episodes.jsonl").read_text().splitlines()
        episodes = [Episode(**json.loads(line)) for line in lines]
        weights = report["weights"]
        success = report["success"]
    except FileNotFoundError:
        raise UserError(f"{folder} has no evaluation yet: run one first") from None
    except (ValueError, TypeError, KeyError) as error:
        raise UserError(f"{folder}/eval is corrupt ({error}): evaluate again") from None
    if (
        summarize(episodes, report.get("format", 1)) != success
        or summarize_seen(episodes) != report.get("seen")
        or report.get("reward") not in (None, average_rewards(episodes))
    ):
        raise UserError(
            f"{folder}/eval/report.json does not match episodes.jsonl: evaluate again"
        )
    unchanged = report["store"] and report["store"] == _digest(folder)
    with Store(folder, address) as store:
        query = store.database.query
        if weights and not query("SELECT 1 FROM checkpoint WHERE sha256 = ?", weights):
            raise UserError(f"{folder} never published the weights {weights[:12]}...")
        seeds = [episode.seed for episode in episodes]
        trained = query(
            "SELECT task, seed FROM rollout WHERE seed BETWEEN ? AND ?",
            *(min(seeds), max(seeds)),
        )
    if leaked := {(e.task, e.seed) for e in episodes} & set(trained):
        task, seed = min(leaked)
        raise UserError(f"{folder} was trained on {task}/{seed}, an evaluation episode")
    return {**report, "store_unchanged": unchanged}


def _digest(folder: Path) -> str | None:
    """Returns the SHA-256 of the SQLite store, or None for PostgreSQL."""
    path = folder / "store.db"
    if not path.is_file():
        return None
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
