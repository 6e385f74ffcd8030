"""A study warns of a server whose reported usage shows that it truncates requests."""

import json

import pytest

from jaxlab import research
from tests.research.support.server import chat_completion, fake_server


@pytest.mark.slow
@pytest.mark.parametrize("limit, warnings", [(2048, 1), (10**6, 0), (0, 0)])
def test_only_a_truncating_server_is_reported(tmp_path, limit, warnings):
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

    log = []
    settings = research.Settings(research.Budget(turns=6))
    with fake_server(answer) as (url, requests):
        model = research.ModelOptions("openai:local", url)
        research.run(
            "Why?", tmp_path, model=model, settings=settings, log_fn=log.append
        )
    assert len(requests) == 6
    assert sum("seems to truncate" in line for line in log) == warnings
