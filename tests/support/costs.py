"""`--record-costs FILE` writes each test file's CPU time, compilations and processes.

    python -m tests.support.costs RECORD ...

prints the sum of such records, and the files that take the most CPU time.
"""

import collections
import contextlib
import functools
import json
import os
import subprocess
import sys
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path

import psutil
import pytest

COMPILATION_EVENT = "/jax/core/compile/backend_compile_duration"
"""JAX also emits it for a program from its persistent cache."""
LISTED_FILES = 40

type Costs = dict[str, collections.Counter]
"""`cpu_s`, `compilations` and `processes`, by test file."""


def measure_cpu_seconds() -> float:
    """Returns the CPU time of this process and its descendants, running or reaped."""
    seconds = sum(os.times()[:4])
    for descendant in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            seconds += sum(descendant.cpu_times()[:4])
    return seconds


def add_costs(costs: Costs, more: dict[str, dict]) -> None:
    for file, cost in more.items():
        costs.setdefault(file, collections.Counter()).update(cost)


class Recorder:
    """Charges a file with all that its worker does until the file's last test ends.

    The CPU time includes subprocesses. The counts are those of the worker alone.
    """

    def __init__(self):
        self.costs: Costs = {}
        self.counts = collections.Counter()
        self.charged_s = 0.0

    def count_compilation(self, event, _seconds, **_):
        self.counts["compilations"] += event == COMPILATION_EVENT

    def count_processes(self, start: Callable) -> Callable:
        @functools.wraps(start)
        def count_and_start(*args, **kwargs):
            self.counts["processes"] += 1
            return start(*args, **kwargs)

        return count_and_start

    def charge(self, file: str) -> None:
        seconds = measure_cpu_seconds()
        add_costs(
            self.costs, {file: {"cpu_s": seconds - self.charged_s, **self.counts}}
        )
        self.charged_s = seconds
        self.counts.clear()

    def pytest_collection_finish(self):
        self.charge("collection")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item, nextitem):
        result = yield
        if nextitem is None or nextitem.path != item.path:
            self.charge(item.nodeid.partition("::")[0])
        return result

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        output = getattr(node, "workeroutput", {})  # a crashed worker has none
        add_costs(self.costs, json.loads(output.get("costs", "{}")))

    def pytest_sessionfinish(self, session):
        record = json.dumps(self.costs, indent=1, sort_keys=True)
        if hasattr(session.config, "workeroutput"):
            session.config.workeroutput["costs"] = record
        else:
            path = session.config.getoption("record_costs")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(record + "\n")


def pytest_addoption(parser):
    parser.addoption(
        "--record-costs",
        type=Path,
        metavar="FILE",
        help="write each test file's CPU seconds, compilations and processes as JSON",
    )


def pytest_configure(config):
    if not config.getoption("record_costs"):
        return
    import jax  # which printing a record does not need

    recorder = Recorder()
    jax.monitoring.register_event_duration_secs_listener(recorder.count_compilation)
    subprocess.Popen.__init__ = recorder.count_processes(subprocess.Popen.__init__)
    BaseProcess.start = recorder.count_processes(BaseProcess.start)
    config.pluginmanager.register(recorder)


def format_costs(costs: Costs) -> str:
    """Returns a table of the total, and of the files with the most CPU time."""
    total = sum(costs.values(), collections.Counter())
    files = sorted(costs.items(), key=lambda item: -item[1]["cpu_s"])
    lines = [" CPU s  compilations  processes"]
    for name, cost in ("all files", total), *files[:LISTED_FILES]:
        counts = f"{cost['compilations']:12}  {cost['processes']:9}"
        lines.append(f"{cost['cpu_s']:6.0f}  {counts}  {name}")
    return "\n".join(lines)


def main() -> None:
    costs: Costs = {}
    for path in sys.argv[1:]:
        add_costs(costs, json.loads(Path(path).read_text()))
    print(format_costs(costs))


if __name__ == "__main__":
    main()
