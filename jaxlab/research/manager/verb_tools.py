"""The verbs as tools of the built-in agents; see `jaxlab.research.verbs`."""

from typing import Any

from jaxlab.research import improvement, retraction
from jaxlab.research.review import publish
from jaxlab.research.review.verify import verify as verify_workspace
from jaxlab.research.tool import Context, tool
from jaxlab.research.types import ToolError


@tool("idempotent")
def facts(
    context: Context,
    plan: int | None = None,
    selectors: list[dict[str, Any]] | None = None,
    scripts: dict[str, str] | None = None,
) -> dict[str, Any]:
    """Returns the facts, claims and figures that a paper may use, and its syntax.

    Args:
        plan: list every fact of this plan; default: the main results of all plans.
        selectors: further facts of `plan`, each like {"op": "mean", "selector": {"arm":
            "a", "metric": "train/loss"}}. "sd" takes the same selector; "difference"
            and "relative" take "arms", a list of two names.
        scripts: Python sources by name, which read runs.json and print a JSON object of
            further facts, or leave a pyplot figure open, which becomes the figure
            script-NAME. They need the user's --allow-code.
    """
    if scripts and not context.options.get("allow_code"):
        raise ToolError("scripts need --allow-code, which the user has not given")
    return publish.collect_facts(context, plan, selectors, scripts)


@tool("idempotent")
def paper(context: Context, markdown: str) -> dict[str, Any]:
    """Replaces the whole paper and compiles it, or returns the problems to fix.

    Args:
        markdown: the full text, in the syntax that `facts` returns. It is stored as
            paper/paper.md.
    """
    result = publish.publish_paper(context, markdown)
    return result | {"pdf": "paper/paper.pdf"} if "pdf" in result else result


@tool("pure")
def verify(context: Context) -> dict[str, Any]:
    """Recomputes every result in the paper from the runs, and lists any mismatch."""
    return verify_workspace(context.workspace.root).json()


TOOLS = (*improvement.TOOLS, retraction.retract, facts, paper, verify)
