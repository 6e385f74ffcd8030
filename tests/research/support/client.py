"""Runs an agent against a mock LLM server."""

import itertools
from pathlib import Path

from jaxlab.research.llm.client import (
    ModelOptions,
)
from jaxlab.research.manager.driver import Settings
from jaxlab.research.storage.journal import read_journal
from jaxlab.research.types import Budget
from tests.research.support.server import (
    fake_server,
)
from tests.research.support.toy import drive

FAST_RETRIES = Settings(Budget(turns=40), backoff=0.02)


def events_of(folder):
    return read_journal(Path(folder) / "journal.jsonl")


def run_with_server(folder, answer, /, settings=FAST_RETRIES, **options):
    """Runs the toy study against a fake server; returns (outcome, requests)."""
    names = options.pop("names", "a b")
    study_options = {
        k: options.pop(k) for k in ("parts", "gates", "options") if k in options
    }
    with fake_server(answer) as (url, requests):
        model = ModelOptions("openai:fake", url, **options)
        outcome = drive(folder, names, model=model, settings=settings, **study_options)
    return outcome, requests


def respond_in_order(*answers):
    """Returns a handler that sends the answers in order and repeats the last one."""
    sequence = itertools.chain(answers, itertools.repeat(answers[-1]))

    def answer(body):
        response = next(sequence)
        if isinstance(response, Exception):
            raise response
        return response

    return answer
