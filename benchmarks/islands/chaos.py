"""Compares the loss of islands under injected faults with an undisturbed group's.

    python -m benchmarks.islands.chaos > islands_chaos.json    # as root, 15 minutes

Each island runs `jaxlab train` with this file's config, in a network namespace with a
100 Mbit/s link. A sleep after each step simulates accelerator time. For each seed, one
group gets a fault every 20 s, which is reverted when the next is injected:

- `kill`: SIGKILL, then a restart with the same command.
- `freeze`: SIGSTOP, then SIGCONT.
- `cut`: the link goes down while the lease stays alive, then comes back up.
- `add`: a new island joins, and the previously added one leaves on SIGTERM.

A second group with the same seed trains undisturbed. The benchmark fails if an island
fails, for example on a non-finite loss, or if none makes progress. `loss` is each
island's final held-out loss in nats per byte.
"""

import contextlib
import dataclasses
import itertools
import json
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.common import namespaces
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.config import GPT, AdamW, Checkpoint, Evaluate, Island, Run, Sample
from jaxlab.errors import UserError
from jaxlab.system.flags import parse_options

FAULTS = ("add", "kill", "freeze", "cut")
STEP_S = 0.4
"""Sleep per step."""
HANG_TIMEOUT_S = 300.0
"""Time without a step on any island after which a group counts as hung."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints the losses of islands with and without faults as JSON."""

    islands: int = 4
    """initial number of islands per group"""
    steps: int = 1500
    """training steps per island"""
    faults: int = 30
    """number of faults; fewer if an island finishes first"""
    every: float = 20.0
    """seconds between two faults"""
    seeds: tuple[int, ...] = (0, 1, 2)
    """random seeds, one per group"""
    undisturbed: bool = True
    """also train control groups without faults"""
    out: str = ""
    """new directory in which to keep the runs; default: a temporary one"""


def slow_down(step: int, values: dict[str, float]) -> None:
    """A metrics logger that sleeps after each step."""
    if "train/loss" in values:
        time.sleep(STEP_S)


def config() -> Run:
    """Returns an island's run config."""
    return Run(
        batch_size=4,
        seq_len=64,
        log_every=1,
        model=GPT(layers=2, width=64, heads=4),
        optimizer=AdamW(lr=3e-3, b1=0.3, warmup=50),
        island=Island(),
        evaluate=Evaluate(every=0, batches=64),
        checkpoint=Checkpoint(every=100),
        sample=Sample(tokens=0),
        loggers=("jsonl", slow_down),
    )


class Group:
    """Islands that train one model, by name."""

    def __init__(
        self, folder: Path, seed: int, options: Options, hosts: list[str]
    ) -> None:
        self.folder, self.hosts = folder, hosts
        self.options = ["--seed", str(seed), "--steps", str(options.steps)]
        self.processes: dict[str, subprocess.Popen] = {}
        self.host_of: dict[str, int] = {}
        folder.mkdir(parents=True)

    def start(self, name: str, host: int) -> None:
        """Starts or restarts an island."""
        command = ["ip", "netns", "exec", self.hosts[host], sys.executable, "-m"]
        command += ["jaxlab", "train", str(Path(__file__).resolve()), *self.options]
        command += ["--out", name, "--island.name", name]
        command += ["--island.address", namespaces.address(host)]
        self.host_of[name] = host
        with open(self.folder / f"{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen(
                command, cwd=self.folder, stdout=log, stderr=log
            )

    def latest_metrics(self, name: str) -> dict[str, Any]:
        """Returns the latest value of each of an island's metrics."""
        file = self.folder / name / "metrics.jsonl"
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return {k: v for line in lines for k, v in json.loads(line).items()}

    def running(self) -> list[str]:
        """Returns the islands that still run; raises `UserError` if one failed."""
        for name, process in self.processes.items():
            if process.poll() not in (None, 0, 128 + signal.SIGTERM):  # see `add`
                log_tail = (self.folder / f"{name}.log").read_text()[-500:]
                raise UserError(f"{name} exited with {process.returncode}: {log_tail}")
        return [name for name, x in self.processes.items() if x.returncode is None]

    def wait(self, condition: Callable[[], Any]) -> None:
        """Waits until `condition()` holds or all islands have exited."""
        start = time.time()
        while self.running() and not condition():
            written = [x.stat().st_mtime for x in self.folder.glob("*/metrics.jsonl")]
            if time.time() - max([start, *written]) > HANG_TIMEOUT_S:
                raise UserError(f"{', '.join(self.running())} in {self.folder} hang")
            time.sleep(1)

    def result(self) -> dict[str, Any]:
        """Waits for the end, and summarizes the islands that reached the last step."""
        self.wait(lambda: False)
        rows = [x for x in map(self.latest_metrics, self.processes) if "eval/loss" in x]
        losses = [round(x["eval/loss"], 4) for x in rows]
        swaps = [x.get("island/rounds", 0) - x.get("island/alone", 0) for x in rows]
        return {"median": statistics.median(losses), "loss": losses, "swaps": swaps}

    def close(self) -> None:
        """Kills the remaining processes."""
        for process in self.processes.values():
            process.kill()
            process.wait()


