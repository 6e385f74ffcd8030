"""Builds the result of `compare`."""

import json
from collections.abc import Sequence
from typing import Any

from jaxlab.research.comparison.merge import Trees
from jaxlab.research.comparison.summary import NO_DIFFERENCE
from jaxlab.research.experimentation import preregistration
from jaxlab.research.statistics import analysis, staged
from jaxlab.research.storage.workspace import Workspace

Json = dict[str, Any]


def describe_budget(looks: Sequence[int]) -> str:
    """Returns the line that announces a test's runs."""
    budget = f"{looks[0]} seeds, or {2 * looks[0]} runs"
    if len(looks) > 1:
        budget += f", and up to {looks[-1]} seeds while more can decide"
    return f"after a check of each tree, the test takes {budget}"


def describe_no_test(metric: str, alpha_left: float) -> Json:
    """Returns the result for a change that cannot affect a run."""
    return {
        "verdict": NO_DIFFERENCE,
        "metric": metric,
        "base": {"score": None},
        "head": {"score": None},
        "difference": 0.0,
        "interval": [0.0, 0.0],
        "level": 1.0,
        "p": 1.0,
        "alpha": 0.0,
        "alpha_left": alpha_left,
        "data": "without runs",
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
    # `left_out` names the protected files, and the test repeats a jump's warning.
    warnings = [w for w in tried.get("warnings", ()) if "`open`" not in w]
    warnings = [w for w in warnings if w not in " ".join(test["warnings"])]
    warnings += test["warnings"]
    if budget := test.get("budget_change"):
        warnings.append(f"the commits have unequal budgets: {json.dumps(budget)}")
    names = "p", "alpha", "alpha_left", "data", "seeds"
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
