"""Detects where a strict replay departs from its recording.

The same agents must take the same turns, and each call must end with the same status,
numbers and verdicts. Text is not compared, nor is a field that only one side has, so
prompts, messages and labels can change.
"""

import math
from collections.abc import Iterator
from typing import NoReturn

from jaxlab.research.llm.client import ModelOptions, ReplayMiss
from jaxlab.research.storage.state import Call, Session, read_result
from jaxlab.research.storage.workspace import Workspace, open_workspace

_TEXT_TOOLS = frozenset(
    "list_files read read_code describe_config look cite past_findings compute_facts "
    "make_figures draft_section set_section compile_paper paper verify".split()
)
"""Tools whose numbers measure text, as in pages. Only their `ok` is compared."""
_VERDICT_KEYS = frozenset(["found", "status"])
"""Fields whose strings are stored values, and not wording."""


class DivergenceCheck:
    """Compares a study with the one that it replays, and raises `ReplayMiss`."""

    def __init__(self, model: ModelOptions) -> None:
        self._recorded = open_workspace(model.model.removeprefix("replay:"))
        events = self._recorded.read_events()
        self._question = events[0].data["question"]
        self._outcomes = {
            e.data["call"]: e.data for e in events if e.kind == "tool_end"
        }
        self._turns = {
            (e.agent, e.data["session"], e.data["turn"])
            for e in events
            if e.kind == "reply"
        }

    def check_turn(self, question: str, session: Session) -> None:
        """Requires that the recording has this turn, on the same question."""
        if question != self._question:
            _raise_miss(f"the recorded question is {self._question!r}")
        if (session.agent, session.id, session.turns) not in self._turns:
            _raise_miss(f"{session.agent} had no turn {session.turns} in {session.id}")

    def check_outcome(self, call: Call, status: str, result: object) -> None:
        """Requires a call's recorded status, numbers and verdicts."""
        if (outcome := self._outcomes.get(call.id)) is None:
            return  # the recording ended during this call
        name = f"call {call.id} of {call.tool}"
        if status != outcome["status"]:
            change = f"{status} instead of {outcome['status']}"
            _raise_miss(f"{name} ended as {change} ({str(result)[:300]})")
        recorded = read_result(self._recorded, outcome["result"])
        if call.tool in _TEXT_TOOLS:
            if not isinstance(recorded, dict) or "ok" not in recorded:
                return
            recorded = {"ok": recorded["ok"]}
        for difference in find_differences(recorded, result, ("result",)):
            _raise_miss(f"in {name}, {difference}")

    def check_facts(self, workspace: Workspace) -> None:
        """Requires the recorded value of each fact, which tools return as text."""
        recorded = {fact["id"]: fact["value"] for fact in self._recorded.facts()}
        values = {fact["id"]: fact["value"] for fact in workspace.facts()}
        for difference in find_differences(recorded, values):
            _raise_miss(f"the fact {difference}")


def find_differences(
    old: object, new: object, path: tuple[str, ...] = ()
) -> Iterator[str]:
    """Yields the numbers, booleans and verdicts in which two JSON values differ."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in sorted(old.keys() & new.keys()):
            yield from find_differences(old[key], new[key], (*path, key))
        return
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for i, item in enumerate(old):
            yield from find_differences(item, new[i], (*path, str(i)))
        return
    if isinstance(old, float) and isinstance(new, float):
        # The last digits of a statistic depend on the CPU and on SciPy's version.
        differs = not math.isclose(old, new, rel_tol=1e-9)
    else:
        is_verdict = not _VERDICT_KEYS.isdisjoint(path[-2:])
        differs = old != new and (is_verdict or _has_number([old, new]))
    if differs:
        yield f"{'.'.join(path)} is {new!r:.100} instead of {old!r:.100}"


def _has_number(value: object) -> bool:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return any(map(_has_number, value))
    return isinstance(value, int | float)


def _raise_miss(difference: str) -> NoReturn:
    raise ReplayMiss(
        f"the replay differs from its recording: {difference}; pass --order to use the "
        "recorded responses anyway"
    )
