"""Tests each provider's wire format, and the dollar cap, against mocks on loopback."""

import json
from unittest import mock

import pytest

from jaxlab.errors import ConfigError
from jaxlab.research.llm.client import ModelOptions
from jaxlab.research.manager.driver import Settings
from jaxlab.research.storage.state import fold_events
from jaxlab.research.study import replay
from jaxlab.research.types import Budget
from tests.research.support.client import events_of, respond_in_order
from tests.research.support.server import (
    RawResponse,
    chat_completion,
    fake_server,
    iter_events,
)
from tests.research.support.toy import drive, quiet, toy_parts

pytestmark = pytest.mark.slow

LIST, FINISH = ("list_files", {}), ("finish", {"summary": "Done."})


def no_gates(ws, events):
    return []


@pytest.fixture
def lead(tmp_path, monkeypatch):
    """Returns a function that runs or resumes a study against a mock of `answers`.

    A `hosted` model finds the mock through its provider's environment variables.
    """
    answer = []

    def lead(name, *answers, hosted=False, usd=None, **options):
        answer[:] = [respond_in_order(*answers)]
        requests.clear()
        model = ModelOptions(
            name, None if hosted else url, allow_remote=hosted, **options
        )
        settings = Settings(Budget(usd=usd, turns=9), backoff=0.0)
        outcome = drive(tmp_path / "ws", model=model, settings=settings, gates=no_gates)
        return outcome, requests

    with fake_server(lambda body: answer[0](body)) as (url, requests):
        monkeypatch.setenv("OPENAI_BASE_URL", url)
        monkeypatch.setenv("ANTHROPIC_BASE_URL", url.removesuffix("/v1"))
        for provider in ("OPENAI", "ANTHROPIC", "DEEPSEEK", "HOUSE", "OTHER"):
            monkeypatch.setenv(f"{provider}_API_KEY", f"dummy-{provider.lower()}")
        yield lead


def anthropic_message(call, **usage):
    name, args = call
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
    redacted = {"type": "redacted_thinking", "data": "b3BhcXVl"}
    use = {"type": "tool_use", "id": f"toolu_{name}", "name": name, "input": args}
    return {
        "id": "msg_1",
        "type": "message",
        "role": "assistant",
        "model": "claude-sonnet-4-5",
        "content": [thinking, redacted, use],
        "stop_reason": "tool_use",
        "usage": {"input_tokens": 1000, "output_tokens": 100, **usage},
    }


def openai_response(call):
    name, args = call
    reasoning = {"type": "reasoning", "id": "rs_1", "summary": []}
    use = {"type": "function_call", "id": "fc_1", "call_id": f"call_{name}"}
    return {
        "id": "resp_1",
        "object": "response",
        "created_at": 1,
        "model": "gpt-5",
        "status": "completed",
        "output": [
            reasoning | {"encrypted_content": "b3BhcXVl"},
            use | {"name": name, "arguments": json.dumps(args)},
        ],
    }


def billed(call, tokens_in=3000, tokens_out=2048):
    counts = {"prompt_tokens": tokens_in, "completion_tokens": tokens_out}
    return chat_completion(call, usage=counts | {"total_tokens": sum(counts.values())})


@pytest.mark.requires("anthropic")
@pytest.mark.parametrize("hosted", [False, True])
def test_anthropic_gets_cache_marks_and_its_signatures_back(lead, tmp_path, hosted):
    name, first = "anthropic:claude-sonnet-4-5", anthropic_message(LIST)
    assert lead(name, first, RawResponse(401, b"{}"), hosted=hosted)[0].code == 5
    last = anthropic_message(FINISH, cache_read_input_tokens=10_000)
    outcome, (request,) = lead(name, last, hosted=hosted)  # resumes from the journal
    assert outcome.code == 0 and request.path.startswith("/v1/messages")
    assert {"dummy-anthropic", "Bearer dummy-anthropic"} & {*request.headers.values()}
    assert request["messages"][1]["content"] == first["content"]
    assert request["messages"][2]["content"][0]["tool_use_id"] == "toolu_list_files"
    assert "cache_control" in request and "cache_control" in request["tools"][-1]
    assert "temperature" not in request
    # Per million tokens: 3 USD for input, 15 for output and 0.30 for cache reads.
    usd = fold_events(events_of(tmp_path / "ws")).usage.usd
    assert usd == pytest.approx(hosted * (2 * 0.003 + 2 * 0.0015 + 0.003))
    options = {"parts": toy_parts(), "gates": no_gates, "log_fn": quiet}
    assert replay(tmp_path / "ws", tmp_path / "again", **options).code == 0


