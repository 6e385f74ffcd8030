"""The defaults that `finetune_hf` derives from its flags and the machine."""

import dataclasses

import pytest

from jaxlab import config


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def parse(flags):
    run = config.parse(["finetune_hf", *flags.split()])
    return run.model.scan, run.model.dtype, run.optimizer.lr, run.optimizer.warmup


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", (True, "float32", 2e-5, 20)),
        ("--steps 30", (True, "float32", 2e-5, 3)),
        ("--lora.rank 16 --epochs 1", (True, "float32", 3e-4, 0)),
        ("--trainable layer_29/", (False, "float32", 2e-5, 20)),
        ("--trainable norm|layers/mlp", (True, "float32", 2e-5, 20)),
        ("--lora.rank 2 --lora.target-modules _[12]/mlp", (False, "float32", 3e-4, 0)),
        (
            "--lora.rank 16 --model.no-scan --model.dtype bfloat16 --optimizer.lr 2e-5 "
            "--optimizer.warmup 20",
            (False, "bfloat16", 2e-5, 20),
        ),
    ],
)
def test_defaults_follow_the_flags_and_never_override_them(flags, expected):
    assert parse(flags) == expected


def test_accelerators_keep_bfloat16(monkeypatch):
    monkeypatch.setenv("JAX_PLATFORMS", "cuda")
    assert parse("")[1] == "bfloat16"


def test_resume_keeps_the_layout_the_dtype_and_the_warmup(tmp_path):
    released = dataclasses.replace(config.load("finetune_hf"), lora=config.LoRA(16))
    config.save(released, tmp_path / "config.json")
    assert parse("--out . --lora.rank 16") == (False, "bfloat16", 3e-4, 20)


@pytest.mark.slow
def test_run_from_a_cpu_resumes_on_an_accelerator(tmp_path, monkeypatch):
    flags = ["finetune_hf", "--out", ".", "--lora.rank", "16"]
    run = config.parse(flags)
    config.save(run, tmp_path / "config.json")
    monkeypatch.setenv("JAX_PLATFORMS", "cuda")
    assert config.parse(flags) == run
