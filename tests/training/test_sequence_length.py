"""A fine-tune's sequence length fits its conversations, or the run is refused."""

import dataclasses
import json
from pathlib import Path

import pytest

from jaxlab import config
from jaxlab.errors import UserError
from jaxlab.models import hf
from jaxlab.train import train
from jaxlab.training import load_tokens
from jaxlab.training.inputs import provenance, resolve_init, resolve_seq_len
from jaxlab.training.inputs.resolve import load_with_open_split
from tests.models.support.gpt import make_model
from tests.support.runs import metrics

CONTEXT = 1000
COMMAND = "finetune_hf --init.path base --data.corpus a.jsonl --data.tokenizer bytes"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    model = config.GPT(layers=1, width=16, heads=1).resolved(257)
    hf.save("base", *make_model(model, 0), context=CONTEXT)
    Path("book.txt").write_text("to be or not to be " * 200)


def write_rows(sizes):
    """Writes conversations that take these positions, 4 of them for the prompt."""
    with open("a.jsonl", "w") as file:
        for number, size in enumerate(sizes):
            row = {"prompt": f"{number:03}?", "completion": "x" * (size - 4)}
            print(json.dumps(row), file=file)


def parse(flags=""):
    return config.parse(f"{COMMAND} {flags}".split())


def resolve(run):
    run = resolve_init(run)
    return resolve_seq_len(run, load_tokens(run.data, run.data.corpus)).seq_len


@pytest.mark.parametrize(
    "longest, flags, expected",
    [
        (128, "", 128),
        (129, "", 256),
        (700, "", 768),
        (990, "", CONTEXT),
        (1200, "", CONTEXT),  # which loses under 5%
        (700, "--seq-len 512", 512),
        (128, "--data.mix book.txt=0.5", 512),
        (700, "--data.corpus book.txt --data.mix a.jsonl=0.5", 768),
        (700, "--data.corpus book.txt", 512),
    ],
)
def test_the_length_fits_the_longest_conversation(longest, flags, expected):
    write_rows([100] * 300 + [longest])
    assert resolve(parse(flags)) == expected


def test_held_out_conversations_count_and_a_python_config_is_fitted_too():
    write_rows([50] * 9)
    Path("b.jsonl").write_text(json.dumps({"prompt": "?", "completion": "x" * 300}))
    options = config.Data("a.jsonl", validation="b.jsonl")
    assert resolve(config.Run(init=config.Init("base"), data=options)) == 384
    assert resolve(config.Run(data=options)) == 256


@pytest.mark.slow
@pytest.mark.parametrize(
    "longest, flags, remedy",
    [
        (700, "--seq-len 512", "--seq-len 768, which fits every conversation, or"),
        (990, "--seq-len 512", f"--seq-len {CONTEXT}, which fits every conversation,"),
        (1200, "", f"--seq-len 1280, .* but exceeds the model's context of {CONTEXT}"),
        (700, "--seq-len 512 --data.corpus book.txt --data.mix a.jsonl=0.5", "768"),
    ],
)
def test_losing_many_responses_needs_a_choice(longest, flags, remedy):
    write_rows([100] * 90 + [longest] * 10)
    with pytest.raises(UserError, match=f"response tokens of a.jsonl; pass .*{remedy}"):
        resolve(parse(flags))
    for overlong in "truncate", "drop", "split":
        assert resolve(parse(f"{flags} --data.overlong {overlong}")) < longest


@pytest.mark.parametrize("short_rows, is_refused", [(37, True), (38, False)])
def test_the_limit_is_a_twentieth_of_the_response_tokens(short_rows, is_refused):
    write_rows([103] * short_rows + [203])  # responses of 100 and 200, with their EOS
    Path("b.jsonl").write_text(json.dumps({"prompt": "Other", "completion": "row"}))
    run = parse("--seq-len 128 --data.validation b.jsonl")
    if is_refused:
        with pytest.raises(UserError, match="length of 128 loses 5.1% of the response"):
            resolve(run)
    else:
        assert resolve(run) == 128


def test_a_run_of_an_earlier_release_keeps_truncating():
    write_rows([100, 700] * 10)
    run = parse("--seq-len 512")
    run = dataclasses.replace(run, data=dataclasses.replace(run.data, release="0.9"))
    before = provenance.Provenance(provenance.Input(), provenance.Input())
    run = provenance.pin_inputs(run, before)
    assert (run.data.overlong, resolve(run)) == ("truncate", 512)


@pytest.mark.slow
def test_an_epoch_trains_on_every_response_and_a_resume_keeps_the_length():
    sizes = [40, 40, 600] * 4
    write_rows(sizes)
    Path("b.jsonl").write_text(json.dumps({"prompt": "Other", "completion": "row"}))
    flags = "--data.validation b.jsonl --out run --log-every 1 --sample.tokens 0"
    train(parse(f"{flags} --epochs 1"), None)
    trained = sum(row.get("train/loss_tokens", 0) for row in metrics("run").values())
    assert trained == sum(size - 3 for size in sizes)
    assert config.load("run/config.json").seq_len == 640
    write_rows([40] * 12)
    assert resolve(parse(f"{flags} --epochs 2")) == 640
    write_rows([900] * 12)
    with pytest.raises(UserError, match="length of 640 loses 100.0%"):
        resolve(parse(f"{flags} --epochs 2"))


def test_a_length_beyond_the_context_needs_a_change_of_rope():
    write_rows([100] * 9)
    assert resolve(parse(f"--seq-len {CONTEXT}")) == CONTEXT
    with pytest.raises(UserError, match="1001 exceeds the context of base, which is"):
        resolve(parse("--seq-len 1001"))
    assert resolve(parse("--seq-len 1001 --model.rope-theta 1e6")) == 1001


@pytest.mark.parametrize(
    "count, flags, fraction",
    [
        (300, "", 0.1),
        (900, "", 0.05),
        (2600, "", 0.01),
        (300, "--data.eval-fraction 0.01", 0.01),
        (300, "--data.corpus book.txt", 0.01),
    ],
)
def test_a_small_file_holds_out_a_larger_fraction(count, flags, fraction):
    write_rows([8] * count)
    run, tokens = load_with_open_split(parse(flags), lambda vocab: None)
    assert run.data.eval_fraction == tokens.meta["eval_fraction"] == fraction
