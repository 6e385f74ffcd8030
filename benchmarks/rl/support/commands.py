"""Runs jaxlab's commands as a user does, and measures their CPU time."""

import contextlib
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil

from benchmarks.rl.support.evaluation import cache_json, log
from jaxlab.errors import UserError
from jaxlab.system.files import write_text


def run_jaxlab(*arguments: object, on_cpu: Callable[[float], object] = float) -> None:
    """Runs a command; reports the CPU seconds of its process tree twice a second."""
    command = [sys.executable, "-m", "jaxlab", *map(str, arguments)]
    log(" ".join(command[2:]))
    seconds: dict[psutil.Process, float] = {}
    with psutil.Popen(command, stdout=sys.stderr) as root:
        while root.poll() is None:
            with contextlib.suppress(psutil.Error):  # one has just exited
                for process in (root, *root.children(recursive=True)):
                    seconds[process] = sum(process.cpu_times()[:2])
            on_cpu(sum(seconds.values()))
            with contextlib.suppress(subprocess.TimeoutExpired, psutil.TimeoutExpired):
                root.wait(0.5)
    if root.returncode:
        raise UserError(f"`{' '.join(command[2:])}` failed; rerun to resume")


def count_cpu_seconds() -> float:
    """Returns the CPU time of this process and its descendants, alive or reaped."""
    root = psutil.Process()
    seconds = 0.0
    for process in (root, *root.children(recursive=True)):
        with contextlib.suppress(psutil.Error):  # it has just exited
            seconds += sum(process.cpu_times()[:4])
    return seconds


def measure_training(config: str, out: Path, *flags: object) -> float:
    """Trains a config; returns the CPU minutes, with those of interrupted attempts."""
    path = out.with_suffix(".cpu")
    spent = cache_json(path, float)
    run_jaxlab(
        *("train", config, "--out", out, *flags),
        on_cpu=lambda seconds: write_text(path, str(spent + seconds)),
    )
    return float(path.read_text()) / 60
