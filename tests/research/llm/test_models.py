"""Tests each model's limits, thinking, agents and rate limits, on loopback servers."""

import dataclasses
import json

import pytest

from jaxlab import research
from jaxlab.commands.research import main
from jaxlab.errors import ConfigError
from jaxlab.research import Budget, ModelOptions, Settings
from jaxlab.research.experimentation.environment import withheld_variables
from jaxlab.research.llm.agent_models import assign_models, parse_flags
from jaxlab.research.llm.client import ModelFailure
from jaxlab.research.llm.retries import Retries
from jaxlab.research.storage.state import fold_events
from jaxlab.research.types import NeedsHuman
from tests.research.support.client import events_of, respond_in_order, run_with_server
from tests.research.support.server import RawResponse, chat_completion, fake_server
from tests.research.support.toy import drive, toy_parts
from tests.support.waiting import FOREVER_S

FINISH = chat_completion(("finish", {"summary": "Done."}))
LIMITED = RawResponse(429, b'{"error": {"message": "slow down"}}')
VLLM = {"id": "m", "owned_by": "vllm", "max_model_len": 131_072}
LLAMA = {"id": "a.gguf", "owned_by": "llamacpp", "meta": {"n_ctx": 8000}}
ROUTER = {"id": "m", "context_length": 99_000}
ROUTER["top_provider"] = {"max_completion_tokens": 9000}


def no_gates(ws, events):
    return []


@pytest.fixture(autouse=True)
def dummy_keys(monkeypatch):
    for name in "OPENAI_API_KEY", "ANTHROPIC_API_KEY", "FIRST", "SECOND":
        monkeypatch.setenv(name, f"dummy-{name}")


@pytest.mark.parametrize(
    "entry, options, logged, sent",
    [
        (VLLM, {}, "131072 (the server)", {"max_tokens": 16_384}),
        (
            VLLM,
            {"window": 9000, "max_new_tokens": 99},
            "9000 (--window)",
            {"max_tokens": 99},
        ),
        (VLLM, {"thinking": 500}, "thinking 500", {"thinking_token_budget": 500}),
        (LLAMA, {"thinking": 0}, "8000 (the", {"thinking_budget_tokens": 0}),
        (ROUTER, {}, "99000 (the server)", {"max_tokens": 9000}),
        (VLLM | {"id": "other"}, {}, "32768 (default", {"max_tokens": 2048}),
        ("<html>", {}, "32768 (default", {"max_tokens": 2048}),
        (None, {"thinking": "low"}, "servers ignore", {"reasoning_effort": "low"}),
    ],
)
def test_limits_come_from_the_user_or_the_server(
    tmp_path, entry, options, logged, sent
):
    listing = json.dumps({"data": [entry]}) if isinstance(entry, dict) else entry
    lines = []
    with fake_server(respond_in_order(FINISH), listing) as (url, requests):
        model = ModelOptions("openai:m", url, **options)
        assert (
            drive(tmp_path, model=model, gates=no_gates, log_fn=lines.append).code == 0
        )
    assert logged in lines[0]
    assert sent.items() <= requests[0].items()


def test_each_agent_has_its_own_server_key_and_price(tmp_path):
    task = chat_completion(("delegate", {"agent": "writer", "task": "dummy-SECOND"}))
    folder = tmp_path / "ws"
    with (
        fake_server(respond_in_order(task)) as (url, first),
        fake_server(respond_in_order(FINISH)) as (other, second),
    ):
        flags = f"""run ? --workspace {folder} --model openai:a --base-url {url}
            --key-env FIRST --price 1 1 --budget usd=1,turns=1 --agent-model
            writer=openai:b writer.base-url={other} writer.key_env=SECOND
            writer.price=2,2 writer.max_new_tokens=77"""
        for command in flags, f"resume {folder} --budget turns=2 --model openai:c":
            with pytest.raises(SystemExit, match="3"):
                main(command.split())
    sent = [(r["model"], r.headers["authorization"]) for r in first + second]
    assert sent == [("a", "Bearer dummy-FIRST"), ("b", "Bearer dummy-SECOND")]
    assert second[0]["max_tokens"] == 77
    study = fold_events(events_of(folder))
    assert study.usage.usd == pytest.approx(15 * (1 + 2) / 1e6)
    assert study.options["agent_models"]["writer"] == ["openai:b"]
    assert study.options["agent_models"]["manager"] == ["openai:a", "openai:c"]
    assert "SECOND" in withheld_variables(study.options)
    assert "dummy-" not in (folder / "journal.jsonl").read_text()
    assert research.replay(folder, tmp_path / "again").why == "turns: 2 of 2"


