"""Selects and orders the tests, and reports those that missed the deadline."""

import collections
import time
from pathlib import Path

import pytest

OUT_OF_TIME = "the deadline has passed"
OLDEST_PYTHON_ONLY = {
    "browsergym",
    "peft",
    "tokenizers.trainers",
    "torch",
    "transformers",
    "trl",
}
"""The modules that only the environment of Python 3.11 has."""


def pytest_addoption(parser):
    parser.addoption(
        "--campaigns",
        action="store_true",
        help="also run the tests that are marked `campaign`",
    )
    parser.addoption(
        "--deadline",
        type=float,
        metavar="UNIX_TIME",
        help="start no test after this time, and list those that are left out",
    )
    parser.addoption(
        "--passed",
        type=Path,
        metavar="FILE",
        help="omit the tests that FILE lists, and add those that pass",
    )


def pytest_configure(config):
    for marker in (
        "campaign: a further size, seed or combination, for `make test-campaigns`",
        "oldest_python: CI runs it with Python 3.11 and the oldest JAX",
    ):
        config.addinivalue_line("markers", marker)


def pytest_itemcollected(item):
    required = {name for mark in item.iter_markers("requires") for name in mark.args}
    if required & OLDEST_PYTHON_ONLY:
        item.add_marker("oldest_python")


def sort_slow_files_first(items):
    """Sorts the files, since a long one at the end would leave other workers idle.

    Ties go by name and not by folder, so that the workers do not all wait for the
    processes of one package's tests at once.
    """
    tests = collections.Counter(item.path for item in items)
    slow = collections.Counter(x.path for x in items if x.get_closest_marker("slow"))
    items.sort(key=lambda x: (-slow[x.path] / tests[x.path], x.path.name))


def read_passed(path):
    return set(path.read_text().splitlines()) if path and path.exists() else set()


@pytest.hookimpl(trylast=True)  # after `-m` and `-k`
def pytest_collection_modifyitems(config, items):
    passed = read_passed(config.getoption("passed"))
    omitted = {item for item in items if item.nodeid in passed}
    if not config.getoption("campaigns"):
        omitted |= {item for item in items if item.get_closest_marker("campaign")}
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]
    sort_slow_files_first(items)


@pytest.hookimpl(tryfirst=True)  # before any fixture is built
def pytest_runtest_setup(item):
    deadline = item.config.getoption("deadline")
    if deadline is not None and time.time() > deadline:
        pytest.skip(OUT_OF_TIME)


def is_out_of_time(report) -> bool:
    return OUT_OF_TIME in str(report.longrepr)


def append_passed(path, reports):
    with path.open("a") as file:
        file.writelines(f"{report.nodeid}\n" for report in reports)


def pytest_terminal_summary(terminalreporter, config):
    """Records which tests passed, and prints how many missed the deadline."""
    path = config.getoption("passed")
    if path and not hasattr(config, "workerinput"):  # xdist's controller has them all
        append_passed(path, terminalreporter.stats.get("passed", []))
    reports = filter(is_out_of_time, terminalreporter.stats.get("skipped", []))
    counts = collections.Counter(x.nodeid.partition("::")[0] for x in reports)
    if counts:
        title = f"LEFT OUT: {counts.total()} tests, because {OUT_OF_TIME}"
        terminalreporter.section(title, yellow=True, bold=True)
    for file, count in sorted(counts.items()):
        terminalreporter.line(f"{count:5}  {file}")
