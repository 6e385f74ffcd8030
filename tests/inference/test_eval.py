"""`jaxlab eval` of a language model: held-out loss and harness tasks."""

import dataclasses
import json
import math
import os
import shutil
import subprocess
import sys
import types

import jax
import numpy as np
import pytest

from jaxlab import config, data
from jaxlab.cli import run_command
from jaxlab.data.encode import DOCUMENT_START, IN_LOSS
from jaxlab.data.tokenizer import load_tokenizer
from jaxlab.errors import UserError
from jaxlab.inference import corpus_loss
from jaxlab.inference.eval_harness import Harness
from jaxlab.inference.generation import load_generator
from jaxlab.train import train
from jaxlab.training import trained
from tests.core.support.pair import PAIR_FILE, Pair
from tests.data.support.tokenizers import llama_2
from tests.support.runs import ROOT, WORDS, tiny, write_corpus


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    run_config = tiny(tmp_path_factory.mktemp("eval"), steps=30, seq_len=32)
    train(run_config, lambda line: None)
    return run_config.out


@pytest.fixture
def evaluate(run, capsys):
    def call(*options):
        capsys.readouterr()
        run_command(["eval", run, *map(str, options)])
        return json.loads(capsys.readouterr().out)

    return call


@pytest.mark.parametrize("flags", ["--batches 1", "--seeds 1:2", "--check"])
def test_folder_may_follow_the_options_of_either_kind(tmp_path, flags):
    with pytest.raises(UserError, match="no_run"):
        run_command(["eval", *flags.split(), str(tmp_path / "no_run")])


@pytest.mark.slow
def test_entire_file_is_evaluated(evaluate, run, tmp_path):
    text = " ".join(WORDS * 20)
    (tmp_path / "words.txt").write_text(text)
    result = evaluate("--corpus", tmp_path / "words.txt")
    assert (result["part"], result["targets"]) == ("all", len(text))  # bytes and EOS
    nats = result["eval/loss"]
    assert result["bits_per_byte"] == pytest.approx(
        nats * result["targets"] / (len(text) - 1) / math.log(2)
    )
    assert evaluate()["part"] == "held out"


@pytest.mark.slow
def test_run_and_its_export_score_the_same_rows(evaluate, run, tmp_path, capsys):
    export = str(tmp_path / "export")
    run_command(["export", run, export, "--dtype", "float32"])
    corpus = shutil.copytree(
        config.load(f"{run}/config.json").data.corpus, tmp_path / "a"
    )
    for file in corpus.iterdir():
        file.write_text(file.read_text()[::-1])
    flags = "--corpus", str(corpus), "--batches", "1"
    own = evaluate(*flags)
    run_command(["eval", export, *flags])
    exported = json.loads(capsys.readouterr().out)
    assert (own["part"], own["rows"], own["seq_len"]) == ("all", 24, 32)
    assert own["sequences"] > own["sequences_scored"] == 16
    assert exported["eval/loss"] == pytest.approx(own["eval/loss"], rel=1e-5)
    for name in "part", "targets", "rows", "seq_len", "sequences":
        assert exported[name] == own[name]


@pytest.mark.slow
def test_the_runs_own_corpus_is_recognized_under_any_name(evaluate, run, tmp_path):
    copy = shutil.copytree(
        config.load(f"{run}/config.json").data.corpus, tmp_path / "a"
    )
    result = evaluate("--corpus", copy)
    own = evaluate()
    assert (result["part"], result["rows"]) == ("held out", own["rows"])
    assert result["eval/loss"] == pytest.approx(own["eval/loss"], rel=0.05)


def make_conversations(*sizes):
    flags = [[DOCUMENT_START] + [IN_LOSS] * (size - 1) for size in sizes]
    flags = np.concatenate(flags).astype(np.uint8)
    return data.Tokens(flags, flags, data.byte_tokenizer(), {"flags": {"eval": flags}})


@pytest.mark.parametrize(
    ("version", "longest", "context", "asked", "expected"),
    [
        (2, 9, 8192, None, 512),
        (2, 9, 64, None, 64),
        (2, 600, 8192, None, 1024),
        (2, 9000, 8192, None, 8192),
        (1, 9, 8192, None, 48),
        (1, 600, 8192, None, 1024),
        (1, 600, 8192, 100, 100),
    ],
)
def test_named_corpus_is_scored_whatever_a_new_run_trained_with(
    version, longest, context, asked, expected
):
    options = config.Data(isolate_documents=True, overlong="drop")
    run = config.Run(
        seq_len=48, data=options, evaluate=config.Evaluate(version=version)
    )
    model = trained.TrainedModel(run, run.model, {}, data.byte_tokenizer(), 1)
    tokens = make_conversations(5, longest)
    chosen = corpus_loss.choose_sequences(model, tokens, context, asked).run
    assert chosen.seq_len == expected
    plain = config.Data(overlong="truncate")
    assert chosen.data == (options if version == 1 and not asked else plain)


