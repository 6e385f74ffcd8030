"""`jaxlab overlap tune` on 8 CPU devices, and the trainer's use of its result."""

import dataclasses
import json

import jax
import pytest

from jaxlab import cli, config
from jaxlab.commands import _overlap_tune
from jaxlab.errors import ConfigError
from jaxlab.overlap.tuning.consensus import RejectedError
from jaxlab.strategies import overlap_choice, tensor_parallel
from jaxlab.train import train
from jaxlab.training.program import build_program
from tests.overlap.tuning.planted import plant_times
from tests.support import runs
from tests.training.support import cells


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "home"))
    run = runs.tiny(tmp_path, steps=1, mesh=config.MeshShape(tensor=2))
    config.save(run, tmp_path / "run.json")
    monkeypatch.chdir(tmp_path)
    return run


def overlap_lines(run):
    lines = []
    train(run, lines.append)
    return [x for x in lines if x.startswith(("overlap ", "tensor ", "state "))]


@pytest.mark.slow
def test_run_resumes_with_the_fastest_correct_mode(run, capsys, monkeypatch):
    run = dataclasses.replace(run, model=cells.Blocks())
    config.save(run, "run.json")
    assert overlap_lines(run)[0].startswith("overlap   off: XLA inserts the")
    build = tensor_parallel.build_manual_gradient

    def spoil_plain(mode, *args, **options):
        manual = build(mode, *args, **options)

        def gradient(params, batch):
            assert manual.gradient is not None
            gradients, *rest = manual.gradient(params, batch)
            (first, *others), tree = jax.tree.flatten(gradients)
            return tree.unflatten([1.01 * first, *others]), *rest

        return manual._replace(gradient=gradient) if mode == "plain" else manual

    monkeypatch.setattr(tensor_parallel, "build_manual_gradient", spoil_plain)
    flags = "run.json --seconds 0 --json --candidates plain ring-saved".split()
    with plant_times(plain=0.1, **{"ring-saved": 0.8}):
        cli.run_command(["overlap", "tune", *flags, "--code", cells.__file__])
    output, progress = capsys.readouterr()
    result = json.loads(output)
    assert result["winner"] == "ring-saved"
    assert result["rows"][1]["rejected"].startswith("wrong result: ")
    assert "mesh data 4 x tensor 2" in result["setup"]["program"]
    assert "[3/3] ring-saved: compiling" in progress and "stored in " in progress

    choice, banner, state = overlap_lines(dataclasses.replace(run, steps=2))
    assert choice.startswith(
        "overlap   ring-saved: 1.25 times as fast as off, as tuned"
    )
    assert banner.endswith(" collectives are overlapped (ring-saved); see overlap.txt")
    assert "restored from step 1" in state
    assert config.load(f"{run.out}/config.json").parallel.overlap == "best"


def test_result_is_keyed_by_what_changes_the_step(run):
    def key(**fields):
        program = build_program(dataclasses.replace(run, **fields), 320)
        return overlap_choice.describe_setup(program, program.mesh)["program"]

    assert key() == key(steps=9, seed=1, out="b", optimizer=config.AdamW(lr=1.0))
    changes = [
        {},
        dict(grad_accum_steps=2),
        dict(model=dataclasses.replace(run.model, remat="block")),
        dict(mesh=config.MeshShape(fsdp=2, tensor=2)),
        dict(lora=config.LoRA(rank=2)),
    ]
    assert len({key(**fields) for fields in changes}) == len(changes)


def test_mode_that_the_run_does_not_support_is_rejected(run):
    baseline = _overlap_tune.build_baseline(dataclasses.replace(run, seq_len=15))
    with pytest.raises(RejectedError, match="seq_len 15 is not"):
        _overlap_tune.build_step(baseline, "ring")


@pytest.mark.slow
def test_ring_is_checked_and_timed_with_lora(run):
    run = dataclasses.replace(run, lora=config.LoRA(rank=2))
    baseline = _overlap_tune.build_baseline(run)
    tuning = _overlap_tune.tune_program(baseline, ["off", "ring"], 0.0)
    assert [row.rounds for row in tuning.rows] == [7, 7]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("", "usage: .* tune CONFIG"),
        ("run.json --seconds nan", "--seconds is nan"),
        ("run.json --seconds soon", "--seconds: invalid"),
        ("run.json --mesh.tensr 2", "--mesh.tensor"),
        ("run.json --mesh.tensor 1", "nothing to tune"),
        ("run.json --candidates rings", "did you mean 'ring'"),
        ("run.json --candidates maxtext", "off, plain, ring"),
    ],
)
def test_bad_usage_names_the_remedy(run, flags, message):
    with pytest.raises(ConfigError, match=message):
        cli.run_command(["overlap", "tune", *flags.split()])
