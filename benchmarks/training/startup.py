"""Seconds that `jaxlab train gpt_tiny` takes, in this checkout and at a revision.

    python -m benchmarks.training.startup > startup.json
    python -m benchmarks.training.startup --revision HEAD~1 --cases full_caches
    python -m benchmarks.training.startup --cases whole_run --rounds 3

All arms run in this interpreter with cached bytecode, and take turns. `revision` and
`checkout` train their own `configs/gpt_tiny.py`. `same_config` is the checkout with the
revision's config, so that only the code differs. Three cases are timed from the launch
of the process to the line that logs its first step:

- `empty_caches`: a new run that tokenizes the corpus and compiles every program.
- `full_caches`: a new run that finds both in `JAXLAB_CACHE`.
- `resume`: a run that also finds a checkpoint.

`whole_run` is a new run with empty caches, timed until it exits. It reports the final
held-out loss, and leaves out `same_config`.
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
from jaxlab.training.metrics import read_jsonl

CHECKOUT = Path(__file__).resolve().parents[2]
Case = Literal["empty_caches", "full_caches", "resume", "whole_run"]


@dataclasses.dataclass(frozen=True)
class Options:
    """Seconds to the first or last step of `jaxlab train gpt_tiny`, as JSON."""

    revision: str = "bc19d50"
    """git revision to compare with"""
    rounds: int = 5
    """interleaved rounds; medians and extremes are reported"""
    cases: tuple[Case, ...] = ("empty_caches", "full_caches", "resume")
    """what to time"""


class Arm(NamedTuple):
    """One version of jaxlab."""

    source: Path
    """The folder that contains the package."""
    config: Path
    folder: Path
    """Holds the arm's caches and runs."""


class Timing(NamedTuple):
    """The result of one launch."""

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


def launch(arm: Arm, cache: str, cwd: str) -> subprocess.Popen[str]:
    """Starts to train; `cache` and the working directory are in the arm's folder."""
    environment = os.environ | {
        "PYTHONPATH": str(arm.source),
        "JAXLAB_CACHE": str(arm.folder / cache),
    }
    environment.pop("JAX_COMPILATION_CACHE_DIR", None)
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    environment.setdefault("PYTHONPYCACHEPREFIX", str(arm.folder.parent / "bytecode"))
    command = [sys.executable, "-m", "jaxlab", "train", str(arm.config)]
    if cwd == "resumed":
        command += ["--log-every", "1"]  # a new run logs its first step anyway
    folder = arm.folder / cwd
    folder.mkdir(parents=True, exist_ok=True)
    return subprocess.Popen(
        command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True
    )


def train_to_end(arm: Arm) -> Timing:
    """Trains a new run with empty caches; the loss is the last held-out one."""
    begin = time.perf_counter()
    with launch(arm, "empty", "new") as process:
        process.communicate()
    seconds = time.perf_counter() - begin
    if process.returncode:
        raise UserError(f"jaxlab in {arm.source} failed (exit {process.returncode})")
    rows = read_jsonl(arm.folder / "new/runs/gpt_tiny/metrics.jsonl")
    last = [row for row in rows if "eval/loss" in row][-1]
    return Timing(seconds, int(last["step"]), last["eval/loss"])


def train_first_step(
    arm: Arm, cache: str, cwd: str, stop: signal.Signals = signal.SIGKILL
) -> Timing:
    """Trains until a step is logged, and then sends the signal `stop`."""
    begin = time.perf_counter()
    with launch(arm, cache, cwd) as process:
        assert process.stdout
        for line in process.stdout:
            if line.startswith("step ") and ": loss " in line:
                seconds = time.perf_counter() - begin
                process.send_signal(stop)
                process.communicate()
                _, progress, _, loss, *_ = line.split()
                step = int(progress.partition("/")[0])
                return Timing(seconds, step, float(loss.rstrip(",")))
    raise UserError(f"jaxlab in {arm.source} took no step (exit {process.returncode})")


def prepare(arm: Arm) -> None:
    """Fills the arm's caches, and leaves a checkpoint to resume from."""
    train_first_step(arm, "full", "resumed", signal.SIGTERM)  # saves before it exits
    train_first_step(arm, "full", "resumed")  # caches a restore's bytecode


def time_case(arm: Arm, case: Case) -> Timing:
    """Times one launch of a prepared arm."""
    for name in ("empty", "new"):
        shutil.rmtree(arm.folder / name, ignore_errors=True)
    if case == "whole_run":
        return train_to_end(arm)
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


def compare(rounds: list[dict[str, Timing]]) -> dict[str, Any]:
    """Summarizes the rounds of one case."""
    results = {}
    for name, last in rounds[-1].items():
        seconds = [row[name].seconds for row in rounds]
        # Per round, not of the medians: both arms had the same noise.
        ratios = [row[name].seconds / row["revision"].seconds for row in rounds]
        results[name] = {
            "seconds": summarize(seconds),
            "over_revision": summarize(ratios),
            "step": last.step,
            "loss": last.loss,
        }
    return results


def measure(options: Options, folder: Path) -> dict[str, Any]:
    """Times all cases in interleaved rounds."""
    extracted = folder / "source"
    extract_revision(options.revision, extracted)
    config = "configs/gpt_tiny.py"
    arms = {
        "revision": Arm(extracted, extracted / config, folder / "revision"),
        "checkout": Arm(CHECKOUT, CHECKOUT / config, folder / "checkout"),
        "same_config": Arm(CHECKOUT, extracted / config, folder / "same_config"),
    }
    for arm in arms.values():
        prepare(arm)
    rounds: dict[Case, list[dict[str, Timing]]] = {x: [] for x in options.cases}
    for _ in range(options.rounds):
        for case, rows in rounds.items():
            names = ("revision", "checkout") if case == "whole_run" else arms
            rows.append({name: time_case(arms[name], case) for name in names})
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
