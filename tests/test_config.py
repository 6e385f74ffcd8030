"""Configs: exact files, helpful errors, checks before compilation."""

import dataclasses
import json
import operator
import os
import runpy
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import jaxlab
from jaxlab import config
from jaxlab.cli import run_command
from jaxlab.commands.train import with_default_config
from jaxlab.config import GPT, AdamW, MeshShape, RopeScaling, Run
from jaxlab.errors import ConfigError
from jaxlab.parallel import mesh_config
from jaxlab.system.flags import parse_options
from jaxlab.training.inputs import checks
from tests.support import ROOT

CONFIGS = sorted((ROOT / "configs").glob("*.py"))


@pytest.mark.slow
@pytest.mark.parametrize("path", CONFIGS, ids=lambda p: p.stem)
def test_shipped_configs_round_trip_through_json(path, tmp_path):
    run = config.load(path)
    assert run.steps >= 1 and run.seed >= 0 and run.out
    config.save(run, tmp_path / "config.json")
    assert config.load(tmp_path / "config.json") == run


@pytest.mark.slow
@given(
    lr=st.floats(allow_nan=False, allow_infinity=False),
    seed=st.integers(0, 2**31),
    scaling=st.none() | st.builds(RopeScaling),
    kv_heads=st.none() | st.integers(1, 64),
)
def test_json_is_exact(lr, seed, scaling, kv_heads):
    run = Run(
        seed=seed,
        optimizer=AdamW(lr=lr),
        model=GPT(rope_scaling=scaling, kv_heads=kv_heads),
    )
    assert config.from_json(json.loads(json.dumps(config.to_json(run)))) == run


@pytest.mark.slow
def test_steps_flag_overrides_epochs_of_a_config_but_not_of_a_flag(tmp_path):
    config.save(Run(epochs=2.0), path := tmp_path / "run.json")
    assert config.parse([str(path), "--batch-size", "4"]).epochs == 2
    run = config.parse([str(path), "--steps=7"])
    assert (run.steps, run.epochs) == (7, None)
    with pytest.raises(ConfigError, match="--steps 7 and --epochs 1 both"):
        config.parse(["gpt_tiny", "--steps", "7", "--epochs", "1"])


def test_dry_run_omits_later_fields_at_their_defaults():
    """Studies hash it, so a new field would give every stored run another id."""
    tree = config.describe(Run())["config"]
    assert list(tree)[-1] == "island" and list(tree["init"]) == ["type", "path"]
    assert list(tree["data"])[-3:] == ["validation", "overlong", "release"]
    released = config.Data(overlong="truncate", release="0.8")
    earlier = config.describe(Run(data=released))["config"]
    assert list(earlier["data"])[-1] == "validation"
    assert config.describe(Run(epochs=1.0))["config"]["epochs"] == 1


def test_the_release_is_a_record_that_flags_neither_set_nor_lose(tmp_path):
    assert jaxlab.__version__.startswith(f"{Run().data.release}.")
    path = str(tmp_path / "run.json")
    config.save(Run(data=config.Data(release="0.8")), path)
    assert config.parse([path, "--data.threads", "1"]).data.release == "0.8"
    with pytest.raises(ConfigError, match="--data.release"):
        config.parse([path, "--data.release", "0.9"])
    with pytest.raises(ConfigError, match="the release is 'latest'"):
        config.Data(release="latest")


def test_flags_override_fields():
    path = str(ROOT / "configs/gpt_tiny.py")
    run = config.parse(
        [
            path,
            "--steps",
            "60",
            "--out",
            "runs/a",
            "--optimizer.lr",
            "1e-4",
            "--mesh.fsdp",
            "8",
            "--profile",
            "--model.kv-heads",
            "3",
        ]
    )
    base = config.load(path)
    assert (run.steps, run.out, run.optimizer.lr) == (60, "runs/a", 1e-4)
    assert (run.mesh.fsdp, run.profile, run.model.kv_heads) == (8, True, 3)
    assert dataclasses.replace(run.model, kv_heads=base.model.kv_heads) == base.model


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments, words",
    [
        (["--optimzer.lr", "3"], ["--optimzer.lr", "--optimizer.lr"]),
        (["--steps", "many"], ["--steps", "many"]),
        (["--model.activation", "relu"], ["relu", "swiglu", "gelu"]),
        (["--model.dtype", "float16"], ["float16", "bfloat16"]),
    ],
)
def test_bad_usage_is_one_line_that_names_it(arguments, words, capsys):
    path = str(ROOT / "configs/gpt_tiny.py")
    with pytest.raises(ConfigError) as caught:
        config.parse([path, *arguments])
    message = str(caught.value)
    assert all(word in message for word in words) and "\n" not in message


