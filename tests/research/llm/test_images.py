"""Tests that agents receive pages as images, if supported and within the window."""

import base64
import json
import shutil

import pytest

from jaxlab.research.llm import images
from jaxlab.research.llm.client import ModelOptions
from jaxlab.research.manager.driver import Settings
from jaxlab.research.manager.registry import builtin_registry
from jaxlab.research.storage.journal import read_journal
from jaxlab.research.types import AgentSpec, Budget, GateResult, ToolError
from tests.research.support.server import (
    RawResponse,
    chat_completion,
    count_tokens,
    fake_server,
)
from tests.research.support.study import study
from tests.research.support.toy import drive, toy_parts
from tests.support import ROOT

PAPER = ROOT / "examples/continued_study/second.pdf"


def run_with_paper(folder, answer, /, **options):
    """Runs a manager that can view a paper; returns (outcome, requests)."""
    (folder / "paper").mkdir(parents=True)
    shutil.copy(PAPER, folder / "paper/paper.pdf")
    parts = toy_parts()
    parts.tool(images.look)
    parts.agent(AgentSpec("manager", "leads", "Lead.", ("look", "read")))
    with fake_server(answer) as (url, requests):
        outcome = drive(
            folder,
            "a",
            parts=parts,
            model=ModelOptions("openai:fake", url, **options),
            settings=Settings(Budget(turns=20), backoff=0.01),
            gates=lambda ws, events: [GateResult("G0", True)],
        )
    return outcome, requests


def image_urls(body):
    """Returns the URLs of the images in a request."""
    rows = [row["content"] for row in body["messages"]]
    parts = [part for row in rows if isinstance(row, list) for part in row]
    return [p["image_url"]["url"] for p in parts if p["type"] == "image_url"]


@pytest.mark.slow
def test_a_page_reaches_the_model_as_an_image(tmp_path):
    def answer(body):
        return chat_completion(
            ("finish", {"summary": "seen"}) if image_urls(body) else ("look", {})
        )

    outcome, requests = run_with_paper(tmp_path / "ws", answer)
    assert outcome.code == 0 and len(requests) == 2
    (url,) = image_urls(requests[1])
    assert base64.b64decode(url.partition(",")[2]).startswith(b"\x89PNG")
    tool_message = next(r for r in requests[1]["messages"] if r["role"] == "tool")
    assert "page 1 of" in json.dumps(tool_message)


@pytest.mark.slow
@pytest.mark.parametrize("images", ["auto", "no"])
def test_text_only_model_receives_no_images(tmp_path, images):
    """Also covers a server that rejects images only when it receives one."""
    refusal = b'{"error": {"message": "image input is not supported"}}'

    def answer(body):
        if image_urls(body):
            raise RawResponse(500, refusal)
        looked = any(row["role"] == "tool" for row in body["messages"])
        return chat_completion(("finish", {"summary": "x"}) if looked else ("look", {}))

    outcome, requests = run_with_paper(tmp_path / "ws", answer, images=images)
    assert outcome.code == 0
    assert sum(bool(image_urls(body)) for body in requests) == (images == "auto")


@pytest.mark.slow
def test_compaction_drops_images_first(tmp_path):
    """In a window that fits a few pages, old images go before any text."""
    turns = iter(range(9))

    def answer(body):
        n, images = next(turns), image_urls(body)
        size = (
            count_tokens(json.dumps(body))
            - sum(map(count_tokens, images))
            + 1400 * len(images)
        )
        assert size < 16_000
        call = ("look", {"page": n % 2 + 1}) if n < 8 else ("finish", {"summary": "x"})
        if n == 0:
            call = ("read", {"path": "paper/paper.pdf", "length": 3000})
        usage = {"prompt_tokens": size, "completion_tokens": 9, "total_tokens": size}
        return chat_completion(call, usage=usage)

    outcome, requests = run_with_paper(
        tmp_path / "ws", answer, window=16_000, max_new_tokens=500
    )
    assert outcome.code == 0, outcome
    image_counts = [len(image_urls(body)) for body in requests]
    assert max(image_counts) > 1 and any(
        b < a for a, b in zip(image_counts, image_counts[1:], strict=False)
    )
    events = read_journal(tmp_path / "ws/journal.jsonl")
    first = next(e for e in events if e.kind == "compact")
    assert first.data["cut"] == 0
    read = next(row for row in requests[-1]["messages"] if row["role"] == "tool")
    assert "shortened" not in json.dumps(read) and len(read["content"]) > 2500


@pytest.mark.slow
def test_look_renders_figures_and_rejects_other_files(tmp_path):
    with study(tmp_path / "ws") as context:
        body = PAPER.read_bytes()
        context.workspace.write_bytes("figures/curves-p1.pdf", body)
        context.workspace.write_bytes("figures/own.png", images.render_page(body, 1)[0])
        for path in "figures/curves-p1", "figures/curves-p1.svg", "figures/own.png":
            assert images.is_image(images.look(context, path).value)
        for path, page, why in (
            ("figures/curves-p1", 9, "no page 9"),
            ("journal.jsonl", 1, "cannot be read"),
            ("paper/none.pdf", 1, "there is no"),
        ):
            with pytest.raises(ToolError, match=why):
                images.look(context, path, page)


def test_agents_that_read_the_paper_can_view_it():
    agents = builtin_registry().agents
    for name in "writer", "reviewer", "proofreader":
        assert {"read", "look"} <= {*agents[name].tools}
