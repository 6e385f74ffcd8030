"""Takes a try and its descendants out of a study's results.

A retraction does not change the alpha that has been spent. Alpha bounds the probability
of an error in any test, retracted or not, so the bound holds for the remaining tests.
Refunds of alpha stand too: each returned only what its own test had spent, and revoking
one would penalize the user for reporting a mistake.
"""

from typing import Any

from jaxlab.research import improvement, memory
from jaxlab.research.statistics.attempts import fold_attempts, list_lineage
from jaxlab.research.tool import Context, tool
from jaxlab.research.types import ToolError


@tool("idempotent")
def retract(context: Context, attempt: int, reason: str) -> dict[str, Any]:
    """Takes a try, and all tries that build on it, out of the results for good.

    Use it when a score is invalid, as after a leak of the targets. The paper can then
    claim none of their tests, and its appendix lists them with the reason.

    Args:
        attempt: number of the try that introduced the fault.
        reason: the fault in a sentence, for the paper.
    """
    improvement.read_goal(context)
    attempts = fold_attempts(context.events())
    reason = " ".join(reason.split())
    if not reason:
        raise ToolError("give the reason in a sentence; the paper lists it")
    if attempt == 0:
        raise ToolError("the baseline cannot be retracted; fix it in a new study")
    if attempt not in [a.n for a in attempts if a.retracted]:  # else a repeated call
        improvement.select_try(attempts, attempt)
        context.record("retract", n=attempt, reason=reason)
        attempts = fold_attempts(context.events())
    target = attempts[attempt]
    # Later studies inherit the notes, of which an earlier one may praise this try.
    text = f"Try {attempt} (“{target.idea}”) was retracted: {target.retracted}"
    memory.note(context, text, "negative")
    improvement.commit_agents_tries(context)

    numbers = [a.n for a in attempts if target in list_lineage(attempts, a.n)]
    loop = improvement.describe_loop(context)
    tests = [t for t in loop["tests"] if {t["attempt"], t["against"]} & {*numbers}]
    warnings = []
    if tests:
        warnings.append(
            "the withdrawn tests still count: their alpha stays spent or refunded as "
            "it was, and a holdout that they used has been seen"
        )
    if context.workspace.exists("paper/paper.pdf"):
        warnings.append("a paper from before the retraction must be written again")
    return {
        "retracted": numbers,
        "reason": target.retracted,
        "incumbent": loop["incumbent"],
        "withdrawn_plans": sorted({test["plan"] for test in tests}),
        "alpha_left": loop["alpha_left"],
        "warnings": warnings,
    }
