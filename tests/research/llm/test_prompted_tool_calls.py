"""Tests servers that reject tools, drop them, or return tool calls as text."""

import json
import time

import pytest

from jaxlab.research.llm import images, prompted_tool_calls
from jaxlab.research.llm.client import ModelOptions
from jaxlab.research.manager.driver import Settings
from jaxlab.research.manager.registry import Registry
from jaxlab.research.memory import TOOLS
from jaxlab.research.storage.journal import read_journal
from jaxlab.research.study import run
from jaxlab.research.types import AgentSpec, Budget, GateResult
from tests.research.support.server import (
    RawResponse,
    chat_completion,
    fake_server,
    policy_handler,
)
from tests.research.support.toy import POLICY, drive, starts

CALL = {"tool": "finish", "args": {"summary": "read"}}


def run_single_agent(
    folder, url, turns=6, task="Read notes/a.md with the tool read.", **options
):
    """Runs one agent that can read files; returns (outcome, events)."""
    (folder / "notes").mkdir(parents=True, exist_ok=True)
    (folder / "notes/a.md").write_text("The answer is blue.")
    parts = Registry()
    parts.tool(*TOOLS, images.look)
    parts.agent(AgentSpec("manager", "leads", "Read, then finish.", ("read", "look")))
    outcome = run(
        task,
        folder,
        parts=parts,
        gates=lambda ws, events: [GateResult("G0", True)],
        model=ModelOptions("openai:small", url, temperature=0.0, **options),
        settings=Settings(Budget(turns=turns), backoff=0.01),
        log_fn=str,
    )
    return outcome, read_journal(folder / "journal.jsonl")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["refuses", "leaves out", "refuses forms as well"])
def test_falls_back_to_prompted_tool_calls(tmp_path, how):
    def answer(body):
        if "tools" in body:
            if how == "leaves out":
                usage = {
                    "prompt_tokens": 200,
                    "completion_tokens": 9,
                    "total_tokens": 209,
                }
                return chat_completion(text="I shall read.", usage=usage)
            raise RawResponse(
                400, b'{"error": {"message": "small does not support tools"}}'
            )
        if "response_format" in body and "as well" in how:
            raise RawResponse(
                400, b'{"error": {"message": "response_format is not known"}}'
            )
        roles = [row["role"] for row in body["messages"]]
        assert roles == ["system", "user", "assistant", "user"][: len(roles)]
        assert '"read"' in json.dumps(body) or "- read:" in json.dumps(body)
        if len(roles) == 2:
            return chat_completion(
                text='{"tool": "read", "args": {"path": "notes/a.md"}}'
            )
        assert "The answer is blue." in body["messages"][-1]["content"]
        return chat_completion(text=f"Blue.\n{json.dumps(CALL)}")

    with fake_server(answer) as (url, _):
        outcome, events = run_single_agent(tmp_path / "ws", url)
    assert outcome.code == 0, outcome
    assert sum(e.kind == "reply" for e in events) == 2


@pytest.mark.parametrize(
    ("text", "called"),
    [
        ('<tool_call>\n{"name": "a", "arguments": {"x": 1}}\n</tool_call>', ["a"]),
        ('```json\n{"tool": "a", "args": {}}\n```', ["a"]),
        ('{"function": {"name": "a", "arguments": "{}"}}', ["a"]),
        ('[{"name": "a"}, {"name": "b"}]', ["a", "b"]),
        ('{"name": "unknown", "arguments": {}}', []),
        ('The file says {"tool": "a", "args": {}}', []),
        ("{not JSON} [1, 2]", []),
    ],
)
def test_tool_calls_are_parsed_from_text(text, called):
    from pydantic_ai.messages import ModelResponse, TextPart

    parts = prompted_tool_calls.parse_tool_calls(
        ModelResponse([TextPart(text)]), ["a", "b"]
    ).parts
    assert [p.tool_name for p in parts if p.part_kind == "tool-call"] == called


@pytest.mark.slow
def test_last_budgeted_turn_may_finish(tmp_path):
    """The response may take longer than the interval between budget checks."""

    def answer(body):
        time.sleep(0.4)
        return chat_completion(("finish", CALL["args"]))

    with fake_server(answer) as (url, _):
        outcome, _ = run_single_agent(tmp_path / "ws", url, turns=1)
    assert outcome.code == 0, outcome


@pytest.mark.slow
def test_study_completes_with_text_tool_calls(tmp_path):
    policy = policy_handler(POLICY)

    def answer(body):
        reply = policy(body)
        (call,) = reply["choices"][0]["message"].pop("tool_calls")
        reply["choices"][0]["message"]["content"] = json.dumps(call["function"])
        return reply

    with fake_server(answer) as (url, _):
        outcome = drive(tmp_path / "ws", "a", model=ModelOptions("openai:x", url))
    assert outcome.code == 0 and set(starts(tmp_path / "ws")) == {"a"}


@pytest.mark.slow
@pytest.mark.parametrize("task", ["Read.", "Read. " * 2000], ids=["short", "long"])
def test_silently_dropped_tools_stay_in_the_prompt_after_a_resume(tmp_path, task):
    """Token counts reveal the loss only beside a short prompt."""

    def answer(body):
        tokens = len(json.dumps(body["messages"])) // 4
        usage = {"prompt_tokens": tokens, "completion_tokens": 9, "total_tokens": 9}
        text = "Hello." if "tools" in body else '{"tool": "list_files", "args": {}}'
        return chat_completion(text=text, usage=usage)

    with fake_server(answer) as (url, requests):
        model = ModelOptions("openai:x", url, attempts=1)
        for turns in (3, 4):
            drive(tmp_path, task, model=model, settings=Settings(Budget(turns=turns)))
    assert ["tools" in body for body in requests[2:]] == [False, False]
    assert requests[-1]["messages"][-2]["content"].count("list_files") == 1


@pytest.mark.slow
@pytest.mark.parametrize("depth", [300, 100_000])
@pytest.mark.parametrize("as_text", [False, True])
def test_deeply_nested_arguments_are_retried(tmp_path, depth, as_text):
    args = '{"path": ' + "[" * depth + "]" * depth + "}"
    text = chat_completion(text='{"tool": "read", "args": ' + args + "}")
    replies = [text if as_text else chat_completion(("read", args))]
    replies.append(chat_completion(("finish", {"summary": '"' + "[" * 99})))
    with fake_server(lambda body: replies.pop(0)) as (url, _):
        outcome, events = run_single_agent(tmp_path, url)
    assert outcome.code == 0
    assert sum(e.kind == "model_error" for e in events) == 1
