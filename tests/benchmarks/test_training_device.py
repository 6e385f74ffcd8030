"""Tests `benchmarks.device.speed` in its tiny form, and its arithmetic."""

import dataclasses
import json
import os
import subprocess
import sys
import time

import jax
import numpy as np
import optax
import pytest

from benchmarks.device.support import rows, table, workloads
from benchmarks.device.support.outcomes import Outcomes
from benchmarks.device.support.processes import Launcher
from jaxlab import models
from jaxlab.errors import UserError
from jaxlab.system import device_specs
from tests.support import ROOT

pytestmark = pytest.mark.slow


def run_benchmark(folder, *flags):
    """Returns the exit code, the results by row and the table."""
    result = subprocess.run(
        [sys.executable, "-m", "benchmarks.device.speed", "--tiny", *flags],
        capture_output=True,
        text=True,
        timeout=800,
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    )
    assert result.stdout, result.stderr
    report, end = json.JSONDecoder().raw_decode(result.stdout)
    return result.returncode, report["rows"], result.stdout[end:].strip()


@pytest.mark.requires("torch", "trl")
def test_both_sides_do_the_same_work_and_a_second_run_resumes(tmp_path):
    flags = "--serial", "--rows", "decode", "gpt_1b", "lora"
    code, results, text = run_benchmark(tmp_path, *flags)
    assert code == 0, text
    ours, theirs = results["gpt_1b"].values()
    assert ours["parameters"] == theirs["parameters"]
    assert ours["tokens_per_step"] == theirs["tokens_per_step"]
    assert ours["interleaved"]
    ours, theirs = results["lora"].values()
    assert ours["tokens"] == theirs["tokens"]
    assert list(results["decode"]) == ["batch 1", "batch 64"]
    assert [line[0] for line in text.splitlines()] == ["|"] * 8

    code, _, resumed = run_benchmark(tmp_path, *flags)
    assert code == 0
    assert resumed.startswith(text)
    assert resumed.count("is from an earlier run") == 6


def test_a_failure_is_reported_and_not_stored(tmp_path):
    path = tmp_path / "results.json"
    outcomes = Outcomes(path, "a GPU")
    with Launcher(tmp_path, tmp_path, time.monotonic() + 600, serial=True) as launcher:
        context = rows.Context(launcher, outcomes, "cpu", tiny=True)
        row = rows.StepRow(context, "no_such_config", with_rival=False)
        row.start()
        row.finish_preparation()
        row.measure()
    outcomes.record(row.name, "other", {})
    error = outcomes.collect(row.name, row.arms)["jaxlab"]["error"]
    assert "no config file no_such_config" in error
    arms = ["jaxlab", "other"]
    assert Outcomes(path, "a GPU").list_missing(row.name, arms) == ["jaxlab"]
    assert Outcomes(path, "another GPU").list_missing(row.name, arms) == arms


def test_the_deadline_ends_workers_and_commands(tmp_path):
    with Launcher(tmp_path, tmp_path, time.monotonic(), serial=False) as launcher:
        with pytest.raises(UserError, match="time limit"):
            launcher.start("worker", "device.describe_device").wait()
        with pytest.raises(UserError, match="time limit"):
            launcher.time_command("command", ["timeit", "import time; time.sleep(600)"])


@pytest.mark.requires("torch")
def test_the_torch_model_computes_the_same_loss():
    import torch

    from benchmarks.device.support import torch_model

    run = workloads.make_run("gpt_1b", tiny=True)
    model = dataclasses.replace(
        run.model, dtype="float32", scan=False, heads=4, kv_heads=2
    )
    random = np.random.default_rng(0)
    params = jax.tree.map(
        lambda x: random.normal(0, 0.5, x.shape).astype(np.float32),
        models.param_shapes(model),
    )
    tokens = random.integers(0, model.vocab, (2, run.seq_len + 1))
    logits = jax.jit(model.build(model.vocab).apply)(params, tokens[:, :-1])
    expected = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])

    def fuse(module, *names):
        return np.hstack([module[name]["kernel"] for name in names]).T

    layer = params["layer_0"]
    attention = layer["attention"]
    weights = {
        "embedding": params["embedding"],
        "blocks.0.attention_norm": layer["attention_norm"]["scale"],
        "blocks.0.qkv": fuse(attention, "q", "k", "v"),
        "blocks.0.q_norm": attention["q_norm"]["scale"],
        "blocks.0.k_norm": attention["k_norm"]["scale"],
        "blocks.0.out": fuse(attention, "out"),
        "blocks.0.mlp_norm": layer["mlp_norm"]["scale"],
        "blocks.0.gate_up": fuse(layer["mlp"], "gate", "up"),
        "blocks.0.down": fuse(layer["mlp"], "down"),
        "head.norm": params["norm"]["scale"],
        "head.output": params["output"].T,
    }
    rival = torch_model.GPT(model, run.seq_len)
    rival.load_state_dict({f"{k}.weight": torch.tensor(v) for k, v in weights.items()})
    loss = rival(torch.tensor(tokens[:, :-1]), torch.tensor(tokens[:, 1:]))
    assert loss.item() == pytest.approx(float(expected.mean()), rel=1e-5)


def test_an_epoch_has_the_pace_after_the_warm_up():
    seconds_by_step = {1: 50.0, 10: 9.0, 20: 1.0, 25: 4.0}
    laps = [
        {"step": step, "time/step": seconds, "train/epoch": min(step / 24.5, 1)}
        for step, seconds in seconds_by_step.items()
    ]
    assert rows.compute_epoch_seconds(laps) == pytest.approx(24.5 * 2)


def test_the_table_compares_with_the_best_rival_and_the_data_sheet():
    def make_result(**fields):
        return fields | {"from_earlier_run": False}

    step = make_result(tokens_per_second={"median": 500_000}, flops_per_token=989.5e6)
    results = {
        "gpt_124m": {"jaxlab": step, "torch": {"error": "out of memory"}},
        "lora": {
            "jaxlab": make_result(tokens_per_second=90_000, command_seconds=80),
            "eager:32": make_result(tokens_per_second=30_000, command_seconds=40),
            "compiled:32": make_result(tokens_per_second=60_000, command_seconds=90),
        },
        "decode": {
            "batch 1": make_result(ms_per_token={"median": 2.0}, bytes_per_step=2.4e9)
        },
    }
    device = {
        "label": "H200",
        "flops": device_specs.data_sheet_flops("NVIDIA H200", "bfloat16"),
        "bytes_per_second": device_specs.data_sheet_bandwidth("NVIDIA H200"),
    }
    *lines, _, note = table.format_table(results, device).splitlines()[2:]
    assert [line.strip("| ").split(" | ")[2:] for line in lines] == [
        ["failed", "-", "1.10 times", "-"],
        ["-", "50.0%", "45.0%", "yes"],
        ["60,000 (TRL, compiled:32)", "1.50 times", "2.00 times", "no"],
        ["40 s (TRL, eager:32)", "0.50 times as fast", "1.00 times as fast", "no"],
        ["0.50 ms (the memory's bandwidth)", "25.0% of it", "50.0% of it", "no"],
    ]
    assert note == "- gpt_124m, torch, failed: out of memory"
