"""A row has one rendering, and a stored run keeps that of its release."""

from datetime import datetime

import pytest

from jaxlab import data
from jaxlab.data import chat, documents
from jaxlab.data.chat import template
from jaxlab.data.report import IN_LOSS
from jaxlab.errors import UserError
from tests.data.support.chat import TEMPLATES, make_tokenizer, write_rows

DATED = "{{ strftime_now('%d %b %Y') }}" + TEMPLATES["chatml"]
QUESTION = {"role": "user", "content": "Rain?"}


@pytest.fixture
def read(tmp_path):
    """Returns a function from a row to the text of its tokens, all in one cache."""

    def read(row, source=TEMPLATES["chatml"], cache="cache", **options):
        make_tokenizer(tmp_path / "model", source)
        corpus = tmp_path / "a.jsonl"
        if not corpus.exists() or row is not None:
            write_rows(corpus, [row])
        options |= {"cache": tmp_path / cache, "validation": str(corpus)}
        tokens = data.load(str(corpus), str(tmp_path / "model"), **options)
        return tokens.tokenizer.decode(tokens.eval)

    return read


def set_year(monkeypatch, year):
    class Clock(datetime):
        @classmethod
        def now(cls):
            return datetime(year, 1, 2)

    monkeypatch.setattr(template, "datetime", Clock)


def test_rows_have_one_date_and_prompts_that_of_today(read, tmp_path, monkeypatch):
    row = {"prompt": "Rain?", "completion": "No"}
    for year in 2030, 2031:
        set_year(monkeypatch, year)
        assert read(row, DATED, cache=str(year)).startswith("26 Jul 2024<|start|>")
        prompt = chat.Template(data.load_tokenizer(tmp_path / "model")).text([QUESTION])
        assert prompt.startswith(f"02 Jan {year}")


def test_earlier_run_keeps_the_date_of_its_cached_rows(read, monkeypatch):
    set_year(monkeypatch, 2030)
    before = read({"prompt": "Rain?", "completion": "No"}, DATED, release="0.10")
    assert before.startswith("02 Jan 2030")
    set_year(monkeypatch, 2031)
    assert read(None, DATED).startswith("26 Jul 2024")
    assert read(None, DATED, release="0.10") == before


@pytest.mark.parametrize("source", [TEMPLATES["chatml"], None], ids=["chat", "base"])
@pytest.mark.parametrize("system", [{}, {"system": "Be brief."}], ids=["", "system"])
def test_pair_of_strings_is_rendered_as_its_completions_are(read, source, system):
    prompt = {"prompt": "Rain?"} | system
    rows = [read(prompt | {"completion": answer}, source) for answer in ("No", "Yes")]
    assert read(prompt | {"chosen": "No", "rejected": "Yes"}, source) == "".join(rows)


def test_releases_share_a_cache_but_not_their_renderings(read):
    assert "<|start|>" in read({"prompt": "Rain?", "chosen": "No", "rejected": "Yes"})
    assert read(None, release="0.10") == "Rain?NoRain?Yes"
    assert "<|start|>" in read(None)


TEXT = {"type": "string"}
PLACE = {"type": "object", "properties": {"city": TEXT}}


def make_call(arguments, parameters):
    function = {"name": "weather", "arguments": arguments}
    reply = {"role": "assistant", "tool_calls": [{"function": function}]}
    tools = [{"name": "weather", "parameters": parameters}]
    return {"prompt": [QUESTION], "completion": [reply], "tools": tools}


@pytest.mark.parametrize(
    "parameters, padded, expected",
    [
        (PLACE, {"city": "Oslo", "ticker": None}, '{"city": "Oslo"}'),
        (PLACE, {"city": None}, "{}"),
        (None, {"city": None}, "{}"),
        ({"properties": {"at": PLACE}}, {"at": {"city": None}}, '{"at": {}}'),
        (
            {"properties": {"at": {"items": PLACE}}},
            {"at": [{"x": None}]},
            '{"at": [{}]}',
        ),
    ],
)
def test_nulls_that_a_tool_does_not_take_are_padding(
    read, parameters, padded, expected
):
    assert f"<call>weather {expected}</call>" in read(make_call(padded, parameters))
    assert "null" in read(None, release="0.10").partition("<call>")[2]


@pytest.mark.parametrize(
    "parameters",
    [
        PLACE | {"required": ["city"]},
        {"properties": {"city": {"type": ["string", "null"]}}},
        {"properties": {"city": {"anyOf": [TEXT, {"type": "null"}]}}},
        {"properties": {"city": TEXT | {"nullable": True}}},
        {"city": TEXT},  # no JSON Schema
    ],
)
def test_nulls_that_a_tool_may_take_are_trained(read, parameters):
    assert 'weather {"city": null}' in read(make_call({"city": None}, parameters))


def test_a_stop_token_is_in_the_loss_if_the_template_ends_no_answer(tmp_path):
    """GLM's template opens the next turn instead, with a tag that is a stop token."""
    source = (
        "{% for m in messages %}<|{{ m.role }}|>\n{{ m.content }}{% endfor %}"
        "{% if add_generation_prompt %}<|assistant|>\n{% endif %}"
    )
    tokenizer = make_tokenizer(tmp_path / "model", source)
    answers = [{"role": "assistant", "content": x} for x in ("No.", "Yes.")]
    row = {"messages": [QUESTION, answers[0], QUESTION, answers[1]]}
    corpus = write_rows(tmp_path / "a.jsonl", [row])

    def list_loss_tokens(**options):
        options |= {"cache": tmp_path / "cache", "validation": corpus}
        tokens = data.load(corpus, str(tmp_path / "model"), **options)
        return tokens.eval[tokens.flags("eval")[:] & IN_LOSS > 0].tolist()

    *ids, last = list_loss_tokens()
    assert (tokenizer.decode(ids), last) == ("No.<|user|>Yes.", tokenizer.eos)
    assert tokenizer.decode(list_loss_tokens(release="0.10")) == "No.Yes."


def test_a_message_that_would_exhaust_the_tokenizer_is_named(read):
    row = {"prompt": "?", "completion": "x" * (documents.MAX_MESSAGE_CHARACTERS + 1)}
    with pytest.raises(UserError, match="a.jsonl, line 1: a message has 4,194,305 ch"):
        read(row)
