"""Chooses an arm of the program that agents wrote, and copies its code for the user."""

import math
import shutil
import tempfile
from pathlib import Path

from jaxlab.research.experimentation import preregistration, written_program
from jaxlab.research.patching import patches
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError

UNREVIEWED = "a model wrote this code; read it before you run it outside the sandbox"


def select_best_arm(context: Context) -> tuple[int, str]:
    """Returns the last tested plan, or else the last pilot, and its best arm."""
    workspace = context.workspace
    plans = preregistration.active_plans(workspace, context.events())
    tests_last = sorted(plans, key=lambda n: (bool(plans[n]["comparisons"]), n))
    for number in reversed(tests_last):
        plan = plans[number]
        if not (looks := analysis.completed_looks(workspace, plan)):
            continue
        seeds = plan["looks"][looks[-1]]
        means = {}
        for arm, values in analysis.metric_by_arm(workspace, plan).items():
            mean = float(values[:seeds].mean())  # NaN if a run failed
            if math.isfinite(mean) and "written" in plan["resolved"][arm]:
                means[arm] = mean
        if means:
            best = min if plan["direction"] == "lower" else max
            return number, best(means, key=means.__getitem__)
    raise ToolError("no arm of the agents' program has finished; resume the study")


def list_beaten(workspace: Workspace, plan: StoredPlan, arm: str) -> set[str]:
    """Returns the arms that a plan's tests found to be worse than `arm`."""
    verdicts = analysis.compute_verdicts(workspace, plan)
    beaten = set()
    for comparison in plan["comparisons"]:
        weights = comparison["weights"]
        is_better = analysis.is_better(plan, verdicts[comparison["name"]])
        if len(weights) == 2 and arm in weights and is_better == (weights[arm] > 0):
            beaten |= weights.keys() - {arm}
    return beaten


def export_program(workspace: Workspace, patch: str, target: Path) -> list[str]:
    """Writes the program with a patch to `target`, and returns the new files.

    Raises `ToolError`, and changes nothing, if that would replace other contents.
    """
    with tempfile.TemporaryDirectory() as scratch:
        tree = Path(scratch, "tree")
        shutil.copytree(workspace.root / patches.WRITTEN, tree)
        if patch != "none":
            patches.apply_patch(workspace.read_text(f"patches/{patch}.patch"), tree)
            settings = workspace.read_json(f"patches/{patch}.json").get("settings", {})
            with (tree / Path(written_program.CONFIG).name).open("a") as toml:
                toml.write(written_program.format_entries(settings))  # in [fields]
        new = []
        for file in sorted(filter(Path.is_file, tree.rglob("*"))):
            copy = target / file.relative_to(tree)
            if not copy.exists():
                new.append(str(copy.relative_to(target.parent)))
            elif copy.read_bytes() != file.read_bytes():
                raise ToolError(f"{copy} has other contents; rename {target.name}")
        shutil.copytree(tree, target, dirs_exist_ok=True)
    return new
