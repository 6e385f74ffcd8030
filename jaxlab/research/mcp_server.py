"""Serves the verbs as tools of the Model Context Protocol, on stdin and stdout."""

import inspect
import itertools
import threading
from collections.abc import Callable
from typing import Any

from jaxlab.errors import UserError
from jaxlab.research import verbs
from jaxlab.system import logs, package


def build_server() -> Any:
    """Returns the SDK's `MCPServer`; its `run` method serves until stdin closes."""
    from mcp.server.mcpserver import MCPServer

    lock = threading.Lock()
    return MCPServer(
        "jaxlab-research",
        instructions=verbs.INSTRUCTIONS.read_text(),
        version=package.installed_versions(["jaxlab"]).get("jaxlab", ""),
        tools=[_to_tool(name, verb, lock) for name, verb in verbs.VERBS.items()],
        log_level="WARNING",
    )


def _to_tool(name: str, verb: Callable[..., Any], lock: Any) -> Any:
    """Wraps a verb. Calls take turns, so a retry after a timeout gets the result.

    A cancelled call lets its current runs finish, and starts no others.
    """
    import anyio.from_thread
    import anyio.to_thread
    from mcp.server.mcpserver import Context
    from mcp.server.mcpserver.exceptions import ToolError
    from mcp.server.mcpserver.tools import Tool

    async def call(context: Context, **arguments: Any) -> dict[str, Any]:
        count = itertools.count(1)

        def report(line: str) -> None:
            anyio.from_thread.run(context.report_progress, next(count), None, line)

        def run() -> dict[str, Any]:
            # Each call's thread has its own copy of the context variables.
            verbs.CANCELLATION_CHECK.set(anyio.from_thread.check_cancelled)
            with lock, logs.forward_to(report):
                anyio.from_thread.check_cancelled()  # while it waited for its turn
                return verb(**arguments)

        try:
            return await anyio.to_thread.run_sync(run)
        except UserError as error:
            raise ToolError(str(error)) from None

    signature = inspect.signature(verb)
    parameters = [
        p.replace(annotation=str) if p.name == "workspace" else p
        for p in signature.parameters.values()
    ]
    kind = inspect.Parameter.KEYWORD_ONLY
    parameters.append(inspect.Parameter("context", kind, annotation=Context))
    vars(call)["__signature__"] = signature.replace(parameters=parameters)
    description = (inspect.getdoc(verb) or "").partition("\nExamples:")[0]
    tool = Tool.from_function(call, name, None, description, "context")
    # By default a misspelled argument would be ignored.
    tool.fn_metadata.arg_model.model_config["extra"] = "forbid"
    tool.fn_metadata.arg_model.model_rebuild(force=True)
    return tool
