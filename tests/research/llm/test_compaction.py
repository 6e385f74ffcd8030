"""Compaction keeps every try's verdict, and lasts for several turns."""

import itertools
import json

import pytest

from jaxlab import research
from jaxlab.research.manager.registry import builtin_registry
from tests.research.support.client import events_of
from tests.research.support.server import chat_completion, fake_server


@research.tool("idempotent", name="try")
def record_try(context: research.Context, n: int) -> dict:
    """Records a try, whose long result has its verdict at the end."""
    row = {"n": n, "plan": n, "parent": 0, "idea": f"Idea {n}.", "kept": n % 3 == 0}
    row |= {"settings": {}, "overrides": {}, "files": [], "status": "done"}
    context.record("try", **row, score=n / 8, step_seconds=None)
    return {"candidate": "x" * 1500, "kept": row["kept"], "try": n}


def run_loop(folder, tries, window, **options):
    """Returns the experiment agent's turns that compacted, and its last request."""
    parts = builtin_registry()
    spec = parts.agents["experiment"]
    parts.agent(research.AgentSpec("manager", "", spec.instructions, spec.tools, 999))
    parts.tool(record_try)

    def answer(body):
        n = len(requests) - 1
        call = ("try", {"n": n}) if n < tries else ("finish", {"summary": "Done."})
        tokens = len(json.dumps(body)) // 3
        usage = {
            "prompt_tokens": tokens,
            "completion_tokens": 9,
            "total_tokens": tokens,
        }
        return chat_completion(call, usage=usage)

    shared = {"parts": parts, "gates": lambda ws, events: [], "log_fn": str}
    with fake_server(answer) as (url, requests):
        model = research.ModelOptions(
            "openai:m", url, window=window, max_new_tokens=2048
        )
        assert (
            research.run("?", folder / "a", model=model, options=options, **shared).code
            == 0
        )
    assert research.replay(folder / "a", folder / "b", **shared).code == 0
    assert max(len(json.dumps(body)) // 3 for body in requests) <= window - 2048
    turns = [e.data["turn"] for e in events_of(folder / "a") if e.kind == "compact"]
    return turns, json.dumps(requests[-1])


@pytest.mark.parametrize("tries", [20, pytest.param(40, marks=pytest.mark.slow)])
def test_compaction_keeps_verdicts_and_lasts(tmp_path, monkeypatch, tries):
    monkeypatch.setenv("OPENAI_API_KEY", "dummy-openai")
    turns, request = run_loop(tmp_path, tries, window=14_000)
    assert min(b - a for a, b in itertools.pairwise(turns)) >= 3
    for n in range(tries):
        verdict = "discarded" if n % 3 else "kept"
        assert f"try {n} {verdict} ({n / 8:g}): Idea {n}." in request
