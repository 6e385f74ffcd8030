"""Describes a plan or a call to the user who is asked to approve it."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from jaxlab.research.experimentation import preregistration
from jaxlab.research.ideation.cost_estimate import estimate_plan
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredArm, StoredPlan
from jaxlab.research.tool import Context


def format_plan(context: Context, number: int) -> str:
    """Returns a plan's purpose, arms, seeds, remaining cost and patches as text."""
    plan = preregistration.read_plan(context.workspace, number)
    goal = f"{plan['direction']} {plan['metric']} is better"
    lines = [f"plan {number} ({plan['stage']}): {goal}"]
    if plan["amends"] is not None:
        lines.append(f"amends: plan {plan['amends']}")
    if "why" in plan:
        lines.append(f"purpose: {plan['why']}")
    lines += [_format_arm(arm) for arm in plan["arms"]]
    for folder in {
        x["written"]["folder"] for x in plan["resolved"].values() if "written" in x
    }:
        lines.append(f"code: written by an agent; read it in the study's {folder}/")
    lines.append(f"seeds: {', '.join(map(str, plan['seeds']))}")
    if tests := ", ".join(c["name"] for c in plan["comparisons"]):
        data = ", on the holdout" if "holdout" in plan else ""
        lines.append(f"tests: {tests}, at alpha {plan['alpha']:.3g}{data}")
    lines.append(f"cost: {estimate_plan(context, plan)}")
    lines += _format_patches(context.workspace, plan)
    return "\n".join(lines)


def format_arguments(args: Mapping[str, Any]) -> str:
    """Returns a call's multi-line arguments and its edits, in full."""
    lines = [f"{k}:\n{v}" for k, v in args.items() if isinstance(v, str) and "\n" in v]
    for edit in args.get("edits") or ():
        file, old, new = (str(edit.get(k, "")) for k in ("file", "old", "new"))
        lines.append(file)
        lines += [f"-{line}" for line in old.splitlines()]
        lines += [f"+{line}" for line in new.splitlines()]
    return "\n".join(lines)


def _format_patches(workspace: Workspace, plan: StoredPlan) -> Iterator[str]:
    """Yields the full diff of each patch, under the names of the arms that run it."""
    arms: dict[str, list[str]] = {}
    for arm, resolved in plan["resolved"].items():
        if change := resolved.get("change"):
            arms.setdefault(f"patches/{change['patch']}.patch", []).append(arm)
    for path, names in arms.items():
        yield from (f"arm {arm} runs the code with {path}:" for arm in names)
        yield workspace.read_text(path)


def _format_arm(arm: StoredArm) -> str:
    line = f"arm {arm['name']}: {arm['config']}"
    if settings := [f"{k}={json.dumps(v)}" for k, v in arm["overrides"].items()]:
        line += f" with {', '.join(settings)}"
    return line
