"""Seconds from `jaxlab train` to its first step, in this checkout and at a revision.

    python -m benchmarks.training.startup > startup.json
    python -m benchmarks.training.startup --revision HEAD~1 --cases full_caches

Both arms run in this interpreter with cached bytecode, and take turns. Both train the
revision's `configs/gpt_tiny.py`, so they have the same model, data and batch. A start
is timed from the launch of its process to the line that logs its first step.

- `empty_caches`: a new run that tokenizes the corpus and compiles every program.
- `full_caches`: a new run that finds both in `JAXLAB_CACHE`.
- `resume`: a run that also finds a checkpoint, as after a supervised restart.
"""

import dataclasses
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Literal, NamedTuple

from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system.flags import parse_options

CHECKOUT = Path(__file__).resolve().parents[2]
Case = Literal["empty_caches", "full_caches", "resume"]


@dataclasses.dataclass(frozen=True)
class Options:
    """Seconds to the first step of `jaxlab train gpt_tiny`, as JSON."""

    revision: str = "bc19d50"
    """git revision to compare with"""
    rounds: int = 5
    """interleaved rounds; medians and extremes are reported"""
    cases: tuple[Case, ...] = ("empty_caches", "full_caches", "resume")
    """kinds of start to time"""


class Arm(NamedTuple):
    """One version of jaxlab."""

    source: Path
    """The folder that contains the package."""
    config: Path
    folder: Path
    """Holds the arm's caches and runs."""


class FirstStep(NamedTuple):
    """The result of one start."""

    seconds: float
    step: int
    loss: float


def extract_revision(revision: str, target: Path) -> None:
    """Writes a revision's package and configs into the new folder `target`."""
    command = ["git", "archive", revision, "jaxlab", "configs"]
    archive = subprocess.run(command, cwd=CHECKOUT, capture_output=True, check=False)
    if archive.returncode:
        reason = archive.stderr.decode().strip()
        raise UserError(f"git cannot extract --revision {revision}: {reason}")
    target.mkdir()
    subprocess.run(["tar", "-x"], cwd=target, input=archive.stdout, check=True)


def train_first_step(
    arm: Arm, cache: str, cwd: str, stop: signal.Signals = signal.SIGKILL
) -> FirstStep:
    """Trains until a step is logged, and then sends the signal `stop`.

    `cache` and the working directory `cwd` are names in the arm's folder.
    """
    environment = os.environ | {
        "PYTHONPATH": str(arm.source),
        "JAXLAB_CACHE": str(arm.folder / cache),
    }
    environment.pop("JAX_COMPILATION_CACHE_DIR", None)
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    environment.setdefault("PYTHONPYCACHEPREFIX", str(arm.folder / "bytecode"))
    command = [sys.executable, "-m", "jaxlab", "train", str(arm.config)]
    if cwd == "resumed":
        command += ["--log-every", "1"]  # a new run logs its first step anyway
    folder = arm.folder / cwd
    folder.mkdir(parents=True, exist_ok=True)
    begin = time.perf_counter()
    with subprocess.Popen(
        command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout
        for line in process.stdout:
            if line.startswith("step ") and ": loss " in line:
                seconds = time.perf_counter() - begin
                process.send_signal(stop)
                process.communicate()
                _, progress, _, loss, *_ = line.split()
                step = int(progress.partition("/")[0])
                return FirstStep(seconds, step, float(loss.rstrip(",")))
    raise UserError(f"jaxlab in {arm.source} took no step (exit {process.returncode})")


def prepare(arm: Arm) -> None:
    """Fills the arm's caches, and leaves a checkpoint to resume from."""
    train_first_step(arm, "full", "resumed", signal.SIGTERM)  # saves before it exits
    train_first_step(arm, "full", "resumed")  # caches a restore's bytecode


def time_case(arm: Arm, case: Case) -> FirstStep:
    """Times one start of a prepared arm."""
    for name in ("empty", "new"):
        shutil.rmtree(arm.folder / name, ignore_errors=True)
    cache = "empty" if case == "empty_caches" else "full"
    result = train_first_step(arm, cache, "resumed" if case == "resume" else "new")
    if (result.step > 1) != (case == "resume"):
        raise UserError(f"{case} began with step {result.step} in {arm.source}")
    return result


def summarize(values: list[float]) -> dict[str, Any]:
    """Returns the median and the extremes."""
    return {
        "median": round(statistics.median(values), 3),
        "spread": [round(min(values), 3), round(max(values), 3)],
    }


def compare(rounds: list[dict[str, FirstStep]]) -> dict[str, Any]:
    """Summarizes the rounds of one case."""
    results = {}
    for name, last in rounds[-1].items():
        seconds = summarize([row[name].seconds for row in rounds])
        results[name] = {"seconds": seconds, "step": last.step, "loss": last.loss}
    # Per round, not of the medians: both arms had the same noise.
    ratios = [row["checkout"].seconds / row["revision"].seconds for row in rounds]
    return results | {"checkout_over_revision": summarize(ratios)}


def measure(options: Options, folder: Path) -> dict[str, Any]:
    """Times all cases in interleaved rounds."""
    extracted = folder / "source"
    extract_revision(options.revision, extracted)
    config = extracted / "configs" / "gpt_tiny.py"
    arms = {
        "revision": Arm(extracted, config, folder / "revision"),
        "checkout": Arm(CHECKOUT, config, folder / "checkout"),
    }
    for arm in arms.values():
        prepare(arm)
    rounds: dict[Case, list[dict[str, FirstStep]]] = {x: [] for x in options.cases}
    for _ in range(options.rounds):
        for case, rows in rounds.items():
            rows.append({name: time_case(arm, case) for name, arm in arms.items()})
            print(json.dumps({case: rows[-1]}), file=sys.stderr)
    cases = {case: compare(rows) for case, rows in rounds.items()}
    return {"options": dataclasses.asdict(options), "cases": cases}


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.training.startup")
    if options.rounds < 1:
        raise UserError(f"--rounds is {options.rounds}, but must be at least 1")
    with tempfile.TemporaryDirectory() as folder:
        print_report(measure(options, Path(folder)), "tokenizers")


if __name__ == "__main__":
    run_main(main)
