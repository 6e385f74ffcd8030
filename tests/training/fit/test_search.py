"""The choice of dtype, micro-batches and rematerialization, and clear failures."""

import dataclasses
import glob
import math
import types

import jax
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab import config
from jaxlab.cli import run_command
from jaxlab.config_json import count_eval_sequences
from jaxlab.errors import ConfigError, UserError
from jaxlab.parallel import distributed
from jaxlab.system.auto import is_auto
from jaxlab.train import train
from jaxlab.training.fit import footprint, job, search
from jaxlab.training.program import build_program
from tests.support.runs import metrics, tiny


def list_choices(run):
    mesh = jax.make_mesh((1, 2, 1), ("replica", "data", "fsdp"))
    return [
        (x.grad_accum_steps, x.model.remat) for x in search.list_candidates(run, mesh)
    ]


@pytest.mark.parametrize(
    "flags, expected",
    [
        ("", [(1, "none"), (2, "none"), (2, "dots"), (2, "block"), (4, "block")]),
        ("--grad-accum-steps 1", [(1, "none"), (1, "dots"), (1, "block")]),
        ("--model.remat none", [(1, "none"), (2, "none"), (4, "none")]),
        ("--island", [(1, "none"), (2, "none"), (4, "none")]),
        ("--grad-accum-steps=1 --model.remat dots", [(1, "dots")]),
    ],
)
def test_only_what_the_user_left_open_is_chosen(flags, expected):
    run = config.parse(f"gpt_tiny --seq-len 2048 {flags}".split())
    assert list_choices(run) == expected


def test_evaluation_keeps_its_sequences_in_smaller_micro_batches():
    run = config.parse("gpt_tiny --seq-len 2048".split())
    mesh = jax.make_mesh((1, 2, 1), ("replica", "data", "fsdp"))
    candidates = list(search.list_candidates(run, mesh))
    assert len({x.grad_accum_steps for x in candidates}) > 1
    sequences = {count_eval_sequences(config.to_json(x)) for x in candidates}
    assert sequences == {run.evaluate.batches * 16}


def test_values_in_python_and_in_saved_configs_are_fixed(tmp_path):
    config.save(config.load("gpt_1b"), tmp_path / "run.json")
    written = config.Run(
        grad_accum_steps=1, model=config.GPT(remat="none", dtype="float32")
    )
    for run in written, config.load(tmp_path / "run.json"):
        assert not is_auto(run, "grad_accum_steps")
        assert not is_auto(run.model, "remat") and not is_auto(run.model, "dtype")
    assert repr(written) == repr(config.Run())


@settings(max_examples=50)
@given(st.integers(1, 300), st.integers(1, 20), st.integers(1, 9000))
def test_micro_batches_divide_the_batch_down_to_one_sequence(rows, preferred, length):
    run = config.Run(
        batch_size=2 * rows, grad_accum_steps=config.auto(preferred), seq_len=length
    )
    counts = [count for count, _ in list_choices(run)]
    assert all(rows % count == 0 for count in counts)
    assert counts == sorted(counts)
    assert counts[-1] == rows


@pytest.mark.slow
def test_fitted_run_has_the_same_losses_and_resumes_with_its_choice(
    tmp_path, monkeypatch
):
    """The CPU stands in for an accelerator, with its compiler's real memory figures."""
    run = tiny(tmp_path, batch_size=16, steps=2, evaluate=config.Evaluate(batches=1))
    unlimited = dataclasses.replace(run, out=str(tmp_path / "unlimited"))
    train(unlimited, None)
    peak = footprint.measure_step(build_program(run, 257)).peak
    monkeypatch.setattr(job, "read_memory_limit", lambda: 0.1 * peak)
    lines = []
    train(run, lines.append)
    chosen = "settings  --grad-accum-steps 2 --model.remat block --model.dtype float32"
    assert chosen in lines
    for tag in "train/loss", "eval/loss":
        actual, expected = (metrics(x.out)[2][tag] for x in (run, unlimited))
        np.testing.assert_allclose(actual, expected, rtol=1e-5)

    monkeypatch.setattr(job, "read_memory_limit", lambda: math.inf)
    lines.clear()
    train(run, lines.append)
    assert chosen in lines
    assert any("restored from step 2" in line for line in lines)


@pytest.mark.slow
def test_out_of_memory_is_one_line_with_the_flags_that_help(tmp_path):
    def allocate(*_):
        jax.numpy.ones(2**50, "int8").block_until_ready()

    with pytest.raises(UserError, match="out of memory.*--model.remat block") as caught:
        train(tiny(tmp_path), None, allocate)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "arguments, message",
    [
        ("gpt_tiny --target cuda:h100:8", "needs --dry-run"),
        ("gpt_tiny --dry-run --target h100", "unknown target .* t4, l4"),
        ("gpt_tiny --dry-run --target=cuda:h100:0", "unknown target"),
        ("gui_pix --dry-run --target cuda:h100:8", "language model"),
    ],
)
def test_invalid_targets_are_rejected(arguments, message, monkeypatch):
    monkeypatch.setattr("jaxlab.commands.overlap.COMPILE_ONLY_ENV", {})
    with pytest.raises(ConfigError, match=message):
        run_command(["train", *arguments.split()])


def test_cpu_run_beside_a_gpu_names_the_extra_unless_it_was_requested(monkeypatch):
    monkeypatch.setattr(glob, "glob", lambda pattern: ["/dev/nvidia0"])
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert distributed.find_unused_accelerator() is None  # the tests request the CPU
    monkeypatch.setattr(jax, "config", types.SimpleNamespace(jax_platforms=None))
    assert "'.[gpu]'" in distributed.find_unused_accelerator()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert distributed.find_unused_accelerator() is None


@pytest.mark.parametrize("processes", [1, 2])
def test_gpu_job_of_several_processes_has_no_default_cache(processes, monkeypatch):
    from jaxlab import _compat
    from jaxlab.system import coordination

    updates = {}
    unset = types.SimpleNamespace(
        jax_compilation_cache_dir=None, update=updates.__setitem__
    )
    monkeypatch.setattr(jax, "config", unset)
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(coordination.find_state(), "num_processes", processes)
    _compat.use_compilation_cache()
    assert ("jax_compilation_cache_dir" in updates) == (processes == 1)
