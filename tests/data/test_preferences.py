"""Preference pairs, in the forms in which people have them."""

import json

import pyarrow
import pyarrow.csv
import pyarrow.parquet
import pytest

from jaxlab import data
from jaxlab.data import chat
from jaxlab.data.report import Report
from jaxlab.errors import UserError
from tests.data.support.chat import TEMPLATES, make_tokenizer, write_rows
from tests.data.support.corpora import read_corpus

ASK = {"role": "user", "content": "Hello"}
GOOD = {"role": "assistant", "content": "Ahoy"}
BAD = {"role": "assistant", "content": "No"}
PAIR = {"prompt": [ASK], "chosen": [GOOD], "rejected": [BAD]}
IMPLICIT = {"chosen": [ASK, GOOD], "rejected": [ASK, BAD]}
FORMS = {
    "implicit": (IMPLICIT, ()),
    "capitals": ({"Chosen": [ASK, GOOD], "Rejected": [ASK, BAD]}, ()),
    "repeated": ({"prompt": "Hello", **IMPLICIT}, ()),
    "TRL's strings": ({"prompt": "Hello", "chosen": "Ahoy", "rejected": "No"}, ()),
    "strings": ({"question": "Hello", "chosen": "Ahoy", "rejected": "No"}, ()),
    "llama-factory": ({"conversations": [ASK], "chosen": GOOD, "rejected": BAD}, ()),
    "openai": (
        {
            "input": {"messages": [ASK]},
            "preferred_output": [GOOD],
            "non_preferred_output": [BAD],
        },
        (),
    ),
    "mapped": (
        {"q": "Hello", "output": "Hm", "a": "Ahoy", "b": "No"},
        ("prompt=q", "chosen=a", "rejected=b"),
    ),
    "named prompt": (
        {"prompt": "Hello", "chosen": "Ahoy", "rejected": "No"},
        ("prompt=prompt",),
    ),
    "beside messages": (
        {"prompt": "Hello", "messages": [ASK, GOOD], **IMPLICIT},
        ("chosen=chosen", "rejected=rejected"),
    ),
}


@pytest.fixture
def render(tmp_path):
    return chat.Renderer(make_tokenizer(tmp_path / "model", TEMPLATES["chatml"]))


def describe(text):
    """Returns the context and the answers of both rows of a pair."""
    return [
        (row[: row.answers[0][0]], *(row[slice(*span)] for span in row.answers))
        for row in (text, text.rejected)
    ]


@pytest.mark.parametrize("form", FORMS)
def test_each_form_gives_the_same_pair_in_each_format(tmp_path, render, form):
    [(_, expected)] = read_corpus(
        write_rows(tmp_path / "b.jsonl", [PAIR]), render=render
    )
    prompt = "<|start|>user\nHello<|end|>\n<|start|>assistant\n"
    assert describe(expected) == [(prompt, "Ahoy<|end|>\n"), (prompt, "No<|end|>\n")]
    row, columns = FORMS[form]
    write_rows(tmp_path / "a.jsonl", [row])
    table = pyarrow.Table.from_pylist([row])
    pyarrow.parquet.write_table(table, tmp_path / "a.parquet")
    cells = {k: v if isinstance(v, str) else json.dumps(v) for k, v in row.items()}
    pyarrow.csv.write_csv(pyarrow.Table.from_pylist([cells]), tmp_path / "a.csv")
    for file in tmp_path.glob("a.*"):
        [(_, text)] = read_corpus(file, render=render, columns=columns)
        assert describe(text) == describe(expected), file.name


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "The sky is", "chosen": " blue.", "rejected": " black."},
        {"prompt": "The sky is ", "chosen": "blue.", "rejected": "black."},
        {"chosen": "The sky is blue.", "rejected": "The sky is black."},
    ],
)
def test_texts_are_joined_for_a_base_model_or_without_a_prompt(tmp_path, render, row):
    file = write_rows(tmp_path / "a.jsonl", [row])
    as_in_0_10 = {"render": render, "joins_string_pairs": True}
    for options in as_in_0_10, {"render": None if "prompt" in row else render}, {}:
        [(_, text)] = read_corpus(file, **options)
        assert describe(text) == [("The sky is", " blue."), ("The sky is", " black.")]


def test_earlier_answers_are_context(tmp_path, render):
    row = {name: [ASK, BAD, *turns] for name, turns in IMPLICIT.items()}
    [(_, text)] = read_corpus(write_rows(tmp_path / "a.jsonl", [row]), render=render)
    assert [x[1:] for x in describe(text)] == [("Ahoy<|end|>\n",), ("No<|end|>\n",)]


def test_unusable_pairs_are_counted(tmp_path, render):
    changes = [{}, {"rejected": [GOOD]}, {"chosen": ""}, {"rejected": None}]
    file = write_rows(tmp_path / "a.jsonl", [PAIR | x for x in changes])
    report = Report()
    assert len(read_corpus(file, render=render, report=report)) == 1
    assert report.count("dropped row: a pair of identical answers") == 1
    assert report.count("dropped row: a pair with an empty answer") == 2
    assert "rows: 4 read, 1 used, 3 dropped" in report.lines()


def test_answers_to_different_prompts_are_rejected(tmp_path, render):
    row = IMPLICIT | {"rejected": [ASK | {"content": "Bye"}, BAD]}
    with pytest.raises(UserError, match="line 1: .* have different prompts"):
        read_corpus(write_rows(tmp_path / "a.jsonl", [row]), render=render)


def test_a_row_with_its_own_response_trains_on_that(tmp_path, render):
    file = write_rows(tmp_path / "a.jsonl", [{"messages": [ASK, GOOD], **IMPLICIT}])
    report = Report()
    [(_, text)] = read_corpus(file, render=render, report=report)
    assert text.rejected is None
    assert report.count("dropped: a preference pair") == 1


@pytest.mark.parametrize(
    "row, columns", [(PAIR, "response=chosen"), (IMPLICIT, "messages=chosen")]
)
def test_a_mapping_trains_on_the_chosen_answer_alone(tmp_path, render, row, columns):
    file = write_rows(tmp_path / "a.jsonl", [row])
    [(_, text)] = read_corpus(file, render=render, columns=[columns])
    assert text.rejected is None
    assert text.count("Hello") == text.count("Ahoy") == 1


def test_pairs_cannot_be_mixed_with_other_rows(tmp_path):
    pair = {"prompt": "a", "chosen": "b", "rejected": "c"}
    file = write_rows(tmp_path / "a.jsonl", [pair, {"prompt": "d", "completion": "e"}])
    with pytest.raises(UserError, match="both preference pairs and other rows"):
        data.load(file, cache=tmp_path / "cache")


def test_a_prompt_in_an_unknown_column_is_not_ignored(tmp_path, render):
    row = {"Frage": "Hello", "chosen": "Ahoy", "rejected": "No"}
    file = write_rows(tmp_path / "a.jsonl", [row])
    with pytest.raises(UserError, match="no prompt among Frage, .* prompt=NAME"):
        read_corpus(file, render=render)
    [(_, text)] = read_corpus(file, render=render, columns=["prompt=Frage"])
    assert "Hello" in text.rejected
