"""Finds earlier comparisons in a workspace's journal, `comparisons.jsonl`.

| kind | data |
| --- | --- |
| study | name, request, holdout, idea, warnings |
| verdict | request, result |
"""

from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.research.comparison.merge import Trees
from jaxlab.research.comparison.requests import Inspection, Request
from jaxlab.research.experimentation import input_hashes, program_inputs, runtime
from jaxlab.research.statistics import history
from jaxlab.research.statistics.attempts import arm_name
from jaxlab.research.storage.journal import Journal
from jaxlab.research.storage.workspace import Workspace

Json = dict[str, Any]
Holdout = list[str | list[str]]
"""The folder of a program's TOML file, and its `holdout` command."""


class Stored(NamedTuple):
    """The stored verdict on a change."""

    result: Json | None
    """None if there is none that still holds."""
    warnings: list[str]


def locate_study(journal: Journal, name: str) -> Path:
    """Returns the folder of a comparison's study."""
    return journal.path.with_name("studies") / name


def list_studies(journal: Journal, holdout: Holdout | None = None) -> list[Json]:
    """Returns the events of the studies on a holdout, or of all, oldest first."""
    studies = [event.data for event in journal.events if event.kind == "study"]
    return [study for study in studies if holdout in (None, study["holdout"])]


def can_resume(journal: Journal, study: Json, request: Request) -> bool:
    """Returns whether a study is an unfinished test of the same request."""
    if not _is_same_test(study["request"], request):
        return False
    results = [e.data["result"] for e in journal.events if e.kind == "verdict"]
    if any(Path(result["study"]).name == study["name"] for result in results):
        return False
    return not request.list_changes(Request(**study["request"]), with_shared=False)


def find_verdict(journal: Journal, inspection: Inspection, trees: Trees) -> Stored:
    """Returns the verdict on the same request, or a warning of why it does not hold."""
    request = inspection.request
    stale = Stored(None, [])
    for event in journal.events:
        if event.kind != "verdict":
            continue
        if _is_same_test(event.data["request"], request):
            changes = request.list_changes(Request(**event.data["request"]))
            if not changes:
                return Stored(event.data["result"], [])
            names = runtime.format_changes(changes)
            stale = Stored(None, [f"this is a new test, since {names} changed"])
    if stale.warnings:
        return stale
    return _find_format_8_verdict(journal, inspection, trees)


def _is_same_test(stored: Json, request: Request) -> bool:
    """Returns whether a stored request has the same code, settings and seeds."""
    return "looks" in stored and Request(**stored).seed_key == request.seed_key


def _find_format_8_verdict(
    journal: Journal, inspection: Inspection, trees: Trees
) -> Stored:
    """Returns a verdict whose request names only the commits, which ran unmerged.

    Its study has the rest. That format promised the same verdict for the same commits
    and data, so another environment gets a warning and no new test.
    """
    request = inspection.request
    wanted = [trees.base, trees.merged, request.looks]
    for event in reversed(journal.events):
        old = event.data["request"]
        if event.kind != "verdict" or "looks" in old:
            continue
        if [old["base"], old["head"], [old["seeds"]]] != wanted:
            continue
        result = event.data["result"]
        study = Workspace(locate_study(journal, Path(result["study"]).name))
        *_, (_, test) = history.load_plans(study).items()
        base = test["resolved"][arm_name(0)]
        is_same = base["snapshot"]["hash"] == inspection.snapshot
        is_same = is_same and base["config"]["type"] == Path(request.config).name
        if not is_same or program_inputs.read_hashes(base) != request.data:
            continue
        warnings = []
        environment = test.get("environment", {})
        if changes := input_hashes.list_changes(environment, request.environment):
            warnings.append(
                f"{runtime.format_changes(changes)} changed since this verdict, so it "
                "may no longer hold; omit --seeds for a new test"
            )
        added = {"seeds": test["seeds"], "level": 1 - result["alpha"], "short_of": None}
        return Stored(added | result, warnings)
    return Stored(None, [])
