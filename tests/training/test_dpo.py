"""Training on preference pairs, against TRL's `DPOTrainer`."""

import dataclasses
import json
import shutil
from pathlib import Path

import chex
import numpy as np
import pytest

from jaxlab import config
from jaxlab.cli import run_command
from jaxlab.data.tokenizer import to_hf_tokenizer
from jaxlab.errors import UserError
from jaxlab.models import hf
from jaxlab.train import train
from jaxlab.training import load_tokens, load_trained, restore
from jaxlab.training.inputs import rows
from jaxlab.training.inputs.resolve import resolve_seq_len
from jaxlab.training.trained import held_out_loss
from tests.data.support.chat import TEMPLATES, make_tokenizer, write_rows
from tests.data.support.tokenizers import make_conversation
from tests.models.support.gpt import make_model
from tests.support.runs import losses, metrics

SIZES = config.GPT(layers=2, width=16, heads=2, vocab=264)
TEXTS = [
    {"prompt": f"Say {i}:", "chosen": " yes" + "!" * (i % 3), "rejected": " no way"}
    for i in range(40)
]


def converse(row):
    return {
        name: make_conversation(row["prompt"], row[name].strip())
        for name in ("chosen", "rejected")
    }


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_rows(tmp_path / "pairs.jsonl", TEXTS[:32])
    write_rows(tmp_path / "other.jsonl", TEXTS[32:])


def save_base(template=None):
    tokenizer = make_tokenizer(Path("tokenizer"), template)
    hf.save("base", *make_model(SIZES), to_hf_tokenizer(tokenizer))


@pytest.fixture
def base(workspace):
    save_base()


def parse(flags=""):
    common = "finetune_hf --init.path base --out run --data.cache cache --log-every 1 "
    common += "--data.corpus pairs.jsonl --data.validation other.jsonl --seq-len 64 "
    common += "--sample.tokens 0 --steps 6 --batch-size 8 --optimizer.lr 1e-2 "
    return config.parse((common + flags).split())


def take_trl_steps(pairs, steps, lr, beta):
    """Returns the losses and the weights of plain gradient descent on all pairs."""
    import datasets
    import transformers
    import trl

    settings = trl.DPOConfig(
        "trl",
        max_steps=steps,
        per_device_train_batch_size=len(pairs),
        optim="sgd",
        learning_rate=lr,
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        beta=beta,
        logging_steps=1,
        use_cpu=True,
        bf16=False,
        report_to="none",
        save_strategy="no",
    )
    trainer = trl.DPOTrainer(
        "base",
        args=settings,
        train_dataset=datasets.Dataset.from_list(pairs),
        processing_class=transformers.AutoTokenizer.from_pretrained("base"),
    )
    trainer.train()
    return trainer.state.log_history[:steps], trainer.model.state_dict()


@pytest.mark.slow
@pytest.mark.requires("trl")
@pytest.mark.parametrize("form", [dict, converse], ids=["texts", "conversations"])
def test_loss_and_gradient_equal_trls(form):
    import transformers

    # Unlike TRL, jaxlab would give texts the template too.
    save_base(None if form is dict else TEMPLATES["chatml"])
    pairs = [form(row) for row in TEXTS[:8]]
    write_rows(Path("pairs.jsonl"), pairs)
    sgd = config.Optax("sgd", lr=0.05, clip=None, schedule="constant", warmup=0)
    run = parse("--dpo-beta 0.3")
    length = 24 if form is dict else 96  # for one pair, so each step has all of them
    train(dataclasses.replace(run, steps=3, seq_len=length, optimizer=sgd), None)
    history, expected = take_trl_steps(pairs, 3, sgd.lr, run.dpo_beta)
    logged = metrics("run")
    for step, row in enumerate(history, 1):
        assert logged[step]["train/pairs"] == 8
        assert logged[step]["train/loss"] == pytest.approx(row["loss"], abs=1e-4)
        margin = pytest.approx(row["rewards/margins"], abs=1e-4)
        assert logged[step]["train/margin"] == margin
        for side in "chosen", "rejected":
            reward = pytest.approx(row[f"rewards/{side}"], abs=1e-4)
            assert logged[step][f"train/reward_{side}"] == reward
    assert history[-1]["loss"] < 0.5
    run_command(["export", "run", "export"])
    actual = transformers.AutoModelForCausalLM.from_pretrained("export").state_dict()
    for name, weight in expected.items():
        np.testing.assert_allclose(actual[name], weight, atol=1e-5, err_msg=name)


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "--lora.rank 2 --mesh.fsdp 2",
        "--optimizer gossip --mesh.replica 8 --optimizer.inner.lr 1e-2",
    ],
    ids=["lora and fsdp", "gossip"],
)
def test_it_learns_the_preference(base, flags):
    train(parse(flags), None)
    logged = metrics("run")
    assert logged[0]["eval/loss"] == pytest.approx(np.log(2), abs=1e-5)
    assert logged[1]["train/loss"] == pytest.approx(np.log(2), abs=1e-5)
    assert logged[6]["eval/loss"] < 0.65
    assert logged[6]["eval/margin"] > 0
    assert logged[6]["eval/accuracy"] == logged[6]["train/accuracy"] == 1


