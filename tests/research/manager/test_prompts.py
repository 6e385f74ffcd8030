"""Every argument is described."""

import pytest

from jaxlab.research.ideation.config_help import describe_config
from jaxlab.research.llm.context import study_prompt, tool_definitions
from jaxlab.research.manager import driver
from jaxlab.research.manager.registry import (
    builtin_registry,
    configure_registry,
)
from jaxlab.research.patching import sandbox
from tests.research.support.study import study


def collect_prompts(monkeypatch):
    """Returns each agent's purpose, instructions and tools, with all options on."""
    monkeypatch.setattr(sandbox, "check", lambda: None)
    registry = builtin_registry()
    registry.literature = str
    registry.tool(driver.finish, driver.delegate)
    options = {"allow_code": True, "literature": True}
    registry, rows = configure_registry(registry, options), []
    for spec in registry.agents.values():
        tools = tool_definitions((*spec.tools, "finish"), registry.tools)
        tools = [[t.name, t.description, t.parameters_json_schema] for t in tools]
        prompt = spec.instructions + study_prompt(options, "Is it so?")
        rows.append([spec.purpose, prompt, tools])
    return rows


def test_agents_see_the_question_and_every_arguments_description(monkeypatch):
    for _, prompt, tools in collect_prompts(monkeypatch):
        assert "Is it so?" in prompt
        for name, description, schema in tools:
            assert "Args:" not in description
            for argument, field in schema["properties"].items():
                assert field.get("description"), (name, argument)


@pytest.mark.slow
def test_config_fields_come_with_their_documentation(tmp_path):
    with study(tmp_path, trainer=None) as context:
        fields = describe_config(context, "gpt_gossip", "o")
    assert fields["optimizer.bits"].startswith("{1,2,4,8} bits per parameter")
    assert fields["optimizer.inner.weight_decay"].endswith("(default: 0.1)")
    assert "out" not in fields