@pytest.mark.parametrize(
    "kind, hosted", [("openai", True), ("openai-responses", False)]
)
def test_responses_api_gets_its_encrypted_reasoning_back(lead, tmp_path, kind, hosted):
    answers = openai_response(LIST), openai_response(FINISH)
    outcome, (_, request) = lead(f"{kind}:gpt-5", *answers, hosted=hosted)
    assert outcome.code == 0 and request.path == "/v1/responses"
    reasoning, call, result = request["input"][-3:]
    assert (reasoning["id"], reasoning["encrypted_content"]) == ("rs_1", "b3BhcXVl")
    assert call["id"] == "fc_1"
    assert call["call_id"] == result["call_id"] == "call_list_files"
    options = {"parts": toy_parts(), "gates": no_gates, "log_fn": quiet}
    assert replay(tmp_path / "ws", tmp_path / "again", **options).code == 0


@pytest.mark.parametrize(
    "name, field, key",
    [
        ("openai:house", "reasoning_content", "openai"),
        ("house:model", "reasoning", "house"),
        ("deepseek:deepseek-reasoner", "reasoning_content", "deepseek"),
    ],
)
def test_chat_servers_get_their_reasoning_back(lead, name, field, key):
    first = billed(LIST)
    first["choices"][0]["message"][field] = "First look."
    outcome, (_, request) = lead(name, first, billed(FINISH))
    assert outcome.code == 0 and request.path == "/v1/chat/completions"
    assert request["messages"][2][field] == "First look."
    assert request.headers["authorization"] == f"Bearer dummy-{key}"
    assert "temperature" not in request


def test_temperature_and_key_are_sent_when_set(lead):
    options = {"temperature": 0.0, "key_env": "OTHER_API_KEY", "hosted": True}
    _, (request,) = lead("openai-chat:house", billed(FINISH), **options)
    assert request["temperature"] == 0
    assert request.headers["authorization"] == "Bearer dummy-other"


def test_rejected_max_tokens_is_sent_under_its_new_name(lead):
    error = {"message": "'max_tokens' is not supported. Use 'max_completion_tokens'."}
    rejection = RawResponse(400, json.dumps({"error": error}).encode())
    outcome, (_, request) = lead("openai:deployment", rejection, billed(FINISH))
    assert outcome.code == 0 and request["max_completion_tokens"] == 2048


@pytest.mark.parametrize(
    "name",
    [
        "openai:gpt-5",
        pytest.param("anthropic:claude", marks=pytest.mark.requires("anthropic")),
    ],
)
def test_only_the_driver_retries(lead, name):
    outcome, requests = lead(name, RawResponse(500, b"{}"), hosted=True, attempts=2)
    assert outcome.code == 5 and len(requests) == 2


@pytest.mark.parametrize(
    "options, words",
    [
        ({"hosted": True, "usd": 1.0}, "needs the price of openai-chat:house"),
        ({"price": (-1.0, 1.0)}, "--price"),
        ({"key_env": "UNSET_API_KEY"}, "--key-env UNSET_API_KEY"),
    ],
)
def test_unusable_model_is_rejected_before_the_study(lead, tmp_path, options, words):
    with pytest.raises(ConfigError, match=words):
        lead("openai-chat:house", billed(FINISH), **options)
    assert not (tmp_path / "ws").exists()


@pytest.mark.parametrize("options", [{"hosted": True}, {"price": (2.5, 10.0)}])
def test_usd_cap_is_never_exceeded(lead, tmp_path, options):
    """The mock answers under an unlisted name, and uses all its output tokens."""
    answers = [billed(("list_files", {"under": str(n)})) for n in range(9)]
    outcome, requests = lead("openai-chat:gpt-4o", *answers, usd=0.1, **options)
    usd = fold_events(events_of(tmp_path / "ws")).usage.usd
    assert outcome.status == "budget" and len(requests) == 3
    assert usd == pytest.approx(3 * (3000 * 2.5 + 2048 * 10) / 1e6)
    options = {"parts": toy_parts(), "gates": no_gates, "log_fn": quiet}
    assert replay(tmp_path / "ws", tmp_path / "again", **options).status == "budget"


