"""Reads the curves of a run: any value that it logged repeatedly."""

from jaxlab.research.experimentation.counters import Curve
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan


def read_curves(
    workspace: Workspace, plan: StoredPlan, arm: str, run: str
) -> dict[str, Curve]:
    """Returns a finished run's curves, by the name of the logged value.

    A value needs at least two records to make a curve, except for the plan's metric,
    which is included even with one. The result is empty for a run without a result.
    """
    if (result := analysis.read_result(workspace, run)) is None:
        return {}
    metric = plan["metric"]
    is_program = "program" in plan["resolved"][arm]
    rows = analysis.read_metrics(workspace, run)
    own_counter = read_counter(workspace, run) if is_program else "step"
    curves = {}
    for name in sorted({name for row in rows for name in row} - {"step", own_counter}):
        records = [row for row in rows if name in row]
        if name == metric and plan.get("holdout") and not is_program:
            del records[-1:]  # the holdout's score follows the validation curve
        # Beside another metric, a program's `step` may only number the records.
        counter = "evaluation" if is_program and name != metric else own_counter
        if len(records) > 1 or name == metric:
            x = [row.get(counter, i) for i, row in enumerate(records, 1)]
            curves[name] = Curve(counter=counter, x=x, y=[row[name] for row in records])
    if "curves_sha256" in result:
        for name, curve in workspace.read_json(f"runs/{run}/curves.json").items():
            if name != metric:  # "NaN" is stored as a string
                curves[name] = curve | {"y": [float(y) for y in curve["y"]]}
    return curves


def read_counter(workspace: Workspace, run: str) -> str:
    """Returns the counter that a program logged with its metric, else "evaluation"."""
    result = analysis.read_result(workspace, run) or {}
    # Earlier releases recorded only the counters' last values.
    logged = "step" if "step" in result.get("budget", {}) else ""
    return result.get("counter", logged) or "evaluation"
