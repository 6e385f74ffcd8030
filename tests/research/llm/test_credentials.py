"""Tests which keys and account headers reach a server, with dummy keys on loopback."""

import contextlib
import inspect
import json
import os
import re
import warnings

import pytest
from pydantic_ai.messages import ModelRequest
from pydantic_ai.providers import infer_provider_class

from jaxlab.commands.research import main
from jaxlab.errors import ConfigError
from jaxlab.research import study
from jaxlab.research.experimentation.environment import withheld_variables
from jaxlab.research.llm import client, credentials
from jaxlab.research.llm.client import ModelOptions
from jaxlab.research.storage.state import fold_events
from tests.research.support.client import events_of, respond_in_order
from tests.research.support.server import RawResponse, chat_completion, fake_server
from tests.research.support.toy import drive

PREFIXES = re.findall(r"'([\w-]+)'", inspect.getsource(infer_provider_class))
PREFIXES += ["gateway/openai", "gateway/anthropic", "unknown"]
KEYS = "OPENAI_API_KEY", "ANTHROPIC_API_KEY", "DEEPSEEK_API_KEY", "MINE"
OTHERS = "OPENAI_ADMIN_KEY", "ANTHROPIC_AUTH_TOKEN"
ACCOUNT = "OPENAI_ORG_ID", "OPENAI_PROJECT_ID"
HEADERS = "OPENAI_CUSTOM_HEADERS", "ANTHROPIC_CUSTOM_HEADERS"
OWN_KEYS = {
    "openai": "OPENAI_API_KEY",
    "openai-chat": "OPENAI_API_KEY",
    "openai-responses": "OPENAI_API_KEY",
    "openai-decisions": "OPENAI_API_KEY",
    "anthropic": "ANTHROPIC_API_KEY",
    "deepseek": "DEEPSEEK_API_KEY",
}


@pytest.fixture(autouse=True)
def dummy_keys(monkeypatch):
    """Replaces all secrets by dummies, whose values name their variables."""
    for name in withheld_variables({}):
        monkeypatch.delenv(name)
    for name in ("OPENAI_BASE_URL", "ANTHROPIC_BASE_URL"):
        monkeypatch.delenv(name, raising=False)
    for name in (*KEYS, *OTHERS, *ACCOUNT):
        monkeypatch.setenv(name, f"dummy-{name}")
    for name in HEADERS:
        monkeypatch.setenv(name, f"X-Custom: dummy-{name}")


@pytest.fixture
def server():
    with fake_server(respond_in_order(RawResponse(401, b"{}"))) as url_and_requests:
        yield url_and_requests


def pop_variables(requests):
    """Returns the variables whose values the requests held, and forgets these."""
    assert requests
    text = "".join(f"{r.path} {r.headers} {json.dumps(r)}" for r in requests)
    requests.clear()
    return set(re.findall(r"dummy-(\w+)", text))


def send_request(name, url=None, key_env=""):
    """Returns the failure of one request."""
    options = ModelOptions(name, url, key_env, allow_remote=True)
    with contextlib.closing(client.open_backend(options, print)) as backend:
        with pytest.raises(client.ModelFailure) as failure:
            backend.request_turn([ModelRequest.user_text_prompt("Hi")], [], bool)
    return failure.value


@pytest.mark.slow
@pytest.mark.parametrize("key_env", ["", "MINE"])
def test_no_prefix_sends_another_providers_credentials(server, key_env):
    url, requests = server
    before = dict(os.environ)
    reached = set()
    for prefix in PREFIXES:
        name = "openai.gpt-oss-20b" if prefix == "bedrock-mantle" else "model"
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # some providers are deprecated
            try:
                send_request(f"{prefix}:{name}", url, key_env)
            except ConfigError:  # its SDK is not installed, or it has no chat models
                assert not requests
        if requests:
            reached.add(prefix)
            expected = key_env or OWN_KEYS.get(prefix)
            assert pop_variables(requests) == {expected} - {None}, prefix
    assert len(reached) >= 30
    assert {"deepseek", "anthropic", "azure", "gateway/openai", "unknown"} <= reached
    assert dict(os.environ) == before


def test_deepseek_without_its_key_gets_none(server, monkeypatch):
    url, requests = server
    monkeypatch.delenv("DEEPSEEK_API_KEY")
    assert "was sent none" in str(send_request("deepseek:chat", url))
    assert pop_variables(requests) == set()


@pytest.mark.slow
@pytest.mark.parametrize("key_env", ["", "MINE"])
@pytest.mark.parametrize(
    "prefix, address, key, headers",
    [
        ("openai", "OPENAI_BASE_URL", "OPENAI_API_KEY", {*ACCOUNT, HEADERS[0]}),
        ("anthropic", "ANTHROPIC_BASE_URL", "ANTHROPIC_API_KEY", {HEADERS[1]}),
        ("azure", "AZURE_OPENAI_ENDPOINT", "AZURE_OPENAI_API_KEY", set()),
        ("heroku", "HEROKU_INFERENCE_URL", "HEROKU_INFERENCE_KEY", set()),
        ("moonshotai", "MOONSHOTAI_BASE_URL", "MOONSHOTAI_API_KEY", set()),
        ("ollama", "OLLAMA_BASE_URL", "OLLAMA_API_KEY", set()),
        ("vllm", "VLLM_BASE_URL", "VLLM_API_KEY", set()),
        ("gateway/openai", "PAIG_BASE_URL", "PAIG_API_KEY", set()),
    ],
)
def test_hosted_provider_gets_only_its_own(
    server, monkeypatch, key_env, prefix, address, key, headers
):
    url, requests = server
    # A client that wrongly falls back to OpenAI's address stays on loopback too.
    monkeypatch.setenv("OPENAI_BASE_URL", f"{url}/fallback")
    monkeypatch.setenv(address, url)
    monkeypatch.setenv(key, f"dummy-{key}")
    failure = send_request(f"{prefix}:model", key_env=key_env)
    assert f"rejected the key in {key_env or key};" in str(failure)
    assert "fallback" not in requests[0].path
    assert pop_variables(requests) == {key_env or key, *headers}


