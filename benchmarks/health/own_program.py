"""Runs a user's program on a slow host or through kills, supervised and in a loop.

    python -m benchmarks.health.own_program slow    # resumes
    python -m benchmarks.health.own_program kills

The program is `support/flax_program.py`, or another with its arguments and files. The
supervisor has its default options. The loop restarts all ranks when one has exited.

`slow` has two ranks, one of which is on a slow host from the start, and a spare host.
An arm's loss is its time beyond that of the loop on healthy hosts. The loop has the
spare too, but nothing tells it to use that. The ranks mostly sleep, so the arms run
side by side, and only start one after another.

`kills` has a model that takes long to compile, and its arms take turns. A downtime
lasts from a kill until the job logs a step that it had not reached before. The arms
without a cache turn JAX's off, the loop with one is given a folder, and the supervisor
chooses by itself.
"""

import dataclasses
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Literal

import tyro

from benchmarks.common.report import print_report
from benchmarks.common.results import Results
from benchmarks.health.support.launchers import read_lines
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.health.supervisor.node.agent import free_port
from jaxlab.system.flags import parse_options
from jaxlab.system.package import jaxlab_command

PROGRAM = Path(__file__).parent / "support/flax_program.py"
POLL_S = 0.02
STAGGER_S = 20
"""Between the starts of two arms of `slow`; a start keeps two cores busy."""
FIRST_KILL = 25
KILL_PERIOD = 20
"""The program saves with this period too, so each kill loses the same five steps."""
NO_CACHE = {"JAX_ENABLE_COMPILATION_CACHE": "false"}


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints what a fault costs each arm, as JSON."""

    fault: tyro.conf.Positional[Literal["slow", "kills"]]
    steps: int = 1200
    """steps of half a second, for `slow`"""
    slowdown: float = 1.5
    """factor by which the slow host's steps are longer"""
    kills: int = 4
    """number of kills"""
    layers: int = 10
    """depth of the model, for `kills`; it sets the time of the compilation"""
    ranks: int = 1
    """number of processes, for `kills`"""
    program: Path = PROGRAM
    """the Python file to run"""
    out: str = ""
    """file that keeps finished arms, from which the benchmark resumes"""


def run_loop(command: Sequence[str], hosts: Sequence[str], **options: Any) -> None:
    """Runs a rank on each host, and restarts all after a kill."""
    env = options.pop("env") | {"JAX_NUM_PROCESSES": str(len(hosts))}
    while True:
        env["JAX_COORDINATOR_ADDRESS"] = f"127.0.0.1:{free_port('127.0.0.1')}"
        variables = [{"HOST": x, "JAX_PROCESS_ID": str(r)} for r, x in enumerate(hosts)]
        ranks = [subprocess.Popen(command, env=env | x, **options) for x in variables]
        try:
            while None in (codes := [x.poll() for x in ranks]) and not any(codes):
                time.sleep(POLL_S)
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait()
        if not any(codes):
            return
        if min(code or 0 for code in codes) >= 0:
            raise UserError(f"the program has failed with the exit codes {codes}")


def run_supervised(
    command: Sequence[str], hosts: Sequence[str], **options: Any
) -> None:
    """Supervises a rank on each host, with a further host as a spare."""
    lines = [f"{host} 127.0.0.1\n" for host in (*hosts, "spare")]
    (options["cwd"] / "hosts.txt").write_text("".join(lines))
    flags = ["--hosts", "hosts.txt", "--launch", "env HOST={host}"]
    flags += ["--sizes", str(len(hosts))]
    subprocess.check_call(
        jaxlab_command("supervise", *flags, "--", *command), **options
    )


def measure(
    arm: str, arguments: Sequence[object], hosts: Sequence[str], env: dict[str, str]
) -> dict[str, Any]:
    """Runs a program to its end in a new folder; returns its times in seconds."""
    own = {k: v for k, v in os.environ.items() if not k.startswith(("XLA_", "JAX_"))}
    own |= {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(Path(__file__).parents[2])}
    command = [sys.executable, *map(str, arguments)]
    run = run_supervised if arm.startswith("supervisor") else run_loop
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        started = time.time()
        run(command, hosts, cwd=folder, env=own | env, stdout=sys.stderr)
        steps = read_lines(folder / "progress")
        downtimes = []
        for path in sorted(folder.glob("killed*")):
            last = int(path.name.removeprefix("killed"))
            resumed = next(at for step, at in steps if step > last)
            downtimes.append(round(resumed - json.loads(path.read_text()), 2))
    times = {"seconds": steps[-1][1] - started, "start_s": steps[0][1] - started}
    return times | {"downtimes_s": downtimes}


def measure_slow_host(options: Options, results: Results) -> dict[str, Any]:
    """Returns each arm's times, and the supervisor's loss over the loop's."""
    arguments = options.program.resolve(), options.steps, 1, 0.5, options.slowdown
    arms = {"loop": "slow", "healthy": "b", "supervisor": "slow"}
    futures = {}
    with ThreadPoolExecutor(len(arms)) as pool:
        for arm, host in arms.items():
            run = partial(measure, arm, arguments, ["a", host], {})
            futures[arm] = pool.submit(results.get, (arm, arguments), run)
            wait([futures[arm]], STAGGER_S)
    report: dict[str, Any] = {arm: dict(x.result()) for arm, x in futures.items()}
    for row in report.values():
        row["lost_s"] = row["seconds"] - report["healthy"]["seconds"]
    ratio = report["supervisor"]["lost_s"] / report["loop"]["lost_s"]
    return report | {"loss_vs_loop": ratio}


def measure_kills(options: Options, results: Results) -> dict[str, Any]:
    """Returns each arm's times, with the mean downtime."""
    kills = [FIRST_KILL + KILL_PERIOD * i for i in range(options.kills)]
    program = options.program.resolve()
    arguments = program, kills[-1] + 2, options.layers, 0.2, 1, *kills
    hosts = [f"host{rank}" for rank in range(options.ranks)]
    arms = {
        "loop without a cache": NO_CACHE,
        "supervisor without a cache": NO_CACHE,
        "loop": {"JAX_COMPILATION_CACHE_DIR": "cache"},
        "supervisor": {},
    }
    report = {}
    for arm, env in arms.items():
        run = partial(measure, arm, arguments, hosts, env)
        row = results.get((arm, arguments, options.ranks), run)
        report[arm] = row | {"downtime_s": fmean(row["downtimes_s"])}
    return report


def main(arguments: list[str]) -> None:
    """Measures the arms, and prints JSON."""
    prog = "python -m benchmarks.health.own_program"
    options = parse_options(Options, arguments, prog)
    measure_fault = measure_slow_host if options.fault == "slow" else measure_kills
    print_report(measure_fault(options, Results(options.out)))


if __name__ == "__main__":
    run_main(main)
