"""With an open batch size, a step holds eight rows, whatever the longest row is."""

import dataclasses
import json
from pathlib import Path

import jax
import numpy as np
import pytest

from jaxlab import config
from jaxlab.models import hf
from jaxlab.train import train
from jaxlab.training import load_tokens
from jaxlab.training.inputs import resolve_init, rows
from jaxlab.training.inputs.step_size import resolve_step
from tests.models.support.gpt import make_model
from tests.support.runs import metrics

COMMAND = (
    "finetune_hf --init.path base --data.corpus a.jsonl --data.tokenizer bytes "
    "--data.validation held.jsonl --sample.tokens 0 --log-every 1"
)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    model = config.GPT(layers=1, width=16, heads=2).resolved(258)
    hf.save("base", *make_model(model, 0), context=8192)
    Path("book.txt").write_text("to be or not to be " * 2000)


def write_rows(sizes, has_pairs=False, system=""):
    """Writes rows of about these sizes, and a held-out one."""
    for name, prefix, chosen in ("a.jsonl", "", sizes), ("held.jsonl", "h", [20]):
        with open(name, "w") as file:
            for number, size in enumerate(chosen):
                row = {"prompt": f"{system}{prefix}{number:04}?"}
                if has_pairs:
                    row |= {"chosen": "x" * (size // 2), "rejected": "y" * (size // 2)}
                else:
                    row["completion"] = "x" * (size - 5)
                print(json.dumps(row), file=file)


def parse(flags=""):
    return config.parse(f"{COMMAND} {flags}".split())


def resolve(flags=""):
    """Returns the resolved run, and the steps of its epoch."""
    run = resolve_init(parse(flags))
    tokens = load_tokens(run.data, run.data.corpus)
    run = resolve_step(run, tokens, jax.devices()[0], resumes=False)
    return run, rows.count_sequences(run, tokens) / run.batch_size


def draw_sizes(count, median, spread, seed=0):
    sizes = np.random.default_rng(seed).lognormal(np.log(median), spread, count)
    return sizes.clip(8, 8000).astype(int).tolist()


@pytest.mark.parametrize(
    "sizes, devices, has_pairs",
    [
        ([60] * 200, 1, False),
        (draw_sizes(200, 40, 0.2), 1, False),
        (draw_sizes(300, 100, 1.0), 1, False),
        (draw_sizes(300, 100, 1.0), 8, False),
        (draw_sizes(200, 60, 0.5), 2, True),
    ],
    ids=["even", "short", "long tail", "eight devices", "pairs"],
)
def test_an_added_row_changes_the_steps_by_at_most_a_tenth(
    monkeypatch, sizes, devices, has_pairs
):
    monkeypatch.setattr(jax, "device_count", lambda: devices)
    write_rows(sizes, has_pairs)
    _, before = resolve()
    assert 0.8 <= before / (len(sizes) / 8) <= 1.1
    for added in 130, 700, 8000:
        write_rows([*sizes, added], has_pairs)
        assert resolve()[1] == pytest.approx(before, rel=0.1)


def test_a_large_file_has_larger_steps_which_a_long_row_does_not_change():
    write_rows([30] * 8000)
    run, before = resolve("--data.no-share-prefixes")
    assert (run.batch_size, run.seq_len, run.data.pack_len) == (8, 128, None)
    write_rows([30] * 8000 + [8000])
    run, steps = resolve("--data.no-share-prefixes")
    assert rows.get_usual_length(run) == 128
    assert steps == pytest.approx(before, abs=1)


def test_a_mixture_keeps_its_steps_and_the_length_of_its_plain_text(monkeypatch):
    monkeypatch.setattr(jax, "device_count", lambda: 1)
    write_rows([100] * 200 + [5000])
    run, steps = resolve("--data.mix book.txt=0.5")
    assert steps >= 0.8 * 400 / 8
    assert 512 <= rows.get_usual_length(run) < 1024


def test_rows_of_a_step_share_a_long_system_prompt(monkeypatch):
    monkeypatch.setattr(jax, "device_count", lambda: 1)
    write_rows([20] * 80, system="Be brief. " * 30)
    run, steps = resolve()
    assert (run.batch_size, steps) == (1, 10)
    assert rows.get_usual_length(run) < 500


def test_a_batch_size_of_the_user_counts_sequences_of_the_longest_row():
    write_rows([60] * 200 + [990])
    run, _ = resolve("--batch-size 8")
    assert (run.batch_size, rows.get_usual_length(run)) == (8, 1024)


@pytest.mark.slow
@pytest.mark.parametrize("has_pairs", [False, True])
def test_a_run_with_a_long_row_scores_as_one_without_shapes_and_resumes(has_pairs):
    """With a learning rate of 0, the losses of an epoch sum to those of its rows."""
    write_rows([20] * 23 + [200], has_pairs)
    flags = "--epochs 1 --lora.rank 2 --mesh.data 4 --mesh.tensor 2"
    flags += " --parallel.overlap ring --optimizer.lr 0"
    unit = "train/pairs" if has_pairs else "train/loss_tokens"

    def sum_epoch(out):
        steps = [row for row in metrics(out).values() if unit in row]
        total = sum(row["train/loss"] * row[unit] for row in steps)
        return total, sum(row[unit] for row in steps), steps[-1]["eval/loss"]

    train(parse(f"{flags} --out plain --batch-size 4"), None)
    run = parse(f"{flags} --out open")
    train(run, None)
    assert len(metrics("open")) == 1 + 3
    assert sum_epoch("open") == pytest.approx(sum_epoch("plain"), rel=1e-5)

    stored = config.load("open/config.json")
    write_rows([40] * 24, has_pairs)
    resumed, _ = resolve(f"{flags} --out open")
    assert resumed.data.pack_len == stored.data.pack_len < stored.seq_len
    old = json.loads(Path("open/config.json").read_text())
    del old["data"]["pack_len"]  # as jaxlab 0.10 wrote it
    Path("open/config.json").write_text(json.dumps(old))
    tokens = load_tokens(stored.data, stored.data.corpus)
    run = dataclasses.replace(resolve_init(run), seq_len=stored.seq_len)
    assert resolve_step(run, tokens, jax.devices()[0], True).data.pack_len is None
