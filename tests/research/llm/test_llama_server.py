"""Tests the client against llama.cpp's server on loopback, with SmolLM2-135M-Instruct.

The model is too weak for research, but the server's templates, errors, token counts and
constrained decoding are real. conda-forge's `llama.cpp` provides `llama-server`.
"""

import contextlib
import os
import socket
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from benchmarks.training.support.llama_cpp import write_gguf
from jaxlab import research
from jaxlab.research.manager.registry import Registry
from jaxlab.research.storage.journal import read_journal
from tests.research.support.server import chat_completion, fake_server
from tests.support.cases import campaign

pytestmark = [pytest.mark.slow, pytest.mark.requires("llama-server", "gguf")]

CHATML = """{% for m in messages %}<|im_start|>{{ m.role }}
{{ m.content or '' }}EXTRA<|im_end|>
{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant
{% endif %}"""
# The restrictions and error messages of Gemma's and of Llama 3's templates.
ALTERNATING = """{% for m in messages if m.role != 'system' -%}
{% if m.role != ['user', 'assistant'][loop.index0 % 2] -%}
{{ raise_exception('Conversation roles must alternate user/assistant') -}}
{% endif %}{% endfor %}""" + CHATML.replace("EXTRA", "")
SINGLE_CALLS = CHATML.replace(
    "EXTRA",
    """{% if loop.first and tools %}{{ tools | tojson }}{% endif -%}
{% for call in m.tool_calls or [] %}{% if not loop.first -%}
{{ raise_exception('This model only supports single tool-calls at once!') -}}
{% endif %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}""",
)


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    from huggingface_hub import snapshot_download

    files = ["model.safetensors", "config.json", "tokenizer*.json"]
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    path = tmp_path_factory.mktemp("llama") / "model.gguf"
    write_gguf(Path(snapshot_download(name, allow_patterns=files)), path, chat=True)
    yield path
    path.unlink()


@contextlib.contextmanager
def llama_server(weights, *flags, window=1024):
    """Yields the URL of a server with a context of `window` tokens."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    fixed = f"--host 127.0.0.1 --port {port} -c {window} -np 1 -t 1 -fa off -fit off"
    command = ["llama-server", "-m", weights, "--no-warmup", *fixed.split(), *flags]
    with subprocess.Popen(command, env=os.environ | {"MKL_NUM_THREADS": "1"}) as server:
        try:
            while not is_healthy(url := f"http://127.0.0.1:{port}/v1"):
                assert server.poll() is None, "llama-server exited"
                time.sleep(0.1)
            yield url
        finally:
            server.kill()


def is_healthy(url):
    try:
        urllib.request.urlopen(f"{url}/health").close()
    except urllib.error.HTTPError as error:  # it is still loading
        error.close()
        return False
    except OSError:
        return False
    return True


@research.tool()
def color(context: research.Context) -> str:
    """Returns the color."""
    return "blue"


def advance(
    folder, url, until="reply", answer=1, task='Call the tool "color".', window=32_768
):
    """Runs a study until it crashes after an event; returns the new events' data.

    The default `window` overstates the server's, so that its own errors are tested.
    """
    journal, parts = folder / "journal.jsonl", Registry()
    before = read_journal(journal) if journal.exists() else []
    parts.tool(color)
    parts.agent(research.AgentSpec("manager", "", "", ("color",)))

    def crash(handle):
        if until in [event.kind for event in read_journal(journal)[len(before) :]]:
            raise SystemExit

    model = research.ModelOptions(
        "openai:m", url, window=window, max_new_tokens=answer, temperature=0.0
    )
    options = {"parts": parts, "model": model, "fsync": crash}
    with contextlib.suppress(SystemExit):
        if before:
            research.resume(folder, **options)
        else:
            research.run(task, folder, options={"shipped_configs": []}, **options)
    events = read_journal(journal)[len(before) :]
    return {a.kind: [e.data for e in events if e.kind == a.kind] for a in events}


@pytest.mark.campaign
@pytest.mark.parametrize(
    "flags",
    [
        pytest.param(["--chat-template", ALTERNATING], id="alternating"),
        pytest.param([], id="own"),
        pytest.param(["--no-jinja"], id="no-jinja"),
    ],
)
def test_template_without_tools_through_resume(tmp_path, weights, flags):
    """CI uses a fake server, in test_prompted_tool_calls.py and test_client.py."""
    with llama_server(weights, *flags) as url:
        (error,) = advance(tmp_path, url, "model_error")["model_error"]
        first = advance(tmp_path, url, answer=24)
        second = advance(tmp_path, url)
    assert "tools" in error["text"]
    assert second["tool_end"][0]["result"] == "blue"
    assert "model_error" not in second
    assert second["reply"][0]["usage"]["input"] > first["reply"][0]["usage"]["input"]


@pytest.mark.parametrize("window", [256, campaign(1024)])
def test_template_that_rejects_parallel_calls_through_resume(tmp_path, weights, window):
    """A scripted response makes the two calls, which SmolLM2 would not."""
    usage = {"prompt_tokens": 400, "completion_tokens": 9, "total_tokens": 409}
    calls = chat_completion(("color", {}), ("color", {}), usage=usage)
    with fake_server(lambda body: calls) as (url, _):
        advance(tmp_path, url)
    with llama_server(weights, "--chat-template", SINGLE_CALLS, window=window) as url:
        events = advance(tmp_path, url)
    error, *later = events["model_error"]
    assert "single tool-calls at once" in error["text"]
    assert events["request"][-1]["fallbacks"] == {"openai:m": ["single_calls"]}
    if window == 256:  # the template rendered the prompt, which is slow to process
        assert "exceeds the available context" in later[0]["text"]
    else:
        assert (later, len(events["reply"])) == ([], 1)


def test_prompt_beyond_the_servers_context_stops_for_the_user(tmp_path, weights):
    with llama_server(weights) as url:
        events = advance(tmp_path, url, task="word " * 4000)
    assert "context size (1024" in events["model_error"][0]["text"]
    assert "larger --window or model" in events["finish"][0]["why"]


def test_window_comes_from_the_server(tmp_path, weights):
    with llama_server(weights) as url:
        events = advance(tmp_path, url, task="word " * 4000, window=None)
    assert "request" not in events
    assert "window of 1024" in events["finish"][0]["why"]
