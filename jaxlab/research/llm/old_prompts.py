"""Restores the prompts of protocols 1 and 2, so that such studies resume and replay."""

import dataclasses
import inspect
import tomllib
from pathlib import Path
from typing import Any

from jaxlab.research.tool import Tool, split_paragraphs
from jaxlab.research.types import AgentSpec

TEXT = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))
VERBS = ("open", "try", "confirm", "facts", "paper", "verify")
"""The tools that protocol 2 added."""


def restore_agent(spec: AgentSpec, builtin: AgentSpec, protocol: int) -> AgentSpec:
    """Reverts what `spec` has of the `builtin` agent, and keeps a plug-in's changes."""
    text = TEXT["instructions"][spec.name] + TEXT["shared"]
    later_tools = VERBS
    if protocol == 2:
        text = text + TEXT["verb_instructions"].get(spec.name, "")
        later_tools = ()
    dropped = {*later_tools, *TEXT["later_tools"]} & {*builtin.tools}
    return dataclasses.replace(
        spec,
        purpose=spec.purpose.replace(builtin.purpose, TEXT["purposes"][spec.name]),
        instructions=spec.instructions.replace(builtin.instructions, text),
        tools=tuple(name for name in spec.tools if name not in dropped),
    )


def describe_tool(tool: Tool, protocol: int) -> tuple[str, dict[str, Any]]:
    """Returns a tool's description, and its schema without argument descriptions."""
    text = tool.description or tool.purpose
    schema = tool.arguments.model_json_schema()
    if tool.name in TEXT["tools"] and tool.fn.__module__.startswith("jaxlab."):
        text = TEXT["tools"][tool.name]
        later_arguments = TEXT["later_arguments"].get(tool.name, [])
        if (tool.name, protocol) == ("propose_patch", 1):
            text = TEXT["propose_patch_1"]
            later_arguments = [*later_arguments, "parent"]
        for name in later_arguments:
            del schema["properties"][name]
    elif tool.argument_help:
        text = "\n".join(split_paragraphs(inspect.getdoc(tool.fn) or ""))
    return text, schema
