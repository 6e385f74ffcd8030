"""Every argument is described, and earlier protocols keep their exact text."""

import hashlib
import json

import pytest

from jaxlab.research import Context, tool
from jaxlab.research.ideation.config_help import describe_config
from jaxlab.research.llm.context import study_prompt, tool_definitions
from jaxlab.research.manager import driver
from jaxlab.research.manager.registry import (
    builtin_registry,
    configure_registry,
)
from jaxlab.research.patching import sandbox
from jaxlab.research.study_format import LATEST, StudyFormat
from tests.research.support.study import study

WORKERS = "experiment", "curator", "writer"


def collect_prompts(monkeypatch, protocol, removed=()):
    """Returns each agent's purpose, instructions and tools, with all options on."""
    monkeypatch.setattr(sandbox, "check", lambda: None)
    registry = builtin_registry()
    registry.literature = str
    registry.tool(driver.finish, driver.delegate)
    for name in removed:
        registry.remove(name)
    options = {"protocol": protocol, "allow_code": True, "literature": True}
    registry, rows = configure_registry(registry, options), []
    for spec in registry.agents.values():
        tools = tool_definitions(
            (*spec.tools, "finish"), registry.tools, StudyFormat(protocol)
        )
        tools = [[t.name, t.description, t.parameters_json_schema] for t in tools]
        prompt = spec.instructions + study_prompt(options, "Is it so?")
        rows.append([spec.purpose, prompt, tools])
    return rows


@pytest.mark.slow
@pytest.mark.parametrize(
    "protocol, removed, released",
    [
        (1, (), "d780aabd1eee"),
        (1, WORKERS, "93a3f1963322"),
        (2, (), "0909ead7ff00"),
        (2, WORKERS, "e74141925bf9"),
        (3, (), "83daa5709a89"),
        (3, WORKERS, "fbdc3c5d8936"),
    ],
)
def test_earlier_protocols_keep_their_text(monkeypatch, protocol, removed, released):
    text = json.dumps(collect_prompts(monkeypatch, protocol, removed))
    assert hashlib.sha256(text.encode()).hexdigest()[:12] == released


def test_agents_see_the_question_and_every_arguments_description(monkeypatch):
    for _, prompt, tools in collect_prompts(monkeypatch, LATEST.version):
        assert "Is it so?" in prompt
        for name, description, schema in tools:
            assert "Args:" not in description
            for argument, field in schema["properties"].items():
                assert field.get("description"), (name, argument)


def test_a_plugins_tool_keeps_its_text_in_an_earlier_protocol():
    @tool()
    def read(context: Context, path: str) -> None:
        """Reads.

        Args:
            path: a file.
        """

    (old,) = tool_definitions(["read"], {"read": read}, StudyFormat(2))
    assert old.description == "Reads.\nArgs: path: a file."
    assert "a file" not in str(old.parameters_json_schema)


@pytest.mark.slow
def test_config_fields_come_with_their_documentation(tmp_path):
    with study(tmp_path, trainer=None) as context:
        fields = describe_config(context, "gpt_gossip", "o")
    assert fields["optimizer.bits"].startswith("{1,2,4,8} bits per parameter")
    assert fields["optimizer.inner.weight_decay"].endswith("(default: 0.1)")
    assert "out" not in fields
