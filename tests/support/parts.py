"""Groups the tests by package: `--part NAME` selects one, and a summary times each."""

import collections
import functools
from pathlib import Path

import pytest

from tests.support import ROOT

TESTS = ROOT / "tests"
OTHER_FILES = {
    "health": ["commands/test_supervise", "benchmarks/test_health"],
    "optim": ["benchmarks/test_noloco"],
    "overlap": ["commands/test_overlap", "benchmarks/test_overlap"],
    "research": ["commands/test_research"],
    "rl": ["benchmarks/test_rl"],
    "training": ["test_train", "test_config", "test_cli", "benchmarks/test_training"],
    "docs": ["test_docs", "test_examples", "test_api", "test_notebook"],
}
"""Prefixes of the files that belong to a package without being in its folder."""


def part_of(path: Path) -> str:
    """Returns the package that a test file belongs to, or "project"."""
    relative = path.relative_to(TESTS).as_posix().removeprefix("multi/")
    for part, prefixes in OTHER_FILES.items():
        if relative.startswith(tuple(prefixes)):
            return part
    folder, slash, _ = relative.partition("/")
    return folder if slash else "project"


@functools.cache
def list_parts() -> set[str]:
    return {part_of(path) for path in TESTS.rglob("test_*.py")}


def pytest_addoption(parser):
    parser.addoption("--part", action="append", help="run only this package's tests")


def pytest_configure(config):
    known = list_parts()
    if unknown := set(config.getoption("part") or ()) - known:
        choices = ", ".join(sorted(known))
        raise pytest.UsageError(f"no part {unknown.pop()!r}; there are {choices}")


def pytest_ignore_collect(collection_path, config):
    parts = config.getoption("part")
    if parts and collection_path.match("test_*.py"):
        return part_of(collection_path) not in parts or None


def pytest_terminal_summary(terminalreporter):
    seconds = collections.Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                path = ROOT / report.nodeid.partition("::")[0]
                if path.is_relative_to(TESTS):
                    seconds[part_of(path)] += report.duration
    if seconds.total() > 60:
        terminalreporter.section("minutes by package, summed over the workers")
        for part, total in [*seconds.most_common(), ("all", seconds.total())]:
            terminalreporter.line(f"{total / 60:6.1f}  {part}")
