"""Held-out rows are never trained on, however a corpus repeats or orders its rows."""

import csv
import json
import random
import re
from pathlib import Path

import numpy as np
import pytest

from jaxlab import data
from jaxlab.data import splits
from jaxlab.data.token_files import job
from jaxlab.errors import UserError
from tests.data.support.chat import TEMPLATES, make_tokenizer, write_rows


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))


def write(name, rows):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return name


def make_pairs(prompts, responses=1):
    return [
        {"prompt": f"Order {n}?", "completion": f"Shelf {n}.{k}"}
        for n in prompts
        for k in range(responses)
    ]


def read_rows(tokens, split):
    ids = getattr(tokens, split)[:]
    rows = np.split(ids, np.flatnonzero(ids == tokens.tokenizer.eos) + 1)[:-1]
    return [tokens.tokenizer.decode(row) for row in rows]


def read_prompts(tokens, split):
    return {row.partition("?")[0] for row in read_rows(tokens, split)}


@pytest.mark.parametrize("kind", ["text", "pairs", "ids"])
def test_copies_share_a_split(kind):
    rows = {
        "text": [{"text": f"Row {n}"} for n in range(300)],
        "pairs": make_pairs(range(300)),
        "ids": [{"input_ids": [48 + n // 20, 48 + n % 20, 256]} for n in range(300)],
    }[kind]
    tokens = data.load(write("a.jsonl", rows[:200] + rows[100:]), eval_fraction=0.2)
    trained, held_out = read_rows(tokens, "train"), read_rows(tokens, "eval")
    assert len(trained) + len(held_out) == 400 and 40 < len(held_out) < 120
    assert not {*trained} & {*held_out}


def test_the_responses_to_a_prompt_share_a_split():
    tokens = data.load(write("a.jsonl", make_pairs(range(200), 8)), eval_fraction=0.1)
    held_out = read_prompts(tokens, "eval")
    assert 10 <= len(held_out) <= 30 and not held_out & read_prompts(tokens, "train")


def test_token_ids_are_split_by_what_precedes_their_loss():
    rows = [
        {"input_ids": [64 + n, 63, 48 + k, 256], "completion_mask": [0, 0, 1, 1]}
        for n in range(60)
        for k in range(5)
    ]
    tokens = data.load(write("a.jsonl", rows), eval_fraction=0.2)
    held_out = read_prompts(tokens, "eval")
    assert len(held_out) > 5 and not held_out & read_prompts(tokens, "train")


def test_a_conversation_stays_with_its_continuation_under_any_system_prompt():
    make_tokenizer(Path("model"), TEMPLATES["chatml"])
    rows = []
    for n in range(100):
        turns = [("user", f"Order {n}?"), ("assistant", "Sent.")]
        longer = [
            ("system", "Be brief."),
            *turns,
            ("user", "Why"),
            ("assistant", "So."),
        ]
        for messages in turns, longer:
            rows.append({"messages": [{"role": a, "content": b} for a, b in messages]})
    tokens = data.load(write("a.jsonl", rows), "model", eval_fraction=0.2)
    text = tokens.tokenizer.decode(tokens.eval)
    assert {text.count(f"Order {n}?") for n in range(100)} == {0, 2}


@pytest.mark.slow
@pytest.mark.parametrize("prompts", [1, 3, 500])
def test_the_split_ignores_the_order_the_files_and_the_format(prompts, monkeypatch):
    monkeypatch.setattr(splits, "SAMPLE_ROWS", 128)
    monkeypatch.setattr(job, "_PART_BYTES", 1)
    rows = make_pairs(range(prompts), 1500 // prompts)
    expected = data.load(write("a.jsonl", rows), eval_fraction=0.1)
    random.Random(0).shuffle(rows)
    write("other/1.jsonl", rows[:700])
    with open("other/2.csv", "w", newline="") as file:
        csv.writer(file).writerows([rows[0], *(row.values() for row in rows[700:])])
    tokens = data.load("other", eval_fraction=0.1)
    assert sorted(read_rows(tokens, "eval")) == sorted(read_rows(expected, "eval"))
    assert tokens.meta["split_rule"] == expected.meta["split_rule"]
    # Few prompts get the requested fraction too, and not all rows of one prompt.
    assert 100 < tokens.meta["documents"]["eval"] < 200


def test_a_common_prompt_leaves_the_others_together():
    rows = make_pairs(["any"], 400) + make_pairs(range(200), 3)
    tokens = data.load(write("a.jsonl", rows), eval_fraction=0.2)
    assert read_prompts(tokens, "eval") & read_prompts(tokens, "train") == {"Order any"}
    assert not {*read_rows(tokens, "eval")} & {*read_rows(tokens, "train")}


def test_copies_of_one_conversation_have_no_split():
    with pytest.raises(UserError, match="copies of one, cannot be split"):
        data.load(write("a.jsonl", make_pairs([1]) * 50))


@pytest.mark.parametrize("is_named_by_flag", [False, True])
def test_validation_rows_are_left_out_of_every_corpus_and_counted(is_named_by_flag):
    validation = write("set/validation.jsonl", make_pairs(range(10)))
    write("set/train.jsonl", make_pairs(range(5, 100), 2))
    write("more.jsonl", make_pairs(range(8, 300)))
    options = {"mix": ["more.jsonl=0.5"]}
    if is_named_by_flag:
        tokens = data.load("set/train.jsonl", validation=validation, **options)
    else:
        tokens = data.load("set", **options)
    assert read_prompts(tokens, "eval") == {f"Order {n}" for n in range(10)}
    assert read_prompts(tokens, "train") == {f"Order {n}" for n in range(10, 100)}
    assert not read_prompts(tokens.mix[0].tokens, "train") & read_prompts(
        tokens, "eval"
    )
    summary = list(data.describe_corpus(tokens))
    assert "not used: 10 documents with a validation row's text or prompt" in summary
    assert "  not used: 2 documents with a validation row's text or prompt" in summary


@pytest.mark.parametrize("prompts", [1, 50])
def test_validation_rows_with_all_prompts_exclude_only_their_copies(prompts):
    rows = make_pairs(range(prompts), 500 // prompts)
    tokens = data.load(write("a.jsonl", rows), validation=write("b.jsonl", rows[::10]))
    assert tokens.meta["documents"] == {"train": 450, "eval": 50}
    assert not {*read_rows(tokens, "eval")} & {*read_rows(tokens, "train")}


def test_validation_on_a_copy_of_the_corpus_is_refused():
    rows = make_pairs(range(20))
    with pytest.raises(UserError, match="every training row .* is also in the valid"):
        data.load(write("a.jsonl", rows), validation=write("b.jsonl", rows))


def test_an_earlier_release_keeps_its_split_and_its_copies():
    rows = make_pairs(range(100))
    corpus = write("a.jsonl", rows)
    tokens = data.load(corpus, eval_fraction=0.2, release="0.9")
    lines = [
        n for n in range(100) if splits.hash_text(f"a.jsonl:{n + 1}") < 0.2 * 2**64
    ]
    assert read_prompts(tokens, "eval") == {f"Order {n}" for n in lines}
    tokens = data.load(corpus, validation=write("b.jsonl", rows[:9]), release="0.9")
    assert tokens.meta["documents"] == {"train": 100, "eval": 9}


@pytest.mark.slow
def test_the_hashes_in_memory_do_not_grow_with_the_rows(monkeypatch):
    sizes = []
    sample_rows = splits.sample_rows

    def record_size(rows):
        sizes.append(len(rows))
        return sample_rows(rows)

    monkeypatch.setattr(splits, "SAMPLE_ROWS", 32)
    monkeypatch.setattr(splits, "sample_rows", record_size)
    tokens = data.load(write("a.jsonl", make_pairs(range(3000))))
    assert max(sizes) == 8 * 32 + 1
    assert 15 <= tokens.meta["documents"]["eval"] <= 45


def test_validation_rows_of_several_parts_take_two_integers_each(monkeypatch):
    rules = []
    choose_rule = splits.choose_rule

    def record_rule(*arguments):
        rules.append(choose_rule(*arguments))
        return rules[-1]

    monkeypatch.setattr(splits, "choose_rule", record_rule)
    monkeypatch.setattr(job, "_PART_BYTES", 1)
    write("set/train.jsonl", make_pairs(range(300), 2))
    write("set/val-1.jsonl", make_pairs(range(50)))
    write("set/val-2.jsonl", make_pairs(range(250, 400)))
    tokens = data.load("set")
    assert read_prompts(tokens, "train") == {f"Order {n}" for n in range(50, 250)}
    assert rules[0].reserved.nbytes == 200 * 16


def test_a_mixture_splits_all_its_corpora_by_one_rule(tmp_path):
    """Alone, a small corpus would raise its cutoff until it holds out a row."""
    rows = [{"prompt": f"Row {n}?", "completion": " Yes."} for n in range(60)]
    for small_is_main in True, False:
        files = [
            write_rows(tmp_path / f"{len(x)}.jsonl", x)
            for x in (rows, rows[:30], rows[30:55])
        ]
        main, *others = files[::-1] if small_is_main else files
        mix = [f"{name}=0.2" for name in others]
        tokens = data.load(main, cache=tmp_path / "cache", mix=mix, eval_fraction=1e-4)
        corpora = [tokens, *(other.tokens for other in tokens.mix)]
        held_out, trained = (
            set(re.findall(r"\d+", "".join(map(tokens.tokenizer.decode, arrays))))
            for arrays in ([x.eval for x in corpora], [x.train for x in corpora])
        )
        assert held_out and not held_out & trained