@contextlib.contextmanager
def inject_fault(kind: str, group: Group, name: str, spare: int) -> Iterator[None]:
    """Injects a fault into an island for the duration of the block."""
    process, host = group.processes[name], group.host_of[name]
    link = ("ip", "-n", group.hosts[host], "link", "set", namespaces.INTERFACE)
    if kind == "kill":
        process.kill()
        process.wait()
        yield
        group.start(name, host)
    elif kind == "freeze":
        process.send_signal(signal.SIGSTOP)
        yield
        process.send_signal(signal.SIGCONT)
    elif kind == "cut":
        namespaces.run_tool(*link, "down")
        yield
        namespaces.run_tool(*link, "up")
    else:
        for other in group.running():
            if group.host_of[other] == spare and group.latest_metrics(other):
                group.processes[other].terminate()
        group.start(f"i{len(group.processes)}", spare)
        yield


def inject_faults(
    groups: list[Group], spares: range, options: Options
) -> dict[str, int]:
    """Injects faults into random islands in turn; returns the count by kind."""
    initial, rng, counts = [*groups[0].processes], random.Random(0), Counter()
    for group in groups:
        group.wait(lambda group=group: all(map(group.latest_metrics, initial)))
    for number in range(options.faults):
        if not all({*initial} <= {*group.running()} for group in groups):
            break
        kind = FAULTS[number % len(FAULTS)]
        with contextlib.ExitStack() as faults:
            for group, spare in zip(groups, spares, strict=False):
                name = rng.choice(initial)
                steps = {
                    x: group.latest_metrics(x).get("step") for x in group.running()
                }
                print(f"{steps}: {kind} {name * (kind != 'add')}", file=sys.stderr)
                faults.enter_context(inject_fault(kind, group, name, spare))
            time.sleep(options.every)
        counts[kind] += 1
    return counts


def main(arguments: list[str]) -> None:
    """Trains and prints JSON."""
    options = parse_options(Options, arguments, "python -m benchmarks.islands.chaos")
    namespaces.stop_on_signals()
    kinds = ("chaos", "undisturbed")[: 1 + options.undisturbed]
    groups: dict[str, list[Group]] = {kind: [] for kind in kinds}
    hosts_per_group = options.islands + 1  # one extra host for joining islands
    cases = [*itertools.product(kinds, options.seeds)]
    with contextlib.ExitStack() as stack:
        _, hosts = stack.enter_context(namespaces.network(hosts_per_group * len(cases)))
        for host in hosts:
            namespaces.limit_rate(host, namespaces.INTERFACE, 100)
        out = Path(options.out or stack.enter_context(tempfile.TemporaryDirectory()))
        for number, (kind, seed) in enumerate(cases):
            group = Group(out / f"{kind}-{seed}", seed, options, hosts)
            groups[kind].append(stack.enter_context(contextlib.closing(group)))
            for i in range(options.islands):
                group.start(f"i{i}", number * hosts_per_group + i)
        spares = range(options.islands, len(hosts), hosts_per_group)
        faults = inject_faults(groups["chaos"], spares, options)
        results = {
            kind: [x.result() for x in members] for kind, members in groups.items()
        }
    report = {
        "benchmark": "islands_chaos",
        "options": dataclasses.asdict(options),
        "faults": faults,
        **results,
    }
    print_report(report)


if __name__ == "__main__":
    run_main(main)
