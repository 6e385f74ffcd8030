"""Fine-tunes SmolLM2-135M with LoRA on two islands, and on one machine.

    python -m benchmarks.islands.lora --out runs/islands_lora    # as root, 7 minutes

Every job is `jaxlab train finetune_hf` on one CPU core, with unpadded steps, and two
run at a time. The islands' link has a 50 ms round trip. Streaming gossip lengthens the
steps of two islands by a factor of up to 1.9, so the control `one, higher rate` trains
one machine at that multiple of the learning rate. The islands have the `b1` that the
guide recommends, and nothing is tuned.
"""

import contextlib
import dataclasses
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.common import namespaces
from benchmarks.common.report import print_report
from benchmarks.islands.support.router import open_router
from benchmarks.islands.support.wires import Wires
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system.flags import parse_options

LEARNING_RATE = 3e-4
ROUND_TRIP_S = 0.05
GAIN = 1.9
FLAGS = (
    "--init.path HuggingFaceTB/SmolLM2-135M-Instruct --data.corpus pydocs "
    "--lora.rank 16 --batch-size 1 --seq-len 128 --evaluate.every 0 "
    "--evaluate.batches 2 --checkpoint.every 0 --sample.tokens 0 --loggers jsonl"
)


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints each job's held-out loss as JSON."""

    out: str = "runs/islands_lora"
    """folder for the runs; finished ones are not repeated"""
    steps: int = 100
    """training steps"""
    mbit: float = 1.0
    """rate of each island's link, in Mbit/s"""
    seed: int = 0
    """random seed"""


def train_pair(jobs: dict[str, list[str]], hosts: list[str], options: Options) -> None:
    """Runs two jobs with these flags, each on its own core and in its own namespace."""
    cores = sorted(os.sched_getaffinity(0))
    with contextlib.ExitStack() as stack:
        processes = {}
        for index, (name, flags) in enumerate(jobs.items()):
            command = ["ip", "netns", "exec", hosts[index]]
            command += ["taskset", "-c", str(cores[index % len(cores)])]
            command += [sys.executable, "-m", "jaxlab", "train", "finetune_hf"]
            command += [*FLAGS.split(), "--out", f"{options.out}/{name}", *flags]
            command += ["--steps", str(options.steps), "--seed", str(options.seed)]
            processes[name] = stack.enter_context(
                # The namespaces have no route to the Hub.
                subprocess.Popen(
                    command, stdout=sys.stderr, env=os.environ | {"HF_HUB_OFFLINE": "1"}
                )
            )
            stack.callback(processes[name].kill)
        for name, process in processes.items():
            if process.wait():
                raise UserError(f"the job {name} exited with {process.returncode}")


def summarize(folder: Path) -> dict[str, Any]:
    """Returns a job's final loss, its median step time and its island's statistics."""
    rows = list(map(json.loads, (folder / "metrics.jsonl").read_text().splitlines()))
    latest = {tag: value for row in rows for tag, value in row.items()}
    seconds = sorted(row["time/step"] for row in rows if "time/step" in row)
    island = {tag: x for tag, x in latest.items() if tag.startswith("island/")}
    step_seconds = round(seconds[len(seconds) // 2], 3)
    return {
        "loss": round(latest["eval/loss"], 4),
        "step_seconds": step_seconds,
        **island,
    }


def main(arguments: list[str]) -> None:
    """Trains and prints JSON."""
    from huggingface_hub import snapshot_download

    options = parse_options(Options, arguments, "python -m benchmarks.islands.lora")
    namespaces.stop_on_signals()
    snapshot_download(FLAGS.split()[1], allow_patterns=["*.json", "*.safetensors"])
    alone = {
        "one": ["--optimizer.lr", str(LEARNING_RATE)],
        "one, higher rate": ["--optimizer.lr", str(GAIN * LEARNING_RATE)],
    }
    islands = {
        name: [
            *alone["one"],
            *("--optimizer.b1", "0.3"),
            *("--island.name", name, "--island.address", namespaces.address(index)),
            *("--island.rendezvous", f"{options.out}/group"),
        ]
        for index, name in enumerate("ab")
    }
    with open_router(2) as router:
        router.wires = Wires([options.mbit * 1e6 / 8] * 2, ROUND_TRIP_S)
        for jobs in alone, islands:
            train_pair(jobs, router.names, options)
    results = {name: summarize(Path(options.out, name)) for name in (*alone, *islands)}
    settings = dataclasses.asdict(options)
    print_report({"benchmark": "islands_lora", "options": settings, **results})


if __name__ == "__main__":
    run_main(main)
