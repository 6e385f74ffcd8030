"""Keeps retracted tries out of a paper's results, and qualifies claims of jumps.

The check does not cover a script's facts and figure, or a plan that runs a retracted
change under another name.
"""

import dataclasses
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from jaxlab.research.statistics import history, jumps
from jaxlab.research.statistics.attempts import Attempt, list_attempts
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.types import ToolError

_SCORE_OPS = "mean", "sd", "value", "difference", "relative", "spread", "verdict"


@dataclasses.dataclass(frozen=True)
class Retractions:
    """The retracted tries of each plan that has any."""

    by_plan: dict[int, list[Attempt]]

    def find_in_fact(self, fact: Mapping[str, Any]) -> list[Attempt]:
        """Returns the retracted tries from whose scores a fact is computed."""
        if fact["op"] not in _SCORE_OPS:
            return []
        tries = self._find_in_plan(fact["inputs"][0].removeprefix("plan:"))
        return [a for a in tries if fact["selector"].get("arm", a.arm) == a.arm]

    def find_in_figure(self, name: str) -> list[Attempt]:
        """Returns the retracted tries in a plan's figure, such as "arms-p4"."""
        match = re.match(r"(?!script-)\w+-p(\d+)", name)
        return self._find_in_plan(match[1]) if match else []

    def _find_in_plan(self, number: str) -> list[Attempt]:
        return self.by_plan.get(int(number), []) if number.isdecimal() else []

    def check_uses(
        self,
        facts: Sequence[Mapping[str, Any]],
        claims: Sequence[str],
        figures: Sequence[str],
    ) -> Iterator[str]:
        """Yields a finding for each of a paper's results that is retracted."""
        uses = {f"{{fact:{fact['id']}}}": self.find_in_fact(fact) for fact in facts}
        for claim in claims:
            uses[f"{{claim:{claim}}}"] = self._find_in_plan(claim.partition("/")[0])
        uses |= {f"the figure {name}": self.find_in_figure(name) for name in figures}
        for use, tries in uses.items():
            if tries:
                yield f"{use} rests on try {tries[0].n}, which was retracted; remove it"


def read_retractions(workspace: Workspace) -> Retractions:
    """Returns a study's retractions."""
    retracted = [attempt for attempt in list_attempts(workspace) if attempt.retracted]
    plans = history.load_plans(workspace) if retracted else {}
    by_plan = {n: _select_tries(plan, retracted) for n, plan in plans.items()}
    return Retractions({n: tries for n, tries in by_plan.items() if tries})


def _select_tries(plan: StoredPlan, tries: Sequence[Attempt]) -> list[Attempt]:
    """Returns the tries that are arms of a plan.

    Both the arm's name and its overrides must match, since a try that was interrupted
    may have had the same name as a later one.
    """
    arms = [(arm["name"], arm["overrides"]) for arm in plan["arms"]]
    return [attempt for attempt in tries if (attempt.arm, attempt.overrides) in arms]


def list_jumps(workspace: Workspace, plan: StoredPlan) -> list[int]:
    """Returns the numbers of the flagged tries that a plan's tests include."""
    tries = list_attempts(workspace) if plan["comparisons"] else []
    tested = _select_tries(plan, tries)
    return sorted({jump.n for a in tested for jump in jumps.list_jumps(tries, a.n)})


def describe_jumps(workspace: Workspace, plan: StoredPlan) -> str:
    """Returns the clause that ends a plan's claims; `ToolError` if they need none."""
    if not (numbers := list_jumps(workspace, plan)):
        raise ToolError("the plan tests no try that was flagged")
    names = " and ".join(f"try {n}" for n in numbers)
    return f"the gain of {names} is unusually large, and no test rules out a leak"
