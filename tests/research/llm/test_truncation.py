"""A study stops at a server whose reported usage shows that it truncates requests."""

import json

import pytest

from jaxlab import research
from tests.research.support.server import chat_completion, fake_server


@pytest.mark.slow
@pytest.mark.parametrize("limit, truncates", [(2048, True), (10**6, False), (0, False)])
def test_only_a_truncating_server_stops_a_study(tmp_path, limit, truncates):
    """With a limit of 0, the server reports no usage."""

    def answer(body):
        tokens = min(len(json.dumps(body)) // 4, limit)
        usage = {
            "prompt_tokens": tokens,
            "completion_tokens": 0,
            "total_tokens": tokens,
        }
        arguments = {"path": "journal.jsonl", "offset": len(body["messages"])}
        return chat_completion(("read", arguments), usage=usage)

    settings = research.Settings(research.Budget(turns=6))
    with fake_server(answer) as (url, requests):
        model = research.ModelOptions("openai:local", url)
        outcome = research.run("Why?", tmp_path, model=model, settings=settings)
    if truncates:
        assert outcome.code == 5 and "OLLAMA_CONTEXT_LENGTH" in outcome.why
    else:
        assert outcome.status == "budget" and len(requests) == 6
