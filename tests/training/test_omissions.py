"""A fine-tune trains on what its rows teach, or is refused."""

import dataclasses
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from jaxlab import cli, config, data
from jaxlab.data.chat import get_chat_template
from jaxlab.errors import UserError
from jaxlab.models import hf
from jaxlab.train import train
from jaxlab.training import load_tokens
from jaxlab.training.inputs.omissions import check_omissions
from tests.data.support.chat import TEMPLATES, make_tokenizer, write_rows
from tests.models.support.gpt import make_model

ASK = {"role": "user", "content": "How many?"}
ANSWER = {"role": "assistant", "content": "Three."}
FUNCTION = {"name": "count", "arguments": {"item": "nail"}}
CALL = {"role": "assistant", "tool_calls": [{"type": "function", "function": FUNCTION}]}
RESULT = {"role": "tool", "content": "3"}
THOUGHT = ANSWER | {"reasoning_content": "One, two."}
SHOW = {"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "Hm?"}]}
PLAIN_ROWS = [{"prompt": f"Twice {n}?", "completion": str(2 * n)} for n in range(3)]
# A row, a template that omits a part of it, that part, and a template that keeps it.
LESSONS = {
    "call": ({"messages": [ASK, CALL]}, "gemma", "tool calls", "chatml"),
    "call with text": ({"messages": [ASK, CALL | ANSWER]}, "gemma", "tool calls", "r1"),
    "text with call": ({"messages": [ASK, CALL | ANSWER]}, "llama3", "responses", "r1"),
    "result": ({"messages": [ASK, RESULT, ANSWER]}, "only_user", "responses", "chatml"),
    "reasoning": ({"messages": [ASK, THOUGHT]}, "chatml", "reasoning", "qwen3"),
    "base model": (PLAIN_ROWS[0] | {"reasoning": "Add."}, None, "reasoning", "qwen3"),
    "image part": ({"messages": [SHOW, ANSWER]}, "chatml", "images", None),
    "image column": (PLAIN_ROWS[0] | {"Images": ["a.png"]}, "chatml", "images", None),
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))


def check(corpus, style, **fields):
    make_tokenizer(Path("tokenizer"), TEMPLATES.get(style))
    options = config.Data(corpus, "tokenizer", **fields)
    check_omissions(options, load_tokens(options, corpus))


@pytest.mark.parametrize("name", LESSONS)
def test_first_row_that_loses_its_lesson_is_named(name):
    row, omitting, part, keeping = LESSONS[name]
    corpus = write_rows(Path("a.jsonl"), [*PLAIN_ROWS, row, row])
    with pytest.raises(UserError, match=f"^a.jsonl, line 4: .* omit {part}.* \\(2 in"):
        check(corpus, omitting)
    check(corpus, omitting, allow_omissions=True)
    if keeping:
        check(corpus, keeping)


def test_pairs_mixtures_and_parquet_are_checked_too():
    pair = {
        "prompt": [ASK],
        "chosen": [ANSWER],
        "rejected": [ANSWER | {"content": "No"}],
    }
    pairs = write_rows(Path("pairs.jsonl"), [pair, pair | {"chosen": [CALL]}, pair])
    validation = write_rows(Path("held.jsonl"), [pair | {"prompt": "Well?"}])
    with pytest.raises(UserError, match="line 2: .* tool calls"):
        check(pairs, "gemma", validation=validation)

    table = pyarrow.Table.from_pylist([x | {"image": b"P6"} for x in PLAIN_ROWS])
    pyarrow.parquet.write_table(table, "cars.parquet")
    corpus = write_rows(Path("a.jsonl"), PLAIN_ROWS)
    with pytest.raises(UserError, match="cars.parquet, row 1: .* images"):
        check(corpus, "chatml", mix=("cars.parquet=0.5",))


def test_parts_that_teach_nothing_may_be_left_out():
    rows = [
        {"messages": [ASK, THOUGHT | {"weight": 0}, ASK, ANSWER]},
        {"messages": [ASK, ANSWER, SHOW]},
        PLAIN_ROWS[0] | {"images": [], "image_count": 0},
        {"text": "A caption.", "image": "a.png"},
    ]
    corpus = write_rows(Path("a.jsonl"), rows)
    check(corpus, "chatml")
    assert sum(data.load(corpus, "tokenizer").meta["documents"].values()) == len(rows)


@pytest.mark.slow
def test_template_that_keeps_the_calls_is_trained_with_and_exported():
    model = config.GPT(layers=1, width=16, heads=1).resolved(257)
    hf.save("base", *make_model(model, 0), context=512)
    make_tokenizer(Path("base"), TEMPLATES["gemma"])
    rows = [{"messages": [ASK | {"content": str(n)}, CALL | ANSWER]} for n in range(8)]
    corpus = write_rows(Path("a.jsonl"), rows)
    flags = f"--init.path base --data.corpus {corpus} --steps 1 --sample.tokens 0"
    run = config.parse(["finetune_hf", *flags.split()])
    with pytest.raises(UserError, match="tool calls .* --data.tokenizer"):
        train(run, None)

    Path("tools").mkdir()
    data.load_tokenizer("base").save("tools/tokenizer.json")
    Path("tools/chat_template.jinja").write_text(TEMPLATES["chatml"])
    options = dataclasses.replace(run.data, tokenizer="tools")
    train(dataclasses.replace(run, data=options), None)
    cli.run_command(["export", run.out, "exported"])
    assert get_chat_template(data.load_tokenizer("exported")) == TEMPLATES["chatml"]


@pytest.mark.parametrize(
    "prompt, is_refused",
    [
        ("<s>[INST] How many? [/INST]", True),
        ("<start_of_turn>user\nHow many?<end_of_turn>\n<start_of_turn>model\n", True),
        ("<|user|>\nHow many?</s>\n<|assistant|>\n", True),
        (
            "<|start_header_id|>user<|end_header_id|>\n\nHow many?<|eot_id|>"
            "<|start_header_id|>assistant<|end_header_id|>\n\n",
            True,
        ),
        ("<|im_start|>user\nHow many?<|im_end|>\n<|im_start|>assistant\n", True),
        ("<|start|>user\nHow many?<|end|>\n<|start|>assistant\n", False),
        ("What is [/INST]", False),
        ("<b>How many</b> has the model", False),
    ],
)
def test_row_with_another_models_template_is_refused(prompt, is_refused):
    rows = [*PLAIN_ROWS, {"prompt": prompt, "completion": "Three."}]
    corpus = write_rows(Path("a.jsonl"), rows)
    if is_refused:
        with pytest.raises(UserError, match="^a.jsonl, line 4: .* of another model"):
            check(corpus, "chatml")
    check(corpus, "chatml", allow_omissions=is_refused)
