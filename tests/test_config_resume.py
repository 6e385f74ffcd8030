"""A resume keeps the settings of its run, and refuses to train it otherwise."""

import json
import sys
from dataclasses import replace

import pytest

from jaxlab import config
from jaxlab.commands._stored_run import parse_run
from jaxlab.config_resume import check_settings
from jaxlab.errors import UserError
from jaxlab.system.auto import is_auto
from jaxlab.system.package import find_config
from jaxlab.train import train
from jaxlab.training.run_info import collect_versions


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Returns a function that parses a command, and leaves the files of its start."""
    monkeypatch.chdir(tmp_path)

    def start(command, saves=True):
        arguments = [*command.split(), "--out", "run"]
        run = parse_run(arguments, "train")
        monkeypatch.setattr(sys, "argv", ["jaxlab", "train", *arguments])
        folder = tmp_path / "run/checkpoints" / ("1" if saves else "snapshots")
        folder.mkdir(parents=True, exist_ok=True)
        config.save(run, "run/config.json")
        (tmp_path / "run/versions.json").write_text(json.dumps(collect_versions()))
        return run

    return start


@pytest.mark.parametrize("name", ["gpt_tiny", "gpt_gossip", "gui_pix"])
def test_flags_apply_on_top_of_the_run_s_own_config(start, name):
    first = start(f"{name} --steps 7 --seed 3 --lr 0.125")
    assert start(name) == first
    assert start(f"configs/{name}.py --steps 9") == replace(first, steps=9)


def test_devices_and_permissions_are_not_inherited(start):
    start("gpt_tiny --mesh.fsdp 2 --grad-accum-steps 2 --allow-change --island")
    resumed = start("gpt_tiny")
    assert resumed == config.parse(["gpt_tiny", "--out", "run"])
    assert is_auto(resumed, "grad_accum_steps") and is_auto(resumed.model, "remat")


def test_warm_starts_keep_the_inner_optimizer(start):
    plain = start("gpt_tiny --lr 0.125").optimizer
    assert start("gpt_tiny --optimizer gossip").optimizer.inner == replace(
        plain, b1=0.0
    )
    assert start("gpt_tiny --island.name a").optimizer == plain


def test_start_that_saved_nothing_leaves_no_settings(start):
    start("gpt_tiny --seed 3", saves=False)
    assert start("gpt_tiny").seed == 0


def test_other_configs_take_effect(start, tmp_path):
    start("gpt_tiny --seed 3")
    assert start("gpt_dp") == config.parse(["gpt_dp", "--out", "run"])
    start("gpt_tiny --seed 3")
    (tmp_path / "gpt_tiny.py").write_text(find_config("gpt_tiny").read_text())
    assert start("gpt_tiny").seed == 0


def test_edited_shipped_config_takes_effect(start, tmp_path):
    start("gpt_tiny --seed 3")
    path = tmp_path / "run/versions.json"
    record = json.loads(path.read_text())
    record["configs"][1] = "the hash before the edit"
    path.write_text(json.dumps(record))
    assert start("gpt_tiny").seed == 0


def check(before, flags, step):
    stored = config.parse([*before.split(), "--steps", "10"])
    run = config.parse([*before.split(), "--steps", "10", *flags.split()])
    check_settings(run, json.loads(json.dumps(config.to_json(stored))), step)


@pytest.mark.parametrize(
    ("before", "flags", "step"),
    [
        ("gpt_tiny", "--seed 1", 5),
        ("gpt_tiny", "--seq-len 32", 5),
        ("gpt_tiny", "--optimizer.lr 0.5 --steps 20", 10),
        ("gpt_tiny", "--optimizer.lr 0.5 --allow-change", 10),
        ("gpt_tiny", "--batch-size 2", 10),
        ("gpt_tiny", "--steps 4", 5),
        ("gpt_gossip", "--optimizer.lr 0.5", 5),
        ("gpt_noloco", "--optimizer.inner-steps 3", 10),
        ("gui_pix", "--objective.beta 0.5", 5),
    ],
)
def test_other_training_is_refused(before, flags, step):
    with pytest.raises(UserError, match=f"{step} steps with {flags.split()[0]} "):
        check(before, flags, step)


def test_finished_run_is_not_taken_for_one_with_replicas():
    with pytest.raises(UserError, match="--optimizer"):
        check("gpt_tiny", "--optimizer noloco", 10)


@pytest.mark.parametrize(
    ("flags", "step"),
    [
        ("", 10),
        ("--steps 20", 10),
        ("--mesh.fsdp 2 --model.scan --grad-accum-steps 2 --evaluate.every 3", 10),
        ("--batch-size 2", 5),
        ("--optimizer gossip", 5),
        ("--optimizer.lr 0.5 --seed 1 --allow-change", 5),
    ],
)
def test_longer_training_and_other_layouts_resume(flags, step):
    check("gpt_tiny", flags, step)


@pytest.mark.slow
def test_finished_run_answers_only_its_own_command(tmp_path):
    corpus = tmp_path / "text.txt"
    corpus.write_text("to be or not to be " * 2000)
    run = config.Run(
        out=str(tmp_path / "run"),
        steps=2,
        seq_len=16,
        model=config.GPT(layers=1, width=16, heads=2),
        data=config.Data(str(corpus)),
        sample=config.Sample(tokens=0),
    )
    train(run, None)
    train(run, None)
    with pytest.raises(UserError, match="--seed 0, not 1"):
        train(replace(run, seed=1), None)
    assert config.load(tmp_path / "run/config.json").seed == 0
    corpus.write_text("that is the question " * 2000)
    with pytest.raises(UserError, match="has finished"):
        train(replace(run, data=replace(run.data, allow_change=True)), None)
