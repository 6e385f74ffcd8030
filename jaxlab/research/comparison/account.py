"""The alpha that the searches for a gain on one holdout have spent.

A *design* is a test's two trees and its numbers of seeds. It pays once, however often
it is run, by the rule of `statistics.alpha_spending`. The account is a journal, in
which the last event of the kind `test` counts for each design.
"""

import dataclasses
import math
from typing import Any

from jaxlab.research.statistics import alpha_spending, analysis, history
from jaxlab.research.storage.journal import Journal
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import ToolError


@dataclasses.dataclass(frozen=True)
class Account:
    """One holdout's part of a workspace's journal, `comparisons.jsonl`."""

    journal: Journal
    holdout: list[Any]
    """The folder of the TOML file, and its `holdout` command; "" if it has none."""

    def count_earlier(self, design: str) -> int:
        """Returns the number of designs that were tested before this one."""
        return [*self._read_tests(), design].index(design)

    def grant_alpha(self, design: str) -> float:
        """Returns a design's level, or raises `ToolError` if no alpha is left."""
        if test := self._read_tests().get(design):
            return test["alpha"]
        if (left := self.find_alpha_left()) <= alpha_spending.MIN_ALPHA:
            remedy = f"{alpha_spending.NEW_HOLDOUT}, and commit that to BASE"
            raise ToolError(f"earlier comparisons have left no alpha. {remedy}")
        return alpha_spending.default_alpha(left)

    def record(self, design: str, alpha: float, spent: float) -> None:
        """Records how much of its level `alpha` a design has spent so far."""
        test = {"holdout": self.holdout, "design": design, "alpha": alpha}
        self.journal.append("external", "test", **test, spent=spent)

    def find_alpha_left(self) -> float:
        """Returns the alpha that is left; without a holdout, each test has its own."""
        left = alpha_spending.total_alpha({})
        if not self.holdout[1]:
            return left
        # Up to 0.9, each comparison was a study that inherited what the last had left.
        for study in self._list_events("study")[-1:]:
            folder = self.journal.path.with_name("studies") / study["name"]
            workspace = Workspace(folder)
            options = workspace.read_events()[0].data["options"]
            plans = history.load_plans(workspace)
            left = alpha_spending.remaining_alpha(workspace, plans, options["alpha"])
        left -= math.fsum(test["spent"] for test in self._read_tests().values())
        return analysis.round_metric(max(left, 0.0)) or 0.0

    def _read_tests(self) -> dict[str, dict[str, Any]]:
        return {test["design"]: test for test in self._list_events("test")}

    def _list_events(self, kind: str) -> list[dict[str, Any]]:
        events = [event.data for event in self.journal.events if event.kind == kind]
        return [data for data in events if data["holdout"] == self.holdout]
