"""A row that has the chat template trains on the tokens of the same row without it."""

import numpy as np
import pytest

from jaxlab import data
from jaxlab.data import chat
from jaxlab.data.chat.turns import Renderer
from jaxlab.data.report import Report
from jaxlab.data.token_files import earlier_readers
from jaxlab.errors import UserError
from tests.data.support.chat import TEMPLATES, make_tokenizer, write_rows
from tests.data.support.corpora import read_corpus

PROMPT = "<|start|>user\nHello<|end|>\n<|start|>assistant\n"
ROW = {"prompt": PROMPT, "completion": "Ahoy<|end|>\n"}
STYLES = {
    **{name: TEMPLATES[name] for name in TEMPLATES if name != "parts"},
    "words": "{% for m in messages %}{{ m.role | upper }}: {{ m.content }}"
    "{{ eos_token if m.role == 'assistant' else '\n' }}{% endfor %}"
    "{% if add_generation_prompt %}ASSISTANT:{% endif %}",
    "default_system": "{% if messages[0].role != 'system' %}<|system|>Be kind.<|end|>"
    "{% endif %}{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|end|>"
    "{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}",
}


@pytest.fixture
def read(tmp_path):
    """Returns a function from a row to its text and loss mask, and the report."""

    def read(row, style="chatml"):
        render = chat.Renderer(make_tokenizer(tmp_path / style, STYLES[style]))
        report = Report()
        file = write_rows(tmp_path / "a.jsonl", [row])
        [(_, text)] = read_corpus(file, render=render, report=report)
        return (str(text), text.answers), report

    return read


@pytest.mark.parametrize("style", STYLES)
def test_formatted_row_equals_the_plain_one(read, style):
    expected, _ = read({"prompt": "Hello", "completion": "Ahoy"}, style)
    text, [(start, _)] = expected
    answer_end = text.index("Ahoy") + len("Ahoy")
    for prompt, completion in [
        (text[:start], text[start:]),
        (text[:start], text[start:answer_end]),
        (text[:start], text[start:].rstrip()),
        (text[:start].rstrip(), text[start:]),
    ]:
        actual, report = read({"prompt": prompt, "completion": completion}, style)
        assert actual == expected, (prompt, completion)
        assert report.count("converted: the row already has the chat template") == 1


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "<|start|>user\nHello<|end|>\n", "completion": "Ahoy"},
        {
            "prompt": "<|start|>user\nHello<|end|>\n",
            "completion": "<|start|>assistant\nAhoy",
        },
        {
            "prompt": "<|start|>user\nHello",
            "completion": "<|end|>\n<|start|>assistant\nAhoy",
        },
        {"question": PROMPT, "answer": "Ahoy</s>"},
        {
            "messages": [
                {"role": "user", "content": PROMPT},
                {"role": "assistant", "content": "Ahoy"},
            ]
        },
    ],
)
def test_other_scripts_split_and_end_a_row_differently(read, row):
    assert read(row)[0] == read({"prompt": "Hello", "completion": "Ahoy"})[0]


def test_earlier_turns_and_an_opened_answer_are_context(read):
    prompt = f"{PROMPT}Hi<|end|>\n{PROMPT}<think>\n"
    (text, [(start, stop)]), _ = read({"prompt": prompt, "completion": "</think>So"})
    assert (text[:start], text[start:stop]) == (prompt, "</think>So<|end|>\n")


@pytest.mark.parametrize("prompt", [f"Explain {PROMPT}", "<|start|> means what?"])
def test_question_that_quotes_the_template_is_wrapped(read, prompt):
    (text, _), _ = read({"prompt": prompt, "completion": "Ahoy"})
    assert text.startswith(f"<|start|>user\n{prompt}<|end|>")


def test_the_rest_of_a_formatted_row_is_accounted_for(read):
    assert read(ROW | {"system": "Be brief"})[1].count("dropped: the system") == 1
    with pytest.raises(UserError, match="dropped response: it is empty"):
        read(ROW | {"completion": "<|end|>\n"})
    with pytest.raises(UserError, match="no conversation has a response"):
        read(ROW | {"label": False})
    with pytest.raises(UserError, match="line 1: .* already has the chat template"):
        read({"messages": [PROMPT, "Ahoy", PROMPT, "Ahoy"]})


def test_cache_with_rows_that_were_wrapped_again_is_renewed(tmp_path, monkeypatch):
    make_tokenizer(tmp_path / "model", STYLES["chatml"])

    def load(name):
        corpus = str(tmp_path / name)
        cache = tmp_path / "cache"
        return data.load(corpus, str(tmp_path / "model"), cache=cache, release="0.5")

    write_rows(tmp_path / "a.jsonl", [ROW] * 4)
    write_rows(tmp_path / "b.jsonl", [{"prompt": "Hello", "completion": "Ahoy"}] * 4)
    with monkeypatch.context() as release:
        release.setattr(earlier_readers, "EARLIER_READER", 4)
        release.setattr(Renderer, "_markup", None)
        wrapped = load("a.jsonl")
    renewed = load("a.jsonl")
    expected = load("b.jsonl")
    assert len(renewed.train) < len(wrapped.train)
    for ids in (renewed, expected):
        assert ids.tokenizer.decode(ids.eval).startswith(PROMPT + ROW["completion"])
    size = len(PROMPT + ROW["completion"])
    np.testing.assert_array_equal(
        *(x.flags("eval")[:size] for x in (renewed, expected))
    )
