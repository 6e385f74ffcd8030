"""The choice of dtype, micro-batches and rematerialization, and clear failures."""

import dataclasses
import glob
import math
import os
import subprocess
import sys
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
from jaxlab.system.package import shipped_configs
from jaxlab.train import train
from jaxlab.training.fit import footprint, job, search
from jaxlab.training.inputs import load_tokens
from jaxlab.training.program import build_program, make_job_mesh
from tests.support import ROOT
from tests.support.runs import metrics, tiny


def make_mesh():
    return jax.make_mesh((1, 2, 1), ("replica", "data", "fsdp"))


def get_choice(run):
    return run.grad_accum_steps, run.model.remat


def list_choices(run):
    return [get_choice(x) for x in search.list_candidates(run, make_mesh())]


@pytest.mark.parametrize(
    "flags, expected",
    [
        ("", [(1, "none"), (2, "none"), (2, "dots"), (2, "block"), (4, "block")]),
        ("--grad-accum-steps 1", [(1, "none"), (1, "dots"), (1, "block")]),
        ("--model.remat none", [(1, "none"), (2, "none"), (4, "none")]),
        ("--island", [(1, "none"), (2, "none"), (4, "none")]),
        ("--grad-accum-steps=1 --model.remat dots", [(1, "dots")]),
        # No micro-batch has 4,096 tokens, so both neighbors precede `block`.
        (
            "--batch-size 6",
            [(n, remat) for remat in ("none", "dots", "block") for n in (1, 3)],
        ),
    ],
)
def test_only_what_the_user_left_open_is_chosen(flags, expected):
    run = config.parse(f"gpt_tiny --seq-len 2048 {flags}".split())
    assert list_choices(run) == expected


def test_evaluation_keeps_its_sequences_in_smaller_micro_batches():
    run = config.parse("gpt_tiny --seq-len 2048".split())
    candidates = list(search.list_candidates(run, make_mesh()))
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
    choices = list_choices(run)
    assert all(rows % count == 0 for count, _ in choices)
    order = [(search.REMAT_ORDER.index(remat), count) for count, remat in choices]
    assert order == sorted(set(order))
    assert choices[-1] == (rows, "block")


@pytest.mark.parametrize("name", [x for x in shipped_configs() if "gui_" not in x])
def test_shipped_config_starts_without_remat(name):
    assert list_choices(config.load(name))[0][1] == "none"


@pytest.mark.parametrize("flags", ["--model.remat block", "--island"])
def test_remat_that_cannot_be_chosen_stays(flags):
    run = config.parse(["gpt_1b", *flags.split()])
    assert {remat for _, remat in list_choices(run)} == {"block"}


def test_resumed_run_starts_from_its_choice():
    previous = config.parse("gpt_1b --grad-accum-steps 64 --model.remat dots".split())
    run = search.keep_choice(config.load("gpt_1b"), previous, on_cpu=False)
    first = next(search.list_candidates(run, make_mesh(), resumes=True))
    assert get_choice(first) == (64, "dots")


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return build_program(tiny(tmp_path_factory.mktemp("run")), 257)


TOKEN_BYTES = {"none": 12, "dots": 5, "block": 1}
"""A stand-in for the compiler: the activations of a token, by policy."""


def count_temporary_bytes(tokens, choice, accumulator_bytes):
    count, remat = choice
    return TOKEN_BYTES[remat] * tokens / count + accumulator_bytes * (count > 1)


def fit_stand_in(program, run, budget, accumulator_bytes=0):
    """Returns the fit, and the choices that it has compiled."""
    tokens = run.batch_size // 2 * run.seq_len
    compiled = []

    def measure(candidate):
        compiled.append(get_choice(candidate.run))
        size = count_temporary_bytes(tokens, compiled[-1], accumulator_bytes)
        return footprint.Footprint(0, size)

    limit = budget / (1 - search.HEADROOM)
    fit = search.fit_program(
        run, make_mesh(), limit, lambda x: program._replace(run=x), measure
    )
    return fit, compiled


@settings(max_examples=100, deadline=None)
@given(st.integers(1, 300), st.integers(1, 4096), st.integers(5 * 4096 + 1, 10**7))
def test_no_matmul_is_repeated_while_4096_tokens_fit(program, rows, length, budget):
    model = config.GPT(remat=config.auto("block"))
    run = config.Run(batch_size=2 * rows, seq_len=length, model=model)
    fit, compiled = fit_stand_in(program, run, budget)
    assert fit.fits and fit.program.run.model.remat != "block"
    assert len(compiled) <= 4


@settings(max_examples=100, deadline=None)
@given(*(st.integers(1, most) for most in (24, 9000, 10**5, 10**5)))
def test_run_fits_if_block_fits_at_4096_tokens_or_at_one_sequence(
    program, rows, length, budget, accumulator_bytes
):
    """Since accumulating takes memory, a larger micro-batch may be the one to fit."""
    run = config.Run(batch_size=2 * rows, seq_len=length)
    tokens = rows * length
    counts = [n for n in range(1, rows + 1) if rows % n == 0]
    efficient = max([1, *(n for n in counts if tokens >= 4096 * n)])
    least = min(
        count_temporary_bytes(tokens, (n, "block"), accumulator_bytes)
        for n in (efficient, rows)
    )
    fit, _ = fit_stand_in(program, run, budget + 0.01, accumulator_bytes)
    assert fit.fits or least > budget


def test_large_batch_takes_two_compilations(program):
    _, compiled = fit_stand_in(program, config.load("gpt_1b"), budget=12 * 9000)
    assert compiled == [(8, "none"), (64, "none")]


def test_cpu_keeps_the_remat_of_the_config(tmp_path, monkeypatch):
    run = tiny(tmp_path)
    model = dataclasses.replace(run.model, remat=config.auto("block"))
    run = dataclasses.replace(run, model=model)
    tokens = load_tokens(run.data, run.data.corpus)

    def choose_remat():
        return job.build_fitted_program(run, tokens, make_job_mesh(run)).run.model.remat

    assert choose_remat() == "block"
    empty = footprint.Footprint(0, 0.0)
    monkeypatch.setattr(job, "read_memory_limit", lambda: math.inf)
    monkeypatch.setattr(job, "measure_step", lambda *_, **__: empty)
    assert choose_remat() == "none"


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


PRINT_PLATFORMS = """
import contextlib, sys
from jaxlab import cli, errors

with contextlib.suppress(errors.ConfigError):  # the target is unknown
    cli.run_command(sys.argv[1:])
print(sys.modules["jax"].config.jax_platforms)
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["train gpt_tiny --dry-run", "overlap gpt_tiny"])
def test_compiling_for_a_target_leaves_the_hosts_gpus_alone(command):
    """JAX reads the variable at import, so this needs a fresh interpreter."""
    env = {name: x for name, x in os.environ.items() if name != "JAX_PLATFORMS"}
    argv = [sys.executable, "-c", PRINT_PLATFORMS, *command.split(), "--target=cuda:x"]
    assert subprocess.check_output(argv, env=env, cwd=ROOT, text=True) == "cpu\n"


def test_cpu_run_beside_a_gpu_names_the_extra_unless_it_was_requested(monkeypatch):
    monkeypatch.setattr(glob, "glob", lambda pattern: ["/dev/nvidia0"])
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert distributed.find_unused_accelerator() is None  # the tests request the CPU
    monkeypatch.setattr(jax, "config", types.SimpleNamespace(jax_platforms=None))
    advice = distributed.find_unused_accelerator()
    assert "'.[gpu]'" in advice
    assert "for a T4, V100 or older GPU, '.[cuda12]'" in advice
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
