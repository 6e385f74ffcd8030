"""The registry of agents, tools and rules, including those of plug-ins.

A plug-in is a function `register(registry)`, as in docs/research_agents.md. The user
names its file, or a package declares it as an entry point in the group
`jaxlab.research`. Plug-ins are trusted like jaxlab itself, but their agents can call
only the tools that their specs name.
"""

import dataclasses
import importlib
import importlib.metadata
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError, UserError
from jaxlab.research.manager import agents
from jaxlab.research.manager.rule_model import Rule
from jaxlab.research.tool import Tool
from jaxlab.research.types import AgentSpec
from jaxlab.system.files import normalize_path
from jaxlab.system.python_files import execute_file

ENTRY_POINT_GROUP = "jaxlab.research"
TOOL_MODULES = (
    "memory",
    "ideation.question_parser",
    "ideation.config_help",
    "ideation.next_plan",
    "ideation.cost_estimate",
    "experimentation.preregistration",
    "experimentation.runner",
    "writeup.facts",
    "writeup.figures",
    "writeup.build_pdf",
    "review.checks",
    "llm.images",
    "manager.verb_tools",
    "manager.interventions",
)
OPTIONAL_TOOLS = {
    "search_literature": "--option literature=true",
    "run_code": "--allow-code",
    "read_code": "--allow-code",
    "propose_patch": "--allow-code",
    "write_program": "--allow-code",
}
"""The built-in tools that need the user's consent, and the flag that gives it."""


@dataclasses.dataclass
class Registry:
    """The agents, tools and rules of a study, which `register` functions modify."""

    agents: dict[str, AgentSpec] = dataclasses.field(default_factory=dict)
    tools: dict[str, Tool] = dataclasses.field(default_factory=dict)
    rules: dict[str, Rule] = dataclasses.field(default_factory=dict)
    literature: Callable[[str], str] | None = None
    """Maps a search query to BibTeX, ideally with abstracts. Studies with the option
    literature=true use it instead of arXiv and Semantic Scholar."""

    def agent(self, spec: AgentSpec) -> None:
        """Adds an agent, replacing any of the same name."""
        self.agents[spec.name] = spec

    def tool(self, *tools: Tool) -> None:
        """Adds tools, replacing any of the same names."""
        self.tools |= {tool.name: tool for tool in tools}

    def rule(self, agent: str, rule: Rule) -> None:
        """Sets the rule that the rule-based model follows for an agent."""
        self.rules[agent] = rule

    def remove(self, agent: str) -> None:
        """Removes an agent.

        The manager takes over the experiments, facts or writing if nobody else can do
        them. Without a reviewer, the paper states that it was not reviewed.
        """
        self.agents.pop(agent, None)


def builtin_registry() -> Registry:
    """Returns a registry of the built-in agents, tools and rules."""
    from jaxlab.research.manager import rules

    registry = Registry()
    for spec in agents.AGENTS:
        registry.agent(spec)
    for name in TOOL_MODULES:
        registry.tool(*importlib.import_module(f"jaxlab.research.{name}").TOOLS)
    for name, rule in rules.RULES.items():
        registry.rule(name, rule)
    return registry


def configure_registry(registry: Registry, options: Mapping[str, Any]) -> Registry:
    """Returns a copy of `registry` whose agents have the tools that `options` allow.

    Raises `UserError` if there is no manager, or an option cannot be honored.
    """
    if "manager" not in registry.agents:
        raise ConfigError("a study needs an agent named 'manager'; replace it instead")
    registry = dataclasses.replace(
        registry, agents=dict(registry.agents), tools=dict(registry.tools)
    )
    if options.get("allow_code"):
        _allow_code(registry)
    _introduce_past(registry, options.get("past", ()))
    consent = options.get("literature") or False
    if consent not in (True, False):
        raise ConfigError(f"the option literature is true or false, not {consent!r}")
    if consent:
        from jaxlab.research.literature.search import make_search_tool

        registry.tool(make_search_tool(registry.literature))
        _grant(registry, ["ideation", "writer"], ["search_literature"])
    for spec in agents.AGENTS:
        is_needed = agents.NEEDED_TOOLS.get(spec.name) in registry.tools
        if is_needed and not _has_agent_for(registry, spec.name):
            _assign_to_manager(registry, spec)
    return registry