@pytest.mark.slow
def test_a_resume_has_the_same_reference_and_the_export_a_card(
    base, monkeypatch, capsys
):
    run = parse("--batch-size 1 --checkpoint.every 2")
    expected = train(dataclasses.replace(run, out="whole"), None)

    def interrupt(step, state, metrics):
        if step == 3:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        train(run, None, interrupt)
    shutil.copytree("run", "lost")
    for path in Path("run/reference").glob("*/train-*"):  # as jaxlab 0.10 stored it
        path.write_text(json.dumps(json.loads(path.read_text())[0]))
    with monkeypatch.context() as patch:
        patch.delattr(restore, "initial_state")  # the base is not loaded again
        chex.assert_trees_all_equal(train(run, None).params, expected.params)
    assert "train/reward_chosen" not in metrics("run")[6]
    shutil.rmtree("lost/reference")
    train(dataclasses.replace(run, out="lost"), None)
    assert losses("lost") == pytest.approx(losses("whole"), abs=1e-5)

    run_command(["export", "run", "export"])
    card = Path("export/README.md").read_text()
    inputs = json.loads(Path("run/inputs.json").read_text())
    assert inputs["corpus"]["content_hash"] in card
    assert inputs["base"]["content_hash"] in card
    assert f"**Held-out loss:** {metrics('run')[6]['eval/loss']:.4f}" in card
    assert '"dpo_beta": 0.1' in card
    assert str(Path.cwd()) not in card and "pairs.jsonl" not in card
    with pytest.raises(UserError, match="scored against the weights with which"):
        held_out_loss(load_trained("run"), "pairs.jsonl")

    last = {k: x for k, x in metrics("run")[6].items() if k.startswith("eval/")}
    del last["eval/quick_loss"]
    assert last.keys() >= {"eval/reward_chosen", "eval/reward_rejected"}
    for flags in [], ["--corpus", "other.jsonl"]:
        capsys.readouterr()
        run_command(["eval", "run", *flags])
        scores = json.loads(capsys.readouterr().out)
        assert {k: scores[k] for k in last} == pytest.approx(last, abs=1e-5)


def load_pairs(run):
    options = dataclasses.replace(run.data, tokenizer="bytes")
    return load_tokens(options, options.corpus)


def test_only_an_open_learning_rate_is_lowered():
    flags = "finetune_hf --data.corpus pairs.jsonl --data.cache cache".split()
    for extra, lr in ("", 2e-6), ("--lora.rank 4", 3e-5), ("--optimizer.lr 2e-5", 2e-5):
        run = config.parse(flags + extra.split())
        assert rows.adapt_to_rows(run, load_pairs(run), False).optimizer.lr == lr


@pytest.mark.parametrize(
    "flags, message",
    [("--z-loss 1e-4", "z_loss"), ("--data.mix other.jsonl=0.5", "no --data.mix")],
)
def test_settings_that_do_not_suit_pairs_are_rejected(flags, message):
    run = parse(flags)
    with pytest.raises(UserError, match=message):
        rows.adapt_to_rows(run, load_pairs(run), False)


def test_losing_many_pairs_needs_consent():
    run = dataclasses.replace(parse("--seq-len 20"), init=config.Init())
    with pytest.raises(UserError, match="of the response tokens .* --seq-len 128"):
        resolve_seq_len(run, load_pairs(run))


def test_a_new_run_must_choose_between_a_pair_and_a_response():
    write_rows(Path("pairs.jsonl"), [row | {"completion": " hm"} for row in TEXTS[:32]])
    run = dataclasses.replace(parse(), data=config.Data("pairs.jsonl", cache="cache"))
    with pytest.raises(UserError, match="chosen=NAME rejected=NAME"):
        rows.adapt_to_rows(run, load_pairs(run), resumes=False)
    assert rows.adapt_to_rows(run, load_pairs(run), resumes=True) == run
    for columns in ("response=completion",), ("chosen=chosen", "rejected=rejected"):
        options = dataclasses.replace(run.data, columns=columns)
        mapped = dataclasses.replace(run, data=options)
        tokens = load_pairs(mapped)
        assert rows.adapt_to_rows(mapped, tokens, resumes=False) == mapped
        assert rows.has_pairs(tokens) == (len(columns) == 2)
