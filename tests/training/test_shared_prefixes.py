"""The runs whose packed rows share prefixes, and those that pack as before."""

import dataclasses
import json
import types
from pathlib import Path

import jax
import pytest

from jaxlab import config
from jaxlab.errors import UserError
from jaxlab.train import train
from jaxlab.training import load_tokens, resume
from jaxlab.training.inputs import rows, step_size
from tests.data.support.chat import write_rows
from tests.support.runs import metrics, tiny
from tests.training.support.options import Bigram

ROWS = [{"prompt": f"You are a sailor. {i}", "completion": "Ahoy"} for i in range(60)]


@pytest.fixture
def run(tmp_path):
    run = tiny(tmp_path, seq_len=48, batch_size=1)
    return with_data(run, corpus=write_rows(tmp_path / "rows.jsonl", ROWS))


def with_data(run, **fields):
    return dataclasses.replace(run, data=dataclasses.replace(run.data, **fields))


def shares(run):
    return rows.shares_prefixes(run, load_tokens(run.data, run.data.corpus))


def test_only_the_built_in_model_on_conversations_shares(run, tmp_path):
    assert shares(run)
    assert not shares(with_data(run, share_prefixes=False))
    assert not shares(dataclasses.replace(run, model=Bigram()))
    assert not shares(with_data(run, corpus=str(tmp_path / "corpus")))
    assert not shares(with_data(run, mix=(f"{tmp_path / 'corpus'}=0.5",)))


def test_a_new_run_on_tpu_keeps_splash_attention(run, monkeypatch):
    tokens = load_tokens(run.data, run.data.corpus)
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")
    assert not shares(rows.adapt_to_rows(run, tokens, resumes=False))
    assert shares(rows.adapt_to_rows(run, tokens, resumes=True))


@pytest.mark.parametrize(
    "capability, length, cap, expected",
    [
        ("9.0", 48, None, True),  # the common prompt is half of a row
        ("9.0", 2048, None, False),  # the other rows' keys outweigh the matmuls
        ("9.0", 2048, 50.0, True),  # no kernel skips them with a soft cap
        ("8.0", 2048, None, True),
    ],
)
def test_a_gpu_shares_if_that_is_less_work(run, capability, length, cap, expected):
    model = dataclasses.replace(run.model, scales=config.Scales(attention_cap=cap))
    run = dataclasses.replace(run, seq_len=length, model=model)
    tokens = load_tokens(run.data, run.data.corpus)
    device = types.SimpleNamespace(compute_capability=capability)
    assert shares(rows.choose_sharing(run, tokens, device)) == expected


@pytest.mark.slow
def test_an_epoch_has_the_same_targets_in_fewer_steps(run):
    totals = {}
    for share in True, False:
        epoch = dataclasses.replace(run, out=f"{run.out}-{share}", epochs=1.0)
        train(with_data(epoch, share_prefixes=share), None)
        totals[share] = [x["train/loss_tokens"] for x in metrics(epoch.out).values()]
    assert sum(totals[True]) == sum(totals[False])
    assert 2 * len(totals[True]) < len(totals[False])


@pytest.mark.slow
def test_a_stored_run_keeps_its_batches(run):
    train(run, None)
    assert shares(resume.pin_release(run))
    longer = dataclasses.replace(run, steps=8)
    with pytest.raises(UserError, match="--data.share-prefixes True, not False"):
        train(with_data(longer, share_prefixes=False), None)
    path = Path(run.out, "config.json")
    stored = json.loads(path.read_text())
    del stored["data"]["share_prefixes"]
    stored["data"]["release"] = "0.9"
    path.write_text(json.dumps(stored))
    assert not shares(resume.pin_release(run))
    new = dataclasses.replace(config.load(path), out=f"{run.out}-new")
    assert shares(resume.pin_release(new))


def test_an_open_batch_size_keeps_the_steps_of_an_epoch(run, monkeypatch):
    monkeypatch.setattr(step_size, "AMPLE_STEPS", 0)  # as in a large file
    tokens = load_tokens(run.data, run.data.corpus)

    def resolve(run):
        return step_size.resolve_step(run, tokens, jax.devices()[0], resumes=False)

    def count_steps(run):
        return rows.count_sequences(run, tokens) / resolve(run).batch_size

    is_open = dataclasses.replace(run, batch_size=config.auto(64))
    separate = count_steps(with_data(is_open, share_prefixes=False))
    assert 0.7 < count_steps(is_open) / separate < 1.42
    for size in 64, config.auto(jax.device_count()):
        kept = dataclasses.replace(run, batch_size=size)
        assert resolve(kept).batch_size == size