def _allow_code(registry: Registry) -> None:
    """Gives agents the tools that read, write and run code."""
    from jaxlab.research.experimentation import code_tools, written_program
    from jaxlab.research.patching import sandbox

    if why := sandbox.check():
        raise UserError(f"--allow-code needs a sandbox, which is unavailable: {why}")
    tools = [sandbox.run_code, *code_tools.TOOLS, written_program.write_program]
    for spec in filter(None, map(registry.agents.get, agents.PLANNERS)):
        text = f"{spec.instructions}\n{agents.CODE_INSTRUCTIONS}"
        registry.agent(dataclasses.replace(spec, instructions=text))
    registry.tool(*tools)
    names = [tool.name for tool in tools]
    _grant(registry, ["experiment"], names)
    if not _has_agent_for(registry, "experiment"):
        _grant(registry, ["manager"], names)
    _grant(registry, ["ideation", "writer", "reviewer"], ["read_code"])


def _introduce_past(registry: Registry, past: Sequence[Mapping[str, Any]]) -> None:
    """Adds the earlier studies' folders and questions to every agent's prompt."""
    lines = [
        f"- past/{number}/ asked: {study['question']}"
        for number, study in enumerate(past, 1)
    ]
    if not lines:
        return
    addition = agents.CONTINUATION_INSTRUCTIONS.format(studies="\n".join(lines))
    for spec in list(registry.agents.values()):
        text = f"{spec.instructions}\n{addition}"
        registry.agent(dataclasses.replace(spec, instructions=text))


def _assign_to_manager(registry: Registry, spec: AgentSpec) -> None:
    text = "\n" + spec.instructions.removesuffix(agents.SHARED_INSTRUCTIONS)
    _grant(registry, ["manager"], spec.tools)
    manager = registry.agents["manager"]
    text = f"{manager.instructions}\n{agents.TAKE_OVER.format(spec)}{text}"
    turns = manager.max_turns + spec.max_turns
    registry.agent(dataclasses.replace(manager, instructions=text, max_turns=turns))


def _has_agent_for(registry: Registry, role: str) -> bool:
    tool = agents.NEEDED_TOOLS[role]
    specs = registry.agents.values()
    return role in registry.agents or any(tool in spec.tools for spec in specs)


def _grant(registry: Registry, names: Sequence[str], tools: Sequence[str]) -> None:
    for spec in filter(None, map(registry.agents.get, names)):
        all_tools = tuple(dict.fromkeys((*spec.tools, *tools)))
        registry.agent(dataclasses.replace(spec, tools=all_tools))


def describe_withheld_tools(registry: Registry) -> list[str]:
    """Returns a warning for each tool that an agent names, but the study forbids."""
    return [
        f"warning: {spec.name} does not get {name}, which needs {OPTIONAL_TOOLS[name]}"
        for spec in registry.agents.values()
        for name in spec.tools
        if name in OPTIONAL_TOOLS and name not in registry.tools
    ]


def _register_file(registry: Registry, path: Path) -> None:
    if path.suffix != ".py" or not path.is_file():
        raise ConfigError(f"--plugin {path} is no Python file")
    try:
        execute_file(path).register(registry)
    except Exception as error:
        raise UserError(
            f"--plugin {path} failed ({type(error).__name__}: {error}); it needs a "
            "function register(registry) that runs"
        ) from error


def load_registry(
    registry: Registry | None = None, files: Sequence[str] = ()
) -> Registry:
    """Adds the installed plug-ins, and those in `files`, to the (built-in) registry.

    Raises `UserError` if a plug-in fails or its agent names an unknown tool.
    """
    registry = builtin_registry() if registry is None else registry
    builtin_agents = set(registry.agents)
    entry_points = importlib.metadata.entry_points(group=ENTRY_POINT_GROUP)
    for entry_point in sorted(entry_points, key=lambda p: p.name):
        try:
            entry_point.load()(registry)
        except Exception as error:
            raise UserError(
                f"the entry point {entry_point.name} = {entry_point.value} of the "
                f"group {ENTRY_POINT_GROUP} failed ({type(error).__name__}: {error}); "
                "fix or uninstall it"
            ) from error
    for file in files:
        _register_file(registry, normalize_path(file))
    known = {*registry.tools, *OPTIONAL_TOOLS, "delegate", "finish"}
    for spec in registry.agents.values():
        missing = sorted({*spec.tools} - known)
        if missing and spec.name not in builtin_agents:
            raise UserError(
                f"agent {spec.name!r} names unknown tools: {', '.join(missing)}; "
                f"available: {', '.join(sorted(known))}"
            )
    return registry
