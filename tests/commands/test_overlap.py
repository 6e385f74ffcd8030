"""Runs `jaxlab overlap` end to end."""

import importlib.util
import json
import os
import subprocess
import sys
from unittest import mock

import jax
import pytest

from jaxlab import cli
from jaxlab.commands import overlap
from tests.support import ROOT

SMALL = (
    "configs/gpt_tiny.py --mesh.data 1 --batch-size 8 --seq-len 512 --model.layers 2 "
    "--model.width 512 --model.heads 8 --model.kv-heads 8 --model.mlp 2048 "
    "--model.dtype bfloat16 --model.scan"
).split()


def start(*arguments: str) -> subprocess.Popen:
    return subprocess.Popen(
        [sys.executable, "-m", "jaxlab", "overlap", *arguments],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def report(*arguments: str) -> str:
    process = start(*arguments)
    out, err = process.communicate(timeout=600)
    assert process.returncode == 0, err
    return out


def run_failing(*arguments: str) -> tuple[int, str]:
    """Returns the exit code and the single error line."""
    process = start(*arguments)
    out, err = process.communicate(timeout=600)
    lines = [line for line in err.splitlines() if line.startswith("error: ")]
    assert not out and len(lines) == 1 and err.splitlines()[-1] == lines[0], err
    return process.returncode, lines[0]


@pytest.fixture
def fail_in_process(capsys):
    """Yields `run_failing` without a process; restores what the command sets."""

    def run(*arguments: str):
        with pytest.raises(SystemExit) as failure:
            cli.run_main(overlap.main, arguments)
        out, err = capsys.readouterr()
        [line] = err.splitlines()
        assert not out and line.startswith("error: ")
        return failure.value.code, line

    frames = jax.config.jax_traceback_in_locations_limit
    with mock.patch.dict(os.environ):
        yield run
    jax.config.update("jax_traceback_in_locations_limit", frames)


@pytest.mark.slow
@pytest.mark.requires("libtpu")
def test_train_step_is_fully_overlapped_on_tpu():
    mesh = ["--mesh.tensor", "4", "--target", "tpu:v5e:2x2"]
    result = json.loads(report(*SMALL, *mesh, "--json"))
    assert result["mesh"] == "tensor 4" and not result["notes"]
    plain, ring = result["forms"]["plain"], result["forms"]["ring"]
    # XLA overlaps two by itself.
    assert plain["covered"] == plain["asynchronous"] == 2
    assert plain["synchronous"]["all-gather"] >= 4
    # Rings of 3 steps: 3 gathers and 2 sums forward; backward, a gather is two rings.
    # XLA deduplicates the first steps of a few.
    assert ring["covered"] == ring["asynchronous"] >= 3 * 12
    assert ring["exposed"] == 0 < plain["exposed"], ring["left"]
    # Only the embedding lookup's sum and its backward gather remain; no matmul is near.
    rows = [x for x in ring["left"] if x["kind"] != "all-reduce"]
    assert len(rows) <= 2 and all("embed_tokens" in x["where"] for x in rows)
    assert ring["sites_overlapped"] == ring["sites"] - 1 == 5
    assert ring["products"] > plain["products"]
    assert all(x["where"] and x["reason"] for x in ring["left"])


@pytest.mark.slow
@pytest.mark.requires("jax_cuda13_plugin")
def test_train_step_is_fully_overlapped_on_gpu():
    mesh = ["--mesh.tensor", "4", "--target", "cuda:h100:4"]
    flags = ["--parallel.overlap", "ring", "--model.remat", "block"]
    text = report(*SMALL, *mesh, *flags)
    assert text.startswith("one training step for cuda:h100:4, mesh tensor 4: 1 x 8 x ")
    assert "5 of 6 collectives are overlapped" in text
    total, overlapped, exposed = (
        [int(n) for n in line.split()[-2:]]
        for line in text.splitlines()
        if line.startswith(("asynchronous", "  overlapped with", "exposed next to"))
    )
    assert exposed[0] >= 8 and exposed[1] == 0
    remaining = text.split("ring, not overlapped:")[1]
    assert remaining.count("\n  exposed ") == total[1] - overlapped[1] <= 6
    assert "collective-permute" not in remaining
    # XLA may combine the loss's two all-reduces, under the name of either.
    assert "embed_tokens" in remaining and "<- cross_entropy" in remaining


TINY = str(ROOT / "configs/gpt_tiny.py")


@pytest.mark.slow
def test_script_without_arguments_prints_its_usage():
    code, line = run_failing()
    assert code == 2 and "usage: jaxlab overlap CONFIG" in line


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ([TINY, "--traget", "x"], 2, ["--traget", "--target"]),
        ([str(ROOT / "configs/gpt_tinny.py")], 2, ["no config file", "gpt_tiny.py"]),
        ([TINY, "--target", "tpu"], 2, ["unknown target 'tpu'", "tpu:v5e:2x4"]),
        ([TINY, "--target", "cuda:k80:8"], 2, ["unknown target 'cuda:k80:8'"]),
    ],
)
def test_bad_usage_gives_a_one_line_error(fail_in_process, arguments, code, words):
    actual_code, line = fail_in_process(*arguments)
    assert actual_code == code
    assert all(word in line for word in words), line


@pytest.mark.slow
@pytest.mark.requires("jax_cuda13_plugin")
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--mesh.data", "3", "--mesh.tensor", "2"], ["needs 6 devices", "are 8"]),
        (["--mesh.data", "8"], ["mesh.tensor is 1", "--mesh.tensor"]),
        (
            ["--mesh.data", "1", "--mesh.tensor", "8", "--model.heads", "4"],
            ["model.heads 4", "mesh.tensor 8"],
        ),
    ],
)
def test_mismatched_mesh_gives_a_one_line_error(fail_in_process, arguments, words):
    code, line = fail_in_process(TINY, "--target", "cuda:h100:8", *arguments)
    assert code == 2
    assert all(word in line for word in words), line


@pytest.mark.slow
def test_missing_or_failing_compiler_gives_a_one_line_error():
    installed = importlib.util.find_spec("libtpu") is not None
    target = "tpu:v5e:3x7" if installed else "tpu:v5e:2x4"
    sizes = ["--mesh.data", "-1", "--mesh.tensor", "1"]
    code, line = run_failing(TINY, "--target", target, *sizes)
    assert code == 1
    assert f"cannot compile for {target}" in line and "jaxlab[peers]" in line