def test_litellm_needs_an_address(server, monkeypatch):
    monkeypatch.setenv("OPENAI_BASE_URL", server[0])
    with pytest.raises(ConfigError, match="--base-url"):
        send_request("litellm:model", key_env="MINE")


@pytest.mark.parametrize(
    "model, url, variable",
    [
        ("openai:m", "https://api.openai.com/v1", "OPENAI_API_KEY"),
        ("openai:m", "https://proxy.example/v2", "OPENAI_API_KEY"),
        ("openai:m", "https://proxy.example:8443/v1", ""),
        ("openai:m", "http://api.openai.com/v1", ""),
        ("openai:m", "https://api.openai.com.example/v1", ""),
        ("openai:m", "https://api.openai.com@host.example/v1", ""),
        ("openai-responses:m", "https://host.example/v1", ""),
        ("anthropic:m", "https://api.anthropic.com", "ANTHROPIC_API_KEY"),
        ("anthropic:m", "https://proxy.example/v1", ""),
        ("deepseek:m", "https://host.example/v1", ""),
        ("deepseek:m", "http://127.0.0.1:8000/v1", "DEEPSEEK_API_KEY"),
        ("together:m", "https://proxy.example/v1", ""),
    ],
)
def test_choice_of_key_for_a_remote_url(monkeypatch, model, url, variable):
    """Compares strings only; no client is created."""
    monkeypatch.setenv("OPENAI_BASE_URL", "https://proxy.example/v1")
    assert credentials.find_key_variable(model, url, "") == variable
    assert credentials.find_key_variable(model, url, KEYS[0]) == KEYS[0]


def test_the_stored_default_of_earlier_releases_names_no_key():
    options = {"ask": {"key_env": "OPENAI_API_KEY"}}
    assert study.read_model_options(options) == {"key_env": ""}
    assert study.read_model_options(options | {"names_key": True}) == options["ask"]


@pytest.mark.slow
def test_resume_keeps_a_key_with_its_server(server, tmp_path, monkeypatch):
    url, requests = server
    folder = str(tmp_path / "ws")

    def research(*argv):
        with pytest.raises(SystemExit, match="5"):
            main([*argv])

    flags = "--model", "deepseek:a", "--base-url", url, "--key-env", "OPENAI_API_KEY"
    research("run", "Why?", "--workspace", folder, *flags)
    assert pop_variables(requests) == {"OPENAI_API_KEY"}
    research("resume", folder, "--model", "deepseek:b")
    assert pop_variables(requests) == {"OPENAI_API_KEY"}
    with fake_server(respond_in_order(RawResponse(401, b"{}"))) as (other, received):
        research("resume", folder, "--base-url", other)
        assert pop_variables(received) == {"DEEPSEEK_API_KEY"}
        research("resume", folder, "--base-url", other, "--key-env", "MINE")
        assert pop_variables(received) == {"MINE"}
        assert "MINE" in withheld_variables(fold_events(events_of(folder)).options)

        monkeypatch.setenv("ANTHROPIC_BASE_URL", other)
        flags = "--model", "anthropic:c", "--allow-remote"
        with pytest.raises(ConfigError, match="changes the provider"):
            main(["resume", folder, *flags])
        research("resume", folder, *flags, "--base-url", "")
        assert pop_variables(received) == {"ANTHROPIC_API_KEY", HEADERS[1]}
    assert not requests


@pytest.mark.slow
@pytest.mark.parametrize(
    "status, code, cause",
    [
        (401, "invalid_api_key", "rejected the key in MINE; export a valid key"),
        (402, "", "no credit or quota left for the key in MINE"),
        (429, "insufficient_quota", "no credit or quota left for the key in MINE"),
        (403, "", "denies access to openai:house for the key in MINE"),
        (404, "model_not_found", "does not know the model openai:house"),
    ],
)
def test_denial_is_reported_at_once_and_resumable(tmp_path, status, code, cause):
    body = json.dumps({"error": {"code": code, "message": "No: dummy-MINE"}})
    denial = RawResponse(status, body.encode(), {"x-should-retry": "true"})
    answers = denial, chat_completion(("finish", {"summary": "Done."}))
    lines = []
    with fake_server(respond_in_order(*answers)) as (url, requests):
        model = ModelOptions("openai:house", url, "MINE")
        options = {"gates": lambda *_: [], "log_fn": lines.append}
        outcome = drive(tmp_path / "ws", model=model, **options)
        assert (outcome.code, len(requests)) == (5, 1)
        assert cause in outcome.why and f"HTTP {status}" in outcome.why
        assert "dummy" not in f"{outcome} {lines} {events_of(tmp_path / 'ws')}"
        assert drive(tmp_path / "ws", **options).code == 0