@pytest.mark.slow
def test_short_file_is_not_padded_to_a_batch(run, tmp_path, monkeypatch):
    corpus = tmp_path / "words.txt"
    corpus.write_text("a" * 70)  # three sequences
    model = trained.load_trained(run)
    text = dataclasses.replace(model.run.data, validation=str(corpus))
    model = model._replace(run=dataclasses.replace(model.run, data=text))
    row_by_row = trained.held_out_loss(model, text.corpus, rows=1)
    eval_step = trained.eval_step
    shapes = []

    def record_shape(params, batch, apply):
        shapes.append(batch.inputs_abt.shape)
        return eval_step(params, batch, apply=apply)

    monkeypatch.setattr(trained, "eval_step", record_shape)
    assert trained.held_out_loss(model, text.corpus) == pytest.approx(row_by_row)
    assert shapes == [(1, 3, 32)]


@pytest.mark.slow
def test_progress_goes_to_stderr(run, capsys, monkeypatch):
    monkeypatch.setattr(trained, "PROGRESS_INTERVAL_S", 0.0)
    run_command(["eval", run, "--batches", "1"])
    output = capsys.readouterr()
    assert "evaluated 1 of 1 batches" in output.err
    assert json.loads(output.out)["targets"] > 0


@pytest.mark.slow
def test_other_corpus_uses_the_tokenizer_of_the_run(tmp_path, capsys):
    """A BPE tokenizer retrained on the other corpus would have different tokens."""
    run_config = tiny(tmp_path, steps=1, batch_size=1, model=Pair())
    text = dataclasses.replace(run_config.data, tokenizer="bpe:300")
    train(dataclasses.replace(run_config, data=text), lambda line: None)
    capsys.readouterr()
    corpus = str(write_corpus(tmp_path / "other", 3))
    flags = "--corpus", corpus, "--batches", "1", "--code", PAIR_FILE
    run_command(["eval", run_config.out, *flags])
    folders = [path.parent for path in (tmp_path / "cache").glob("*/tokenizer.json")]
    assert len(folders) == 3  # the other corpus is also split as the run's own is
    assert {load_tokenizer(folder).fingerprint for folder in folders} == {
        load_tokenizer(run_config.out).fingerprint
    }


@pytest.fixture
def ask(tmp_path):
    """Returns a function that requests completions of a model that says " hello"."""
    tokenizer, calls = load_tokenizer(llama_2(tmp_path)), []
    sizes = config.GPT(layers=1, width=16, heads=2).resolved(tokenizer.vocab_size)
    harness = Harness(
        trained.TrainedModel(config.Run(), sizes, None, tokenizer, 0), 300
    )

    def generate(params, prompts, **options):
        calls.append(options | {"prompts": prompts})
        return (np.full(len(prompts), x) for x in tokenizer.encode("hello"))

    harness.model = harness.model._replace(generate=generate)

    def request(options, context="hell", count=1):
        calls.clear()
        requests = [types.SimpleNamespace(args=(context, options))] * count
        return harness.generate_until(requests), calls

    return request


@pytest.mark.slow
@pytest.mark.parametrize(
    "options,expected",
    [
        ({}, {"tokens": 256, "temperature": 0, "top_k": 0, "top_p": 1}),
        ({"max_new_tokens": 8, "max_tokens": 9}, {"tokens": 8}),
        ({"max_completion_tokens": 7, "max_gen_toks": None}, {"tokens": 7}),
        ({"do_sample": True, "top_p": 0.9}, {"temperature": 1, "top_p": 0.9}),
        ({"temperature": 0.5, "top_k": 4}, {"temperature": 0.5, "top_k": 4}),
        ({"temperature": 0.5, "do_sample": False}, {"temperature": 0}),
    ],
)
def test_generation_options_of_a_task(ask, options, expected):
    texts, (call,) = ask(options)
    assert texts == [" hello"] and {name: call[name] for name in expected} == expected


def test_generation_reports_what_it_cannot_do(ask, caplog):
    with pytest.raises(UserError, match="300 tokens, which leaves no room"):
        ask({"max_gen_toks": 300})
    with pytest.raises(UserError, match="generates with num_beams 4"):
        ask({"num_beams": 4})
    _, calls = ask({"num_beams": 1, "until": "l"}, "hell " * 50, count=17)
    assert "17 of 17 prompts" in caplog.text
    assert len(calls[0]["prompts"][0]) == 300 - 256
    assert calls[0]["key"] != calls[1]["key"]


