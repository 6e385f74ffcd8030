"""The six verbs as tools of the built-in agents; see `jaxlab.research.verbs`.

Docstrings, results and errors are hashed for replay; see `manager.agents`.
"""

from typing import Any

from jaxlab.research import improvement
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
    """Computes the facts, claims and figures that a paper may use, with its syntax.

    `plan` lists every fact of one plan, and `selectors` adds some, each {op, selector}.
    `scripts` are Python sources by name, which read runs.json and print a JSON object.
    """
    if scripts and not context.options.get("allow_code"):
        raise ToolError("scripts need --allow-code, which the user has not given")
    return publish.collect_facts(context, plan, selectors, scripts)


@tool("idempotent")
def paper(context: Context, markdown: str) -> dict[str, Any]:
    """Compiles a whole paper, in the syntax that `facts` returns, or lists problems."""
    result = publish.publish_paper(context, markdown)
    return result | {"pdf": "paper/paper.pdf"} if "pdf" in result else result


@tool("pure")
def verify(context: Context) -> dict[str, Any]:
    """Recomputes every result in the paper from the runs, and lists any mismatch."""
    return verify_workspace(context.workspace.root).json()


TOOLS = (*improvement.TOOLS, facts, paper, verify)