@dataclasses.dataclass(frozen=True)
class Switches:
    fast_path: bool = False
    cache: bool | None = None
    name: str = ""
    inner: GPT = dataclasses.field(default_factory=GPT)


@pytest.mark.slow
@settings(max_examples=40)
@given(
    flag=st.sampled_from(
        ["fast-path", "fast_path", "cache", "inner.scan", "inner.tied"]
    ),
    value=st.booleans(),
    spell=st.sampled_from([str, str.lower, str.upper]),
    joined=st.booleans(),
)
def test_boolean_flags_accept_true_and_false(flag, value, spell, joined):
    pair = [f"--{flag}", spell(str(value))]
    arguments = ["=".join(pair)] if joined else pair
    parsed = parse_options(Switches, [*arguments, "--name", "true"], "test")
    assert operator.attrgetter(flag.replace("-", "_"))(parsed) is value
    assert parsed.name == "true"


def test_boolean_flags_still_work_without_a_value():
    flags = ["--model.scan", "--model.no-qk-norm", "--profile", "false"]
    run = config.parse(["gpt_tiny", *flags])
    assert (run.model.scan, run.model.qk_norm, run.profile) == (True, False, False)


@pytest.mark.parametrize(
    ("arguments", "out"),
    [("", "gpt_tiny"), ("--steps 3", "gpt_tiny"), ("--dry-run gpt_dp", "gpt_dp")],
)
def test_train_script_has_a_default_config(arguments, out):
    arguments = [a for a in with_default_config(arguments.split()) if a != "--dry-run"]
    assert config.parse(arguments).out == f"runs/{out}"


def test_missing_config_suggests_the_nearest():
    with pytest.raises(ConfigError, match="gpt_tiny.py"):
        config.load(ROOT / "configs/gpt_tinny.py")
    with pytest.raises(ConfigError, match="usage"):
        config.parse(["--steps", "3"])


@pytest.mark.parametrize(
    "change, words",
    [
        ({"setps": 3}, ["setps", "steps"]),
        ({"steps": "3"}, ["steps", "'3'"]),
        ({"steps": True}, ["steps"]),
        ({"on_nonfinite": "panic"}, ["on_nonfinite", "panic"]),
        ({"model": {"type": "Path"}}, ["Path"]),
    ],
)
def test_invalid_saved_config_error_names_the_field(change, words):
    with pytest.raises(ConfigError) as caught:
        config.from_json(config.to_json(Run()) | change)
    assert all(word in str(caught.value) for word in words)


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_typo_on_the_command_line_exits_with_2_and_one_line(encoding):
    done = subprocess.run(
        [
            sys.executable,
            ROOT / "scripts/train.py",
            ROOT / "configs/gpt_tiny.py",
            "--stps",
            "3",
        ],
        capture_output=True,
        text=True,
        timeout=600,
        env=os.environ | {"PYTHONIOENCODING": encoding},
    )
    assert done.returncode == 2
    assert done.stderr.count("\n") == 1
    assert done.stderr.endswith("--stps, 3; perhaps you meant --steps\n")
    assert done.stdout == ""


def test_resolve_model_fills_in_all_sizes():
    model = config.resolve_model(GPT(width=192, heads=6), 257)
    assert (model.vocab, model.kv_heads, model.head_dim, model.mlp) == (320, 6, 32, 512)
    assert config.resolve_model(model, 257) == model
    assert config.resolve_model(GPT(activation="gelu", width=64), 257).mlp == 256


