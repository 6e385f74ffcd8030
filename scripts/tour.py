"""Shows the five components at work, and prints what each part has measured."""

import argparse
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from jaxlab.training import open_writer, read_jsonl

EXAMPLES = Path(__file__).resolve().parents[1] / "examples"
TRAIN = ["-m", "jaxlab", "train"]
SMALL = "--seq-len 32 --sample.tokens 0".split()
"""Flags that shrink a shipped config to the length of a tour."""
REPLICAS = 8
"""The mesh size of `gpt_gossip` and of `gpt_dp`."""


@contextlib.contextmanager
def launch(name: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs Python with its output in NAME.log, and ends the tour if it fails."""
    log = Path(f"{name}.log").absolute()
    command = [sys.executable, "-u", *arguments]
    with (
        log.open("wb") as file,
        subprocess.Popen(command, stdout=file, stderr=file) as job,
    ):
        yield job
    if job.returncode:
        sys.exit(f"{log.read_text()[-2000:]}\n{name} failed; see {log}")


def search_log(name: str, pattern: str) -> list[str]:
    """Returns the distinct matches in NAME.log."""
    return [*dict.fromkeys(re.findall(pattern, Path(f"{name}.log").read_text()))]


def read_final(run: str, tag: str) -> float:
    """Returns the last value of a run's metric."""
    return [row[tag] for row in read_jsonl(f"{run}/metrics.jsonl") if tag in row][-1]


def compare_gossip(steps: int, layers: int) -> Iterator[str]:
    """Trains one model by gossip and by data parallelism, on the same tokens."""
    for config in "gpt_gossip", "gpt_dp":
        flags = f"--steps {steps} --model.layers {layers} --out {config}".split()
        with launch(config, *TRAIN, config, *SMALL, *flags) as job:
            job.wait()
        if config == "gpt_gossip":
            megabytes = read_final(config, "noloco/bytes") / 1e6
        else:  # a ring all-reduce sends 2 (n - 1) / n of the float32 gradient
            millions = float(search_log(config, r"([\d.]+) M parameters")[0])
            megabytes = steps * millions * 4 * 2 * (REPLICAS - 1) / REPLICAS
        loss = read_final(config, "eval/loss")
        yield f"{config}: held-out loss {loss:.3f}, {megabytes:.0f} MB sent per replica"
    yield "(the bytes are computed from the arrays' shapes)"


def kill_rank() -> Iterator[str]:
    """Kills rank 1 of a supervised job, after it has saved a checkpoint."""
    supervise = "-m jaxlab supervise --local 2 --".split()
    flags = "gpt_bytes --steps 200 --checkpoint.every 40 --out job".split()
    # Recovery does not depend on the model, so it is tiny.
    flags += "--model.layers 1 --model.width 48 --batch-size 4".split()
    with launch("job", *supervise, sys.executable, *TRAIN, *flags, *SMALL) as job:
        while job.poll() is None:
            if any(x.name.isdigit() for x in Path("job").glob("checkpoints/*")):
                status = json.loads(Path("job/health/status.json").read_text())
                os.kill(status["ranks"][1]["pid"], signal.SIGKILL)
                yield "killed rank 1 after the first checkpoint"
                break
            time.sleep(0.1)
    yield from search_log("job", r"(?:\[diagnosis\]|restored from|\[done\]).*")


def run_example(name: str, pattern: str) -> Iterator[str]:
    """Runs an example, and yields the parts of its output that match."""
    with launch(name, str(EXAMPLES / f"{name}.py")) as job:
        job.wait()
    yield from search_log(name, pattern)


def main() -> None:
    """Runs the five parts in a new folder."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=300, help="steps of gossip and DP")
    parser.add_argument("--layers", type=int, default=2, help="layers of their model")
    args = parser.parse_args()
    folder = Path("runs/tour", time.strftime("%Y%m%d-%H%M%S"))
    folder.mkdir(parents=True)
    os.chdir(folder)
    os.environ["JAX_PLATFORMS"] = "cpu"  # the parts use virtual devices
    print(f"The runs and their logs go to {folder}.")
    parts = {
        "Gossip: compressed gossip beside data parallelism": compare_gossip(
            args.steps, args.layers
        ),
        "T3: rings in place of collectives": run_example(
            "overlap_mlp", r".*are overlapped.*|largest difference.*"
        ),
        "C4: a killed rank": kill_rank(),
        "DART: an agent learns to click": run_example(
            "custom_gui_env", r"held-out success.*"
        ),
        "freephdlabor: a study and its paper": run_example(
            "study_own_program", r"\S+_vs_\S+: \w+|.*values match.*|paper: .*pdf"
        ),
    }
    with open_writer("summary", None) as writer:
        for title, part in parts.items():
            print(f"\n{title}", flush=True)
            text = ""
            for line in part:
                print(f"  {line}", flush=True)
                text += f"    {line}\n"
            writer.text(0, f"tour/{title.partition(':')[0]}", text)
    tensorboard = Path(sys.executable).with_name("tensorboard")
    print(f"\nTo see all five: {tensorboard} --logdir {folder}")


if __name__ == "__main__":
    main()