def questions(folder):
    rows = [{"q": "def return", "a": [" self", " 漢字"], "right": 0}] * 3
    rows.append({"q": "for ", "a": ["\x01\x02\x03\x04\x05", "in"], "right": 1})
    file = folder / "questions.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return {
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": str(file)}},
        "test_split": "test",
        "doc_to_text": "{{q}}",
    }


def write_task(folder, name, **fields):
    file = folder / f"{name}.yaml"
    file.write_text(json.dumps({"task": name} | questions(folder) | fields))
    return file


EVALUATE_EACH = """
import json, sys
from lm_eval import tasks
from jaxlab.cli import run_command
from jaxlab.errors import UserError

# By default it reads thousands of files, so it gets only one family of its tasks.
manager = tasks.TaskManager(
    include_path=f"{tasks.__path__[0]}/arc", include_defaults=False
)
tasks.TaskManager = lambda: manager
for names in json.loads(sys.argv[2]):
    try:
        run_command(["eval", sys.argv[1], "--tasks", *names])
    except UserError as error:
        print(error)
    print(end="\\0")
"""
UNAVAILABLE = {
    "arc_eesy": "has no task 'arc_eesy'; did you mean 'arc_easy'?",
    "arc_easy": "the data of arc_easy cannot be read: ",
    "none.yaml": "there is no file none.yaml",
}


@pytest.fixture(scope="module")
def task_outputs(run, tmp_path_factory):
    """The output or the error of `jaxlab eval --tasks`, offline, by task."""
    tmp_path = tmp_path_factory.mktemp("tasks")
    choice = write_task(
        *(tmp_path, "choice"),
        output_type="multiple_choice",
        doc_to_choice="{{a}}",
        doc_to_target="right",
    )
    write = write_task(
        *(tmp_path, "write"),
        output_type="generate_until",
        doc_to_target="x",
        generation_kwargs={"until": [" "], "max_gen_toks": 8},
    )
    tasks = {"custom": [str(choice), str(write)]} | {x: [x] for x in UNAVAILABLE}
    offline = {"HF_HUB_OFFLINE": "1", "HF_DATASETS_OFFLINE": "1"}
    process = subprocess.run(
        [sys.executable, "-c", EVALUATE_EACH, run, json.dumps([*tasks.values()])],
        env=os.environ | offline | {"HF_HOME": str(tmp_path)},
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    assert process.returncode == 0, process.stderr
    return dict(zip(tasks, process.stdout.split("\0")[:-1], strict=True))


@pytest.mark.slow
@pytest.mark.requires("lm_eval")
def test_custom_yaml_tasks(task_outputs):
    result = json.loads(task_outputs["custom"])["tasks"]
    assert result["choice"]["acc,none"] == 1.0
    assert result["write"]["exact_match,none"] == 0.0


@pytest.mark.slow
@pytest.mark.requires("lm_eval")
@pytest.mark.filterwarnings("ignore")
def test_likelihoods_match_the_model(run):
    from lm_eval.api.instance import Instance

    model = trained.load_trained(run)
    harness = Harness(model, model.run.seq_len)
    text, rest = "def return", " self value"
    request = [Instance("loglikelihood", {}, (text + " ", rest[1:]), 0)]

    @jax.jit
    def predict(params, inputs):
        return jax.nn.log_softmax(harness.model.apply(params, inputs)[0])

    def logprobs(ids):
        """Returns the log-probability of each id given its predecessors."""
        ids = np.array([ids], np.int32)
        return np.asarray(predict(model.params, ids[:, :-1]))[
            np.arange(ids.size - 1), ids[0, 1:]
        ]

    expected = logprobs([*(text + rest).encode()])[len(text) - 1 :]
    result, _ = harness.loglikelihood(request)[0]
    assert result == pytest.approx(float(expected.sum()), rel=1e-4)
    expected = logprobs([model.tokenizer.eos, *text.encode()])
    result = harness.loglikelihood_rolling([Instance("x", {}, (text,), 0)])[0]
    assert result == pytest.approx(float(expected.sum()), rel=1e-4)
    assert (
        harness.loglikelihood_rolling([Instance("x", {}, (text * 9,), 0)])[0] < result
    )
    generator = load_generator(run)
    options = {"until": ["e"], "max_gen_toks": 12}
    completions = harness.generate_until([Instance("x", {}, (text, options), 0)] * 2)
    greedy = generator.generate(
        [[*text.encode()]], tokens=12, key=jax.random.key(0), temperature=0.0
    )
    expected = model.tokenizer.decode([int(token[0]) for token in greedy])
    assert completions == [expected.partition("e")[0]] * 2


@pytest.mark.slow
@pytest.mark.requires("lm_eval")
@pytest.mark.parametrize("task", UNAVAILABLE)
def test_unavailable_task_raises(task_outputs, task):
    (error,) = task_outputs[task].splitlines()
    assert UNAVAILABLE[task] in error
