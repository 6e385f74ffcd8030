"""The attempts of an improvement loop, read from a study's journal."""

import dataclasses
from collections.abc import Sequence
from typing import Any

from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace


@dataclasses.dataclass(frozen=True)
class Attempt:
    """One tried change; number 0 is the baseline."""

    n: int
    plan: int
    """Number of the pilot plan that ran it."""
    parent: int | None
    """The attempt that it builds on and was compared with."""
    idea: str
    settings: dict[str, Any]
    """Settings that this attempt changed."""
    files: list[str]
    """Files that differ from the parent's."""
    overrides: dict[str, Any]
    """All changes since the baseline; `patch` is the id of the cumulative diff."""
    status: str
    """A run status: "done", or that of the first run that failed."""
    score: float | None
    """Mean metric over the exploration seeds; None if a run failed."""
    step_seconds: float | None
    """Median of `time/step`, if the runs log it."""
    kept: bool
    """Whether it beat its parent on the exploration seeds, and became the incumbent."""
    confirmed: bool | None = None
    """Whether its latest test found a gain; None without one, or if withdrawn."""
    retracted: str = ""
    """The reason why it, or a try that it builds on, is no part of the results."""
    jump: str = ""
    """A warning if its gain is far outside the study's history."""

    @property
    def arm(self) -> str:
        """Its arm's name in plans."""
        return arm_name(self.n)

    @property
    def patch(self) -> str:
        """The id of its cumulative diff; "none" for the baseline's code."""
        return self.overrides.get("patch", "none")

    def json(self) -> dict[str, Any]:
        """Returns the fields, without the empty ones that earlier formats lack."""
        fields = dataclasses.asdict(self)
        for name in ("retracted", "jump"):
            if not fields[name]:
                del fields[name]
        return fields


def arm_name(n: int) -> str:
    """Returns the name of attempt `n`'s arm."""
    return f"try{n}" if n else "baseline"


def fold_attempts(events: Sequence[Event]) -> list[Attempt]:
    """Returns the attempts in a journal, in order."""
    tries = [e.data for e in events if e.kind == "try"]
    reasons = {e.data["n"]: e.data["reason"] for e in events if e.kind == "retract"}
    # A parent precedes its children, so one pass retracts all descendants.
    for row in tries:
        if row["parent"] in reasons:
            reasons.setdefault(row["n"], reasons[row["parent"]])
    confirmed = {
        test["attempt"]: test["confirmed"]
        for test in (e.data for e in events if e.kind == "confirm")
        if test["attempt"] not in reasons and test["against"] not in reasons
    }
    return [
        Attempt(
            **row,
            confirmed=confirmed.get(row["n"]),
            retracted=reasons.get(row["n"], ""),
        )
        for row in tries
    ]


def list_lineage(attempts: Sequence[Attempt], n: int) -> list[Attempt]:
    """Returns try `n`, its parent and so on, up to the baseline."""
    lineage = [attempts[n]]
    while (parent := lineage[-1].parent) is not None:
        lineage.append(attempts[parent])
    return lineage


def find_incumbent(attempts: Sequence[Attempt]) -> Attempt:
    """Returns the last try if kept, or else its parent, skipping retracted tries."""
    last = attempts[-1]
    lineage = list_lineage(attempts, last.n if last.kept else last.parent or 0)
    return next(attempt for attempt in lineage if not attempt.retracted)


def list_attempts(workspace: Workspace) -> list[Attempt]:
    """Returns a study's attempts, in order."""
    return fold_attempts(workspace.read_events())
