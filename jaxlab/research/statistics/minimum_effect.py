"""Ensures that a minimum effect size is applied to a plan's tests, or rejected."""

import dataclasses
import math

from jaxlab.research.stored_plan import Plans
from jaxlab.research.tool import Context
from jaxlab.research.types import Plan, ToolError


def apply_option(context: Context, plan: Plan, earlier: Plans) -> Plan:
    """Returns a new plan with the user's `min_effect`, or raises `ToolError`."""
    requested = context.options.get("min_effect")
    if not requested or not plan.comparisons:
        return plan
    if plan.metric != (context.options.get("metric") or plan.metric):
        return plan  # the option is in the units of another metric
    if not isinstance(requested, int | float):
        raise ToolError(f"--option min_effect is {requested!r}, but must be a number")
    if not plan.min_effect:
        return dataclasses.replace(plan, min_effect=float(requested))
    amended = [other["min_effect"] for other in earlier.values() if other["amends"]]
    if plan.min_effect not in (requested, *amended):
        raise ToolError(
            f"min_effect is {plan.min_effect}, but the user set {requested}; omit it. "
            "Only amend_plan can change it, with a reason that the paper reports"
        )
    return plan


def check_plan(plan: Plan) -> None:
    """Raises `ToolError` unless `min_effect` can apply to each comparison."""
    margin = plan.min_effect
    if not isinstance(margin, int | float) or not 0 <= margin < math.inf:
        raise ToolError(
            f"min_effect is {margin!r}, but must be a positive number, or 0 for none"
        )
    for comparison in plan.comparisons:
        if margin and comparison.scale != "linear":
            raise ToolError(
                f"min_effect {margin:g} is in units of {plan.metric}, so it cannot "
                f"apply to {comparison.name}, whose scale is {comparison.scale}; use "
                'the scale "linear", or, unless the user set min_effect, move this '
                "comparison to a plan without one"
            )
