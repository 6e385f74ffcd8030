"""Builds the result of `compare`."""

import json
from collections.abc import Sequence
from typing import Any

from jaxlab.research.comparison import summary
from jaxlab.research.comparison.merge import Trees
from jaxlab.research.experimentation import overridden_edits, preregistration
from jaxlab.research.experimentation.program_schema import RESERVED_NAMES
from jaxlab.research.patching import working_tree
from jaxlab.research.patching.repository import Repository
from jaxlab.research.statistics import analysis, staged
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan

Json = dict[str, Any]


def describe_budget(looks: Sequence[int]) -> str:
    """Returns the line that announces a test's runs."""
    budget = f"{looks[0]} seeds, or {2 * looks[0]} runs"
    if len(looks) > 1:
        budget += f", and up to {looks[-1]} seeds while more can decide"
    return f"after a check of each tree, the test takes {budget}"


def describe_no_test(verdict: str, metric: str) -> Json:
    """Returns the result of a comparison that needs no test, or allows none."""
    difference = 0.0 if verdict == summary.NO_DIFFERENCE else None
    return {
        "verdict": verdict,
        "metric": metric,
        "base": {"score": None},
        "head": {"score": None},
        "difference": difference,
        "interval": [difference, difference],
        "level": 1.0,
        "p": 1.0,
        "alpha": 0.0,
        "data": "without a test",
        "seeds": [],
        "short_of": None,
        "settings": {},
        "warnings": [],
        "study": None,
    }


def describe_test(study: Workspace, tried: Json, test: Json) -> Json:
    """Returns the result of a test, given those of the study's `try` and `confirm`."""
    plan = preregistration.read_plan(study, test["plan"])
    (verdict,) = analysis.compute_verdicts(study, plan).values()
    outcome = verdict.found
    if outcome in ("higher", "lower"):
        outcome = "better" if outcome == plan["direction"] else "worse"
    interval = test["interval"]
    short_of = None
    is_identical = test["candidate"]["values"] == test["reference"]["values"]
    if outcome == "undecided" and is_identical and verdict.mean == 0:
        # Without a variance, the sign-flip interval of a few seeds would be infinite.
        interval = [bound or 0.0 for bound in interval]
    if outcome == "undecided" and interval != [0, 0]:
        (differences,) = analysis.read_differences(study, plan).values()
        short_of = staged.find_shortage(differences, len(test["seeds"]), plan["alpha"])
    # The test repeats a jump's warning.
    repeated = " ".join(test["warnings"])
    warnings = [w for w in tried.get("warnings", ()) if w not in repeated]
    warnings += _describe_overridden(study, plan)
    warnings += test["warnings"]
    if budget := test.get("budget_change"):
        warnings.append(f"the commits have unequal budgets: {json.dumps(budget)}")
    names = "p", "alpha", "data", "seeds"
    return {
        "verdict": outcome,
        "metric": plan["metric"],
        "base": {"score": test["reference"]["score"]},
        "head": {"score": test["candidate"]["score"]},
        "difference": test["difference"],
        "interval": interval,
        "level": verdict.level,
        **{name: test[name] for name in names},
        "short_of": short_of,
        "warnings": warnings,
        "study": str(study.root),
    }


def _describe_overridden(study: Workspace, plan: StoredPlan) -> list[str]:
    """Warns of edits to a default value that a field of the program overrides."""
    arm = plan["arms"][0]["name"]
    config = plan["resolved"][arm]["config"]
    patch = config.get("patch", "none")
    lines = working_tree.list_changed_lines(Repository(study), "none", patch)
    record = f"runs/{plan['runs'][arm][0]}/accessed.json"
    if study.exists(record):  # another script's default is of no concern
        accessed = study.read_json(record)
        lines = {(file, line) for file, line in lines if file in accessed}
    fields = sorted(config.keys() - {"type", *RESERVED_NAMES})
    return [
        f"{file} seems to change the default of {name}, but runs receive "
        f"{name}={config[name]}; change it under [fields] in {config['type']}"
        for name, file in overridden_edits.find_overridden(fields, lines).items()
    ]


def complete(result: Json, trees: Trees, left_out: list[str], require: str) -> Json:
    """Adds what belongs to this call to a result, which may be a stored one."""
    is_ok = result["verdict"] == "better"
    if require == "not-worse":
        has_diverged = (
            result["verdict"] == "unstable" and result["head"]["score"] is None
        )
        is_ok = result["verdict"] != "worse" and not has_diverged
    warnings = list(result["warnings"])
    if trees.is_ancestor:
        warnings.append("BASE contains HEAD, so nothing was merged; HEAD ran as it is")
    own = {
        "base": {"commit": trees.base, "score": result["base"]["score"]},
        "head": {"commit": trees.head, "score": result["head"]["score"]},
        "merged": trees.merged != trees.head,
        "trees": {"base": trees.base_tree, "head": trees.merged_tree},
        "left_out": left_out,
        "warnings": warnings,
    }
    tested = {name: value for name, value in result.items() if name != "ok"}
    return {"ok": is_ok} | tested | own