@pytest.mark.parametrize(
    "item, words",
    [
        ("trainer=anthropic:b", "agent trainer: .* --allow-remote"),
        ("trainer=openai:b", "needs the price of openai:b"),
        ("trainer.allow_remote=1", "the options are"),
        ("trainer.window=wide", "trainer.window=wide"),
        ("trainer.key_env=SECOND", "also pass trainer.base_url"),
        ("nobody=openai:b", "the agents are"),
    ],
)
def test_an_agents_model_is_checked_before_the_study(
    tmp_path, monkeypatch, item, words
):
    with fake_server(respond_in_order(FINISH)) as (url, requests):
        monkeypatch.setenv("ANTHROPIC_BASE_URL", url)
        agents = parse_flags([item], {})
        model = ModelOptions("openai:a", url, price=(1.0, 1.0), agents=agents)
        with pytest.raises(ConfigError, match=words):
            drive(tmp_path / "ws", model=model, settings=Settings(Budget(usd=1.0)))
    assert not requests and not (tmp_path / "ws").exists()


def test_a_specs_model_inherits_no_other_servers_key(caplog):
    agents = toy_parts().agents
    for name, model in ("trainer", "openai:b"), ("measurer", "anthropic:c"):
        agents[name] = dataclasses.replace(agents[name], model=model)
    study = ModelOptions("openai:a", "http://localhost/v1", "FIRST", window=9000)
    models = assign_models(study, agents)
    assert models["trainer"] == ModelOptions("openai:b", study.base_url, "FIRST")
    assert models["measurer"] == ModelOptions("anthropic:c")
    assert assign_models(ModelOptions(), agents)["trainer"] == ModelOptions()
    assert "trainer asks for openai:b" in caplog.text


def test_a_rate_limit_costs_no_attempt_and_no_turn(tmp_path):
    answer = respond_in_order(*[LIMITED] * 3, FINISH)

    def send_and_answer(body):
        if "Hurry." not in json.dumps(body):
            research.say(tmp_path / "ws", "Hurry.")
        return answer(body)

    settings = Settings(Budget(turns=1), backoff=0.0)
    options = {"gates": no_gates, "parts": toy_parts()}
    outcome, requests = run_with_server(
        tmp_path / "ws", send_and_answer, settings, attempts=1, **options
    )
    assert outcome.code == 0 and "Hurry." in json.dumps(requests[1])
    assert research.replay(tmp_path / "ws", tmp_path / "again", **options).code == 0


def test_stop_ends_the_wait_for_a_rate_limit(tmp_path):
    def stop_when_waiting(line):
        if "for the rate limit" in line:
            research.say(tmp_path, "", command="stop")

    late = RawResponse(429, b"{}", {"Retry-After": str(FOREVER_S)})
    settings = Settings(Budget(wall=2.0 * FOREVER_S))
    with fake_server(respond_in_order(late)) as (url, requests):
        model = ModelOptions("openai:m", url)
        outcome = drive(
            tmp_path, model=model, settings=settings, log_fn=stop_when_waiting
        )
    assert outcome.status == "stopped" and len(requests) == 1


@pytest.mark.parametrize("wall, patience", [(None, 3600), (9000.0, 9000), (90.0, 90)])
def test_an_endless_rate_limit_is_awaited_within_the_time_budget(wall, patience):
    retries = Retries("m", max_attempts=5, backoff=0.5)
    failure = ModelFailure("HTTP 429", retryable=True, rate_limited=True)
    waited = 0.0
    with pytest.raises(NeedsHuman, match="no usable response"):
        for _ in range(1000):
            waited += retries.schedule(failure, wall and wall - waited)
    assert patience - 60 <= waited <= patience