@pytest.mark.parametrize(
    "failure, count", [(RawResponse(cut=b"{"), 2), (RawResponse(503, b"{}"), 5)]
)
def test_lost_responses_count_against_the_cap(lead, failure, count):
    _, requests = lead("openai:house", failure, usd=0.05, price=(0.0, 10.0))
    assert len(requests) == count


@pytest.mark.requires("anthropic")
@pytest.mark.parametrize("thinking, tokens", [(3000, 3000), ("low", 2048)])
def test_a_large_output_limit_shrinks_to_the_usd_budget(
    lead, tmp_path, thinking, tokens
):
    name = "anthropic:claude-sonnet-4-5"
    options = {"hosted": True, "thinking": thinking}
    _, (request,) = lead(name, RawResponse(401, b"{}"), **options)
    assert request["max_tokens"] >= 50_000
    truncated = anthropic_message(LIST) | {"stop_reason": "max_tokens"}
    outcome, requests = lead(
        name, truncated, anthropic_message(FINISH), usd=0.2, **options
    )
    assert outcome.code == 0
    assert requests[0]["thinking"]["budget_tokens"] == tokens
    assert requests[0]["max_tokens"] == tokens + 2048
    assert f"its limit of {tokens + 2048} tokens" in json.dumps(requests[1])
    options = {"parts": toy_parts(), "gates": no_gates, "log_fn": quiet}
    assert replay(tmp_path / "ws", tmp_path / "again", **options).code == 0


def test_a_thinking_level_is_sent_or_rejected(lead):
    answer = openai_response(FINISH)
    for name, thinking in ("gpt-4o", "high"), ("gpt-5", 4000), ("gpt-5", "much"):
        with pytest.raises(ConfigError, match=f"--thinking {thinking}"):
            lead(f"openai:{name}", answer, hosted=True, thinking=thinking)
    _, (request,) = lead("openai:gpt-5", answer, hosted=True, thinking="high")
    assert request["reasoning"]["effort"] == "high"
    assert request["max_output_tokens"] == 16_384


def test_reasoning_that_was_cut_off_is_not_sent_back(lead):
    cut = openai_response(LIST)
    cut |= {"output": cut["output"][:1], "status": "incomplete"}
    cut["incomplete_details"] = {"reason": "max_output_tokens"}
    answers = cut, openai_response(FINISH)
    outcome, (_, request) = lead("openai:gpt-5", *answers, hosted=True)
    assert outcome.code == 0 and "cut off" in json.dumps(request["input"][-1])
    assert "reasoning" not in [item.get("type") for item in request["input"]]


@pytest.mark.requires("anthropic")
def test_a_stream_has_no_deadline_and_a_broken_one_is_repeated(lead, monkeypatch):
    from pydantic_ai import direct

    stream = mock.Mock(wraps=direct.model_request_stream)
    monkeypatch.setattr(direct, "model_request_stream", stream)
    cut = anthropic_message(LIST) | {"stop_reason": "max_tokens"}
    cut["content"] = cut["content"][:1]
    broken = iter([*iter_events(anthropic_message(LIST))][:-2])
    answers = cut, broken, anthropic_message(FINISH)
    name = "anthropic:claude-sonnet-4-5"
    outcome, requests = lead(name, *answers, hosted=True, timeout=600.0)
    # `timeout` limits the wait for each event, and `request_timeout` the whole stream.
    settings = [call.kwargs["model_settings"] for call in stream.call_args_list]
    assert [x["timeout"] for x in settings] == [600.0] * 3
    assert not any("request_timeout" in x for x in settings)
    assert outcome.code == 0 and [r["stream"] for r in requests] == [True] * 3
    assert requests[1] == requests[2]
    assert [b["type"] for b in requests[1]["messages"][1]["content"]] == ["text"]


@pytest.mark.parametrize(
    "first",
    [
        RawResponse(400, b'{"error": "Your organization must be verified to stream"}'),
        RawResponse(200, json.dumps(openai_response(LIST)).encode()),
    ],
)
def test_a_server_that_cannot_stream_need_not(lead, first):
    answers = first, openai_response(FINISH)
    outcome, requests = lead("openai:gpt-5", *answers, hosted=True, attempts=1)
    assert outcome.code == 0
    assert [bool(request.get("stream")) for request in requests] == [True, False]
