"""Chooses an arm of the program that agents wrote, and copies its code for the user."""

import math
import shutil
import tempfile
from functools import partial
from pathlib import Path

from jaxlab.research.experimentation import (
    preregistration,
    task_settings,
    written_program,
)
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import patches
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context
from jaxlab.research.types import ToolError

UNREVIEWED = "a model wrote this code; read it before you run it outside the sandbox"


def select_best_arm(context: Context) -> tuple[int, str]:
    """Returns the last tested plan, or else the last pilot, and its best arm.

    A control, which has another task, is never chosen.
    """
    workspace = context.workspace
    plans = preregistration.active_plans(workspace, context.events())
    tests_last = sorted(plans, key=lambda n: (bool(plans[n]["comparisons"]), n))
    for number in reversed(tests_last):
        plan = plans[number]
        if not (looks := analysis.completed_looks(workspace, plan)):
            continue
        seeds = plan["looks"][looks[-1]]
        controls = list_controls(context, plan)
        means = {}
        for arm, values in analysis.metric_by_arm(workspace, plan).items():
            mean = float(values[:seeds].mean())  # NaN if a run failed
            is_candidate = "written" in plan["resolved"][arm] and arm not in controls
            if is_candidate and math.isfinite(mean):
                means[arm] = mean
        if means:
            best = min if plan["direction"] == "lower" else max
            return number, best(means, key=means.__getitem__)
    raise ToolError(
        "no arm of the agents' program has finished, other than controls; resume the "
        "study"
    )


def list_controls(context: Context, plan: StoredPlan) -> set[str]:
    """Returns the names of a plan's controls: the arms that change the program's task.

    See `task_settings`. An arm is a control if its task differs from the program's
    default task. But if all arms of the study's active plans have the same task, that
    task is the study's, and there are no controls.
    """
    workspace = context.workspace
    events = context.events()
    names = task_settings.read_names(events) or ()
    defaults = load_program(workspace.resolve(written_program.CONFIG)).fields
    read_task = partial(task_settings.read_task, names, defaults=defaults)
    plans = preregistration.active_plans(workspace, events).values()
    tasks = [read_task(arm) for other in plans for arm in other["resolved"].values()]
    if all(task == tasks[0] for task in tasks):
        return set()
    return {name for name, arm in plan["resolved"].items() if read_task(arm)}


def describe_controls(context: Context, plan: StoredPlan) -> list[str]:
    """Returns a warning if arms were passed over, or if the winner may be a control."""
    if task_settings.read_names(context.events()) is None:
        return [
            "the agents did not declare which settings change the task; check that "
            "this arm's settings do not make it easier"
        ]
    if controls := sorted(list_controls(context, plan)):
        return [f"controls with another task did not compete: {', '.join(controls)}"]
    return []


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
