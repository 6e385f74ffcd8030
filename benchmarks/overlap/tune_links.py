"""Runs `jaxlab overlap tune` and then `jaxlab train`, on links of a limited rate.

    make bench BENCH=benchmarks/overlap/tune_links.py    # needs Linux and root

Both commands run in four processes, on the training step of `links`, and neither is
given a mode. `tune` times its candidates interleaved. `train` runs once with the stored
result and once with `--parallel.overlap off`, which is its choice without a result.
"""

import contextlib
import dataclasses
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.common import namespaces
from benchmarks.common.report import print_report
from benchmarks.overlap.links import limit_links, open_network
from benchmarks.overlap.support.workloads import TRAIN_FLAGS
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system.flags import parse_options

PROCESSES = 4
TIMEOUT_S = 900
STEPS = 7
WARMUP_STEPS = 2
LOOP_FLAGS = f"--steps {STEPS} --log-every 1 --evaluate.batches 1 --sample.tokens 0"


@dataclasses.dataclass(frozen=True)
class Options:
    """The result of tuning, and the trainer's step times, at each rate, as JSON."""

    mbit: tuple[float, ...] = (330.0, 0.0)
    """the link rates; 0: unlimited"""
    candidates: tuple[str, ...] = ()
    """the modes to compare with off; none: all"""


def run_job(names: list[str], command: list[str], folder: str) -> str:
    """Runs a command of jaxlab in each namespace, and returns the first's output."""
    job_flags = (
        f"--mesh.tensor {len(names)} --distributed.processes {len(names)} "
        f"--distributed.coordinator {namespaces.address(0)}:7700"
    )
    program = [sys.executable, "-m", "jaxlab", *command, *job_flags.split()]
    with contextlib.ExitStack() as stack:
        processes = []
        for i, name in enumerate(names):
            # Gloo listens on the address that the host name resolves to.
            script = f'hostname {namespaces.address(i)} && exec "$@"'
            launcher = ["ip", "netns", "exec", name, "unshare", "--uts", "sh", "-c"]
            process = subprocess.Popen(
                [*launcher, script, "sh", *program, "--distributed.index", str(i)],
                env=os.environ | {"JAXLAB_CACHE": folder},
                stdout=subprocess.PIPE,
                text=True,
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        outputs = [p.communicate(timeout=TIMEOUT_S)[0] for p in processes]
    if any(p.returncode for p in processes):
        raise UserError(f"jaxlab {command[0]} failed; see its messages above")
    return outputs[0]


def run_tune(names: list[str], candidates: tuple[str, ...], folder: str) -> Any:
    """Returns the result of `jaxlab overlap tune`, which it also stores in `folder`."""
    command: list[str] = ["overlap", "tune", *TRAIN_FLAGS.split()]
    command += ["--json", "--seconds", "0"]
    if candidates:
        command += ["--candidates", *candidates]
    output = run_job(names, command, folder)
    return json.loads(output[output.index("{") :])  # Gloo prints before it


def run_train(names: list[str], flags: list[str], folder: str) -> dict[str, Any]:
    """Returns the median step time of `jaxlab train`, and its log line on the mode."""
    out = tempfile.mkdtemp(dir=folder)
    command: list[str] = [
        *f"train {TRAIN_FLAGS} {LOOP_FLAGS}".split(),
        "--out",
        out,
        *flags,
    ]
    output = run_job(names, command, folder)
    rows = map(json.loads, Path(out, "metrics.jsonl").read_text().splitlines())
    seconds = [row["time/step"] for row in rows if "time/step" in row]
    return {
        "log": re.findall(r"^overlap +(.*)", output, re.MULTILINE)[:1],
        "ms": round(1e3 * median(seconds[WARMUP_STEPS:])),
        "all_ms": [round(1e3 * x) for x in seconds],
    }


def measure_rate(mbit: float, candidates: tuple[str, ...]) -> dict[str, Any]:
    """Tunes and trains on links of this rate."""
    with open_network(PROCESSES) as names, tempfile.TemporaryDirectory() as folder:
        limit_links(names, mbit)
        results = {"tune": run_tune(names, candidates, folder)}
        print(json.dumps(results), file=sys.stderr, flush=True)
        for name, flags in ("train", []), ("train_off", ["--parallel.overlap", "off"]):
            results[name] = run_train(names, flags, folder)
            print(name, json.dumps(results[name]), file=sys.stderr, flush=True)
    return results


def main(arguments: list[str]) -> None:
    """Measures each rate, and prints JSON; progress goes to stderr."""
    prog = "python -m benchmarks.overlap.tune_links"
    options = parse_options(Options, arguments, prog)
    namespaces.stop_on_signals()
    results = {x: measure_rate(x, options.candidates) for x in options.mbit}
    print_report({"mbit": results})


if __name__ == "__main__":
    run_main(main)