@pytest.mark.parametrize(
    "model, words",
    [
        (GPT(heads=6, kv_heads=4, width=192), ["heads 6", "kv_heads 4"]),
        (GPT(heads=5, width=256), ["width 256", "heads 5"]),
        (GPT(vocab=100), ["100", "257"]),
        (GPT(heads=4, head_dim=7), ["7", "odd"]),
    ],
)
def test_invalid_models_are_rejected(model, words):
    with pytest.raises(ConfigError) as caught:
        config.resolve_model(model, 257)
    assert all(word in str(caught.value) for word in words)


def test_free_axis_takes_the_remaining_devices():
    assert mesh_config.resolve_mesh(MeshShape(fsdp=2), 8).data == 4
    assert mesh_config.resolve_mesh(MeshShape(data=2, tensor=-1), 8).tensor == 4
    assert mesh_config.resolve_mesh(MeshShape(), 1) == MeshShape(data=1)


@pytest.mark.parametrize(
    "shape, devices, words",
    [
        (MeshShape(fsdp=3), 8, ["fsdp 3", "8"]),
        (MeshShape(data=2, fsdp=2), 8, ["data 2", "fsdp 2", "8"]),
        (MeshShape(data=-1, fsdp=-1), 8, ["-1"]),
        (MeshShape(tensor=0), 8, ["mesh.tensor"]),
    ],
)
def test_invalid_meshes_are_rejected(shape, devices, words):
    with pytest.raises(ConfigError) as caught:
        mesh_config.resolve_mesh(shape, devices)
    assert all(word in str(caught.value) for word in words)


@pytest.mark.parametrize(
    "change, mesh, words",
    [
        ({"batch_size": 12}, MeshShape(data=8), ["12", "mesh", "8"]),
        (
            {"batch_size": 16, "grad_accum_steps": 3},
            MeshShape(data=1),
            ["16", "grad_accum_steps 3"],
        ),
        ({"batch_size": 16, "grad_accum_steps": 4}, MeshShape(data=8), ["4", "8"]),
        ({}, MeshShape(data=1, tensor=8), ["model.heads 4", "mesh.tensor 8"]),
        ({}, MeshShape(data=1, fsdp=3, replica=1), ["16", "3"]),
        ({"steps": 0}, MeshShape(data=1), ["steps"]),
        ({"ema": 1.5}, MeshShape(data=1), ["ema"]),
    ],
)
def test_indivisible_sizes_are_rejected(change, mesh, words):
    run = Run(model=config.resolve_model(GPT(), 257))
    with pytest.raises(ConfigError) as caught:
        checks.validate(dataclasses.replace(run, **change), mesh)
    assert all(word in str(caught.value) for word in words)


def test_dry_run_prints_the_config(tmp_path, capsys):
    run = runpy.run_path(str(ROOT / "scripts/train.py"))
    (tmp_path / "text").mkdir()
    (tmp_path / "text/a.txt").write_text("words")
    arguments = ["configs/gpt_tiny.py", "--data.corpus", str(tmp_path / "text")]
    run["main"]([str(ROOT / arguments[0]), *arguments[1:], "--steps", "7", "--dry-run"])
    printed = json.loads(capsys.readouterr().out)
    assert config.from_json(printed["config"]).steps == 7
    before = printed["data"]
    (tmp_path / "text/b.txt").write_text("more words")
    run["main"]([str(ROOT / arguments[0]), *arguments[1:], "--dry-run"])
    assert json.loads(capsys.readouterr().out)["data"] != before


def parse(command):
    return config.parse(command.split())


