"""Runs `jaxlab overlap tune` in four processes, on slow and on unlimited links.

    make bench BENCH=benchmarks/overlap/tune_links.py    # needs Linux and root

The processes get only the flags of `jaxlab train`.
"""

import contextlib
import dataclasses
import json
import os
import subprocess
import sys
import tempfile
from typing import Any

from benchmarks.common import namespaces
from benchmarks.common.report import print_report
from benchmarks.overlap.links import limit_links, open_network
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system.flags import parse_options

PROCESSES, TIMEOUT_S = 4, 900
FLAGS = (
    "gpt_bytes --model.layers 1 --model.width 512 --model.heads 8 --model.kv-heads 8 "
    "--model.mlp 4096 --batch-size 4 --seq-len 128 --mesh.data 1 --json --seconds 0 "
    f"--mesh.tensor {PROCESSES} --distributed.processes {PROCESSES} "
    f"--distributed.coordinator {namespaces.address(0)}:7700"
)


@dataclasses.dataclass(frozen=True)
class Options:
    """The choice of `jaxlab overlap tune` at each link rate, as JSON."""

    mbit: tuple[float, ...] = (120.0, 0.0)
    """the link rates; 0: unlimited"""
    candidates: tuple[str, ...] = ("ring-saved",)
    """the modes to compare with off"""


def run_tune(mbit: float, candidates: tuple[str, ...], cache: str) -> dict[str, Any]:
    """Returns the command's result on links of this rate."""
    tune = [sys.executable, "-m", "jaxlab", "overlap", "tune", *FLAGS.split()]
    with open_network(PROCESSES) as names, contextlib.ExitStack() as stack:
        limit_links(names, mbit)
        processes = []
        for i, name in enumerate(names):
            # Gloo listens on the address that the host name resolves to.
            script = f'hostname {namespaces.address(i)} && exec "$@"'
            launcher = ["ip", "netns", "exec", name, "unshare", "--uts", "sh", "-c"]
            flags = ["--distributed.index", str(i), "--candidates", *candidates]
            process = subprocess.Popen(
                [*launcher, script, "sh", *tune, *flags],
                env=os.environ | {"JAXLAB_CACHE": cache},
                stdout=subprocess.PIPE,
                text=True,
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        outputs = [p.communicate(timeout=TIMEOUT_S)[0] for p in processes]
    if any(p.returncode for p in processes):
        raise UserError(f"tuning failed at {mbit} Mbit/s; see its messages above")
    return json.loads(outputs[0][outputs[0].index("{") :])  # Gloo prints before it


def main(arguments: list[str]) -> None:
    """Tunes at each rate, and prints JSON."""
    prog = "python -m benchmarks.overlap.tune_links"
    options = parse_options(Options, arguments, prog)
    namespaces.stop_on_signals()
    with tempfile.TemporaryDirectory() as cache:
        results = {x: run_tune(x, options.candidates, cache) for x in options.mbit}
    print_report({"mbit": results})


if __name__ == "__main__":
    run_main(main)
