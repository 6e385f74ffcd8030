"""Measures how often an improvement loop reports a gain, with and without `confirm`.

Each loop calls the real `open`, `try` and `confirm`, on a workspace in memory. A run's
metric is a standard normal sample, so with `--gain 0` every reported gain is false.
Otherwise the middle try lowers the metric by that much, as do those that build on it.

    keep or discard     reports a gain if any try was kept
    confirm each        tests every kept try, each at half of the remaining alpha
    confirm last        tests the final incumbent, at all of alpha

python -m benchmarks.research.improvement_loop --loops 200 --tries 30
"""

import argparse
import dataclasses
import functools
import hashlib
import json
import platform
import random
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from jaxlab.research import improvement
from jaxlab.research.experimentation import arms, preregistration, runner
from jaxlab.research.statistics.attempts import fold_attempts
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.tool import Context
from jaxlab.research.types import Arm, Ref
from jaxlab.rl.algorithm.intervals import wilson_interval

ALPHA = 0.05
parse_json = functools.lru_cache(1024)(json.loads)


@dataclasses.dataclass(frozen=True)
class MemoryWorkspace(Workspace):
    """A workspace whose files are a dictionary."""

    contents: dict[str, bytes] = dataclasses.field(default_factory=dict)

    def read_bytes(self, relative: str) -> bytes:
        """Reads a file."""
        return self.contents[relative]

    def read_json(self, relative: str) -> Any:
        """Reads a JSON file, which is parsed only once."""
        return parse_json(self.contents[relative])

    def exists(self, relative: str) -> bool:
        """Returns whether there is such a file."""
        return relative in self.contents

    def write_bytes(self, relative: str, body: bytes) -> Ref:
        """Writes a file."""
        self.contents[relative] = body
        return Ref("file", relative, hashlib.sha256(body).hexdigest())


def make_context(contents: dict[str, bytes], events: list[Event]) -> Context:
    """Returns the context of a study with copies of these files and events."""
    workspace, events = MemoryWorkspace(Path("/nowhere"), (), dict(contents)), [*events]

    def record(kind: str, /, **data: Any) -> Event:
        events.append(Event(len(events), 0.0, "loop", kind, data, "", ""))
        return events[-1]

    options = {"alpha": ALPHA}
    return Context(workspace, "", "", options, record, lambda: events, record, bool)


def simulate_runs(
    context: Context, number: int, plan: dict[str, Any], wanted: Sequence[Any]
) -> bool:
    """Replaces `runner.run_all`: samples the metric of each run that has none."""
    for _, arm, run in wanted:
        if not context.workspace.exists(f"runs/{run}/result.json"):
            gain = plan["resolved"][arm]["config"].get("gain", 0.0)
            row = {"eval/loss": random.Random(run).gauss() - gain}
            context.workspace.write_text(
                f"runs/{run}/metrics.jsonl", json.dumps(row) + "\n"
            )
            context.workspace.write_json(f"runs/{run}/result.json", {"status": "done"})
            context.record("run_end", run=run, status="done")
    return True


def resolve_arm(arm: Arm, context: Context) -> dict[str, Any]:
    """Replaces `arms.resolve_arm`, without starting a trainer."""
    return {"config": {"type": arm.config, **arm.overrides}, "data": None}


def simulate_loop(number: int, tries: int, gain: float) -> dict[str, Any]:
    """Runs one loop; returns whether each rule reports a gain, and the apparent one."""
    context = make_context({}, [])
    context.record("study", question="Lower the loss.", options={})
    improvement.open_goal(context, f"loop{number}")
    for n in range(1, tries + 1):
        planted = {"gain": gain} if n == (tries + 1) // 2 else {}
        improvement.try_change(context, f"Idea {n}.", {"idea": n, **planted})
    baseline, *kept = [a for a in fold_attempts(context.events()) if a.kept]
    assert isinstance(context.workspace, MemoryWorkspace)
    fork = make_context(context.workspace.contents, [*context.events()])
    each = [improvement.confirm(fork, attempt.n)["confirmed"] for attempt in kept]
    last = bool(kept) and improvement.confirm(context, alpha=ALPHA)["confirmed"]
    scores: list[Any] = [attempt.score for attempt in (baseline, *kept)]
    return {
        "keep or discard": bool(kept),
        "confirm each": any(each),
        "confirm last": last,
        "kept": len(kept),
        "apparent gain": scores[0] - scores[-1],
    }


def simulate_loops(loops: int, tries: int, gain: float = 0.0) -> dict[str, Any]:
    """Returns the share of loops that report a gain, by rule, with 95% intervals."""
    with (
        mock.patch.object(runner, "run_all", simulate_runs),
        mock.patch.object(arms, "resolve_arm", resolve_arm),
        mock.patch.object(preregistration, "resolve_arm", resolve_arm),
        mock.patch.object(preregistration, "plan_code_hash", lambda plan: "fixed"),
    ):
        results = [simulate_loop(number, tries, gain) for number in range(loops)]
    summary: dict[str, Any] = {}
    for rule in ("keep or discard", "confirm each", "confirm last"):
        count = sum(result[rule] for result in results)
        interval = [round(end, 4) for end in wilson_interval(count, loops)]
        summary[rule] = {"gains": count, "share": count / loops, "interval": interval}
    for name in ("kept", "apparent gain"):
        summary[f"{name}, mean"] = sum(result[name] for result in results) / loops
    return summary


def main() -> None:
    """Prints the results as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--loops", type=int, default=200)
    parser.add_argument("--tries", type=int, default=30)
    parser.add_argument("--gain", type=float, default=0.0)
    args, start = parser.parse_args(), time.perf_counter()
    result = simulate_loops(args.loops, args.tries, args.gain)
    setup = vars(args) | {"alpha": ALPHA, "python": platform.python_version()}
    setup["seconds"] = round(time.perf_counter() - start, 1)
    print(json.dumps(setup | result, indent=1))


if __name__ == "__main__":
    main()