def test_optimizer_flag_wraps_or_replaces_and_keeps_the_settings():
    adamw = config.load("gpt_tiny").optimizer
    run = parse("gpt_tiny --optimizer noloco")
    assert run.optimizer == config.NoLoCo(adamw)
    assert run.mesh == MeshShape(replica=-1, data=1)
    run = parse("gpt_tiny --optimizer=DiLoCo --mesh.replica 2 --optimizer.momentum 0.1")
    assert run.optimizer == config.NoLoCo(adamw, momentum=0.1, pairing="all", gamma=0.0)
    assert run.mesh == MeshShape(replica=2)

    muon = parse("gpt_tiny --optimizer muon").optimizer
    assert (muon.name, muon.options["weight_decay"]) == ("contrib.muon", 0.1)
    assert (muon.lr, muon.warmup, muon.end_factor) == (5e-3, 100, 0.0)
    assert parse("gpt_tiny --optimizer lion").optimizer.name == "lion"
    assert parse("gui_pix --optimizer muon").optimizer.name == "contrib.muon"
    assert parse("gpt_noloco --optimizer noloco") == config.load("gpt_noloco")
    assert parse("gpt_diloco --optimizer noloco").optimizer.gamma is None
    assert (
        parse("gpt_noloco --optimizer adamw").optimizer
        == parse("gpt_dp --optimizer.b1 0.6").optimizer
    )
    assert parse("gpt_dp --optimizer gossip").optimizer.inner.b1 == 0
    assert parse("gpt_gossip --optimizer noloco").optimizer.inner.b1 == 0.9


def test_inner_optimizer_takes_flags_and_survives_json(tmp_path):
    flags = "--optimizer.inner muon --optimizer.lr=0.5 --optimizer.inner.warmup 3"
    run = parse(f"gpt_noloco {flags} --optimizer.inner-steps 7")
    inner = run.optimizer.inner
    assert (inner.name, inner.lr, inner.warmup) == ("contrib.muon", 0.5, 3)
    assert run.optimizer.inner_steps == 7
    config.save(run, tmp_path / "config.json")
    assert config.load(tmp_path / "config.json") == run


@pytest.mark.slow
def test_gpt_tiny_resumes_with_the_defaults_that_it_began_with(tmp_path, capsys):
    def resolve(command):
        run_command(["train", *command.split(), "--out", str(tmp_path), "--dry-run"])
        return config.from_json(json.loads(capsys.readouterr().out)["config"])

    new = resolve("gpt_tiny")
    earlier = resolve("gpt_tiny --model.layers 4 --model.width 192 --steps 800")
    assert new.model != earlier.model
    config.save(earlier, tmp_path / "config.json")
    (tmp_path / "checkpoints/1").mkdir(parents=True)
    (tmp_path / "versions.json").write_text('{"command": ["jaxlab", "train"]}')
    assert resolve("gpt_tiny") == resolve(str(ROOT / "configs/gpt_tiny.py")) == earlier
    for flag in "--steps", "--max_steps":
        longer = resolve(f"gpt_tiny {flag} {new.steps}")
        assert longer == dataclasses.replace(earlier, steps=new.steps)
    assert resolve("gpt_tiny --epochs 1").model == earlier.model
    assert resolve("gpt_tiny --optimizer noloco").model == earlier.model

    copy = tmp_path / "mine.py"
    copy.write_text((ROOT / "configs/gpt_tiny.py").read_text())
    assert resolve(str(copy)) == new
    config.save(new, tmp_path / "config.json")
    assert resolve("gpt_tiny") == new


@pytest.mark.slow
def test_finetuning_defaults_reach_the_inner_optimizer(tmp_path):
    run = parse(f"finetune_hf --out {tmp_path} --lora.rank 4 --optimizer diloco")
    assert (run.optimizer.inner.lr, run.optimizer.pairing) == (3e-4, "all")


@pytest.mark.slow
def test_island_flags_turn_it_on_and_off(capsys):
    assert parse("gpt_tiny --island").island == config.Island()
    assert parse("gpt_tiny --island.name=a").island == config.Island("a")
    assert parse("gpt_islands --island.name a").island == config.Island("a")
    assert parse("gpt_islands --no-island").island is None
    with pytest.raises(SystemExit):
        parse("gpt_tiny --help island")
    assert "--island.rendezvous" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("gpt_tiny --optimizer", "--optimizer needs a value"),
        ("gpt_tiny --optimizer --steps 3", "--optimizer needs a value"),
        ("gpt_tiny --optimizer.inner muon", "needs --optimizer noloco"),
        ("gpt_tiny --optimizer muon --optimizer.b1 0.5", "--optimizer.b1"),
        ("gpt_islands --no-island --island.name a", "contradicts --no-island"),
    ],
)
def test_contradictory_choices_are_rejected(command, message):
    with pytest.raises(ConfigError, match=message):
        parse(command)
