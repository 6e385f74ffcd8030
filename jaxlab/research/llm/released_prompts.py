"""Reads the prompts of earlier study formats, so that such studies resume and replay.

`jaxlab/_legacy/prompts/N.json` has the agents and tools of format N as a model saw
them. These files are never edited.
"""

import dataclasses
import functools
import inspect
import json
from typing import Any, TypedDict

from jaxlab.research.study_format import StudyFormat
from jaxlab.research.tool import Tool, split_paragraphs
from jaxlab.research.types import AgentSpec
from jaxlab.system.package import PACKAGE


class AgentText(TypedDict):
    """A built-in agent of an earlier format."""

    purpose: str
    instructions: str
    tools: list[str]
    take_over: str
    """The instructions that the manager gains if this agent is removed."""


class ToolText(TypedDict):
    """A tool's description, and the JSON schema of its arguments."""

    description: str
    schema: dict[str, Any]


class Prompts(TypedDict):
    """The fixed text that a format sent to models."""

    study: str
    agents: dict[str, AgentText]
    tools: dict[str, ToolText]


@functools.cache
def load_prompts(study_format: StudyFormat) -> Prompts:
    """Returns the prompts of a format that is not the latest."""
    path = PACKAGE / f"_legacy/prompts/{study_format.version}.json"
    return json.loads(path.read_bytes())


def restore_agent(
    spec: AgentSpec, builtin: AgentSpec, study_format: StudyFormat
) -> AgentSpec:
    """Reverts what `spec` has of the `builtin` agent, and keeps a plug-in's changes."""
    if study_format.is_latest:
        return spec
    old = load_prompts(study_format)["agents"][spec.name]
    later_tools = {*builtin.tools} - {*old["tools"]}
    instructions = spec.instructions.replace(builtin.instructions, old["instructions"])
    return dataclasses.replace(
        spec,
        purpose=spec.purpose.replace(builtin.purpose, old["purpose"]),
        instructions=instructions,
        tools=tuple(name for name in spec.tools if name not in later_tools),
    )


def describe_tool(tool: Tool, study_format: StudyFormat) -> ToolText:
    """Returns a tool as a study of this format presents it."""
    if not study_format.is_latest and tool.fn.__module__.startswith("jaxlab."):
        if old := load_prompts(study_format)["tools"].get(tool.name):
            return old
    if tool.argument_help and not study_format.describes_arguments:
        text = "\n".join(split_paragraphs(inspect.getdoc(tool.fn) or ""))
        return {"description": text, "schema": tool.arguments.model_json_schema()}
    return {"description": tool.description or tool.purpose, "schema": tool.schema}
