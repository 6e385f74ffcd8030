"""Describes a plan to the user who is asked to approve it."""

import json

from jaxlab.research.experimentation import preregistration
from jaxlab.research.ideation.cost_estimate import estimate_plan
from jaxlab.research.patching.patch_report import format_patches
from jaxlab.research.stored_plan import StoredArm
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
    lines += format_patches(context.workspace, plan)
    return "\n".join(lines)


def _format_arm(arm: StoredArm) -> str:
    line = f"arm {arm['name']}: {arm['config']}"
    if settings := [f"{k}={json.dumps(v)}" for k, v in arm["overrides"].items()]:
        line += f" with {', '.join(settings)}"
    return line
