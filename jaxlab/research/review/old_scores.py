"""Finds scores that an earlier release may have measured wrongly.

Such a study still verifies, since its paper states what its runs recorded.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from jaxlab.research.experimentation import metric_parsers
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import patches
from jaxlab.research.statistics import analysis, history
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.types import ToolError

UNPATCHED_SCORER = (
    "an earlier release scored {arms} with the baseline's code, so the scores are "
    "wrong if the `score` command imports or reads an edited file; run them again"
)


def has_unpatched_scorer(resolved: Mapping[str, Any]) -> bool:
    """Returns whether an arm has edits that its `score` command did not see."""
    return _is_old(resolved) and "change" in resolved and "score" in resolved["program"]


def list_warnings(workspace: Workspace) -> list[str]:
    """Returns a line for each way in which a study's scores may be wrong."""
    unpatched = set()
    misread = set()
    has_data = False
    for plan in history.load_plans(workspace).values():
        for arm, resolved in plan["resolved"].items():
            if not _is_old(resolved):
                continue
            if has_unpatched_scorer(resolved):
                unpatched.add(arm)
            if resolved["program"]["metrics"] == metric_parsers.OUTPUT:
                misread.update(_iter_misread(workspace, plan, arm))
            has_data = has_data or _has_data(workspace, resolved)
    warnings = []
    if unpatched:
        warnings.append(UNPATCHED_SCORER.format(arms=", ".join(sorted(unpatched))))
    if misread:
        warnings.append(
            f"an earlier release misread the metric in the output of {len(misread)} "
            f"runs; see runs/{min(misread)}/stdout.log"
        )
    if has_data:
        warnings.append(
            "an earlier release did not hash the program's `data`, so its scores are "
            "comparable only if those files stayed the same"
        )
    return warnings


def _is_old(resolved: Mapping[str, Any]) -> bool:
    """Returns whether a program's arm was registered before data were hashed."""
    return "program" in resolved and "outputs" not in resolved


def _has_data(workspace: Workspace, resolved: Mapping[str, Any]) -> bool:
    """Returns whether the TOML file in the study's snapshot lists `data`."""
    if "snapshot" not in resolved:
        return False
    name = resolved["program"]["file"].removeprefix(resolved["snapshot"]["tree"])
    path = workspace.root / f"{patches.SNAPSHOT}{name}"
    try:
        return bool(load_program(path).data)
    except ToolError:
        return False


def _iter_misread(workspace: Workspace, plan: StoredPlan, arm: str) -> Iterator[str]:
    """Yields the runs whose output has another metric than was recorded."""
    metric = plan["resolved"][arm]["program"]["metric"]
    for run in plan["runs"][arm]:
        result = analysis.read_result(workspace, run) or {}
        log = f"runs/{run}/stdout.log"
        # The mean of the rows replaces a printed metric.
        if result.get("status") != "done" or result.get("row_scores"):
            continue
        if not workspace.exists(log):
            continue
        text = metric_parsers.decode_text(workspace.read_bytes(log))
        try:
            records = metric_parsers.parse_records(text, metric_parsers.OUTPUT, metric)
        except ValueError:  # the number is ambiguous
            records = []
        printed = [record[metric] for record in records if metric in record]
        if printed[-1:] != [analysis.final_metric(workspace, run, metric)]:
            yield run
