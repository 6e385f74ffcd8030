"""End-to-end check: train, kill, resume, and compare the weights.

Trains `configs/gpt_tiny.py` for a few hundred steps, with an early SIGKILL and a rerun
of the same command. It must end below the loss of a byte bigram model, and an
uninterrupted run must have identical weights at a step after the kill. It takes
minutes, so it is not a pytest; run `make e2e`.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import jax
import numpy as np

from jaxlab import data
from jaxlab.training.trained import TrainedModel, held_out_loss, load_trained

ROOT = Path(__file__).parents[2]
STEPS, KILL_AFTER, COMPARED = 300, 60, 100
FIELDS = (
    f"--steps {STEPS} --log-every 10 --evaluate.every {COMPARED} --checkpoint.every 50 "
    "--checkpoint.keep-last 9"
).split()
EVAL_LOSS_BELOW = 1.7  # nats per byte


def command(out: Path) -> list[str]:
    """Returns a run's command line."""
    return [
        sys.executable,
        str(ROOT / "scripts/train.py"),
        str(ROOT / "configs/gpt_tiny.py"),
        *FIELDS,
        "--out",
        str(out),
    ]


def last_step(out: Path) -> int:
    """Returns the latest step in a run's metrics, or 0 if there are none."""
    path = out / "metrics.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return json.loads(lines[-1])["step"] if lines else 0


def bigram_loss(tokens: data.Tokens) -> float:
    """Returns the held-out nats per token of an add-one-smoothed bigram model."""
    size = tokens.tokenizer.vocab_size
    counts = np.ones((size, size))
    np.add.at(counts, (tokens.train[:-1], tokens.train[1:]), 1)
    log_p = np.log(counts / counts.sum(1, keepdims=True))
    return float(-log_p[tokens.eval[:-1], tokens.eval[1:]].mean())


def loss_per_byte(out: Path) -> float:
    """Returns the held-out nats per byte of a run's final model."""
    trained = load_trained(out)
    assert trained.step == STEPS
    loss, targets, size = held_out_loss(trained, trained.run.data.corpus)
    return loss * targets / size


def eval_losses(out: Path) -> dict[int, float]:
    """Returns a run's evaluation losses by step."""
    rows = map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    return {row["step"]: row["eval/loss"] for row in rows if "eval/loss" in row}


def run_and_interrupt(out: Path, step: int, signum: signal.Signals) -> int:
    """Starts a run, signals it once it has logged `step`, and returns its exit code."""
    process = subprocess.Popen(command(out))
    deadline = time.monotonic() + 900
    while last_step(out) < step:
        assert process.poll() is None, "the run ended before it was interrupted"
        assert time.monotonic() < deadline, f"the run did not get to step {step}"
        time.sleep(0.2)
    process.send_signal(signum)
    return process.wait()


def load_at(out: Path, step: int) -> TrainedModel:
    """Loads the checkpoint of a step, after deleting the later ones."""
    for path in (out / "checkpoints").iterdir():
        if path.name.isdecimal() and int(path.name) > step:
            shutil.rmtree(path)
    trained = load_trained(out)
    assert trained.step == step
    return trained


def main() -> None:
    """Runs the check; an assertion names what failed."""
    os.environ.setdefault("JAX_PLATFORMS", "cpu")
    with tempfile.TemporaryDirectory() as folder:
        killed, uninterrupted = Path(folder) / "cut", Path(folder) / "whole"
        assert run_and_interrupt(killed, KILL_AFTER, signal.SIGKILL) == -signal.SIGKILL
        subprocess.run(command(killed), check=True)
        assert run_and_interrupt(uninterrupted, COMPARED + 1, signal.SIGTERM) == 143

        assert eval_losses(killed)[COMPARED] == eval_losses(uninterrupted)[COMPARED]
        final_loss = loss_per_byte(killed)
        resumed, reference = (load_at(out, COMPARED) for out in (killed, uninterrupted))
        jax.tree.map(np.testing.assert_array_equal, resumed.params, reference.params)

        bigram = bigram_loss(data.open_tokens(data.prepare("stdlib")))
        print(
            f"end to end: {final_loss:.4f} nats per byte after {STEPS} steps, with a "
            f"SIGKILL after {KILL_AFTER}; wanted below {EVAL_LOSS_BELOW}; bigrams "
            f"reach {bigram:.4f}; at {COMPARED} the parameters are identical to the "
            "undisturbed run's"
        )
        assert final_loss < EVAL_LOSS_BELOW < bigram


if __name__ == "__main__":
    main()
