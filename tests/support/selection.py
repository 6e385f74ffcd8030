"""Selects and orders the tests, and reports those that missed the deadline."""

import collections
import time

import pytest

OUT_OF_TIME = "the deadline has passed"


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
        help="start no test after this time; if any is left out, list them and fail",
    )


def pytest_configure(config):
    marker = "campaign: a further size, seed or combination, for `make test-campaigns`"
    config.addinivalue_line("markers", marker)


def sort_slow_files_first(items):
    """Sorts the files, since a long one at the end would leave other workers idle.

    Ties go by name and not by folder, so that the workers do not all wait for the
    processes of one package's tests at once.
    """
    tests = collections.Counter(item.path for item in items)
    slow = collections.Counter(x.path for x in items if x.get_closest_marker("slow"))
    items.sort(key=lambda x: (-slow[x.path] / tests[x.path], x.path.name))


@pytest.hookimpl(tryfirst=True)  # before `-m slow` makes all files look alike
def pytest_collection_modifyitems(config, items):
    omitted = set()
    if not config.getoption("campaigns"):
        omitted = {item for item in items if item.get_closest_marker("campaign")}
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


def count_left_out(config) -> collections.Counter:
    """Returns how many tests of each file missed the deadline."""
    stats = config.pluginmanager.get_plugin("terminalreporter").stats
    reports = filter(is_out_of_time, stats.get("skipped", []))
    return collections.Counter(x.nodeid.partition("::")[0] for x in reports)


def pytest_sessionfinish(session):
    is_worker = hasattr(
        session.config, "workerinput"
    )  # xdist's controller has them all
    if not is_worker and count_left_out(session.config):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter, config):
    """Prints how many tests missed the deadline."""
    counts = count_left_out(config)
    if counts:
        title = f"LEFT OUT: {counts.total()} tests, because {OUT_OF_TIME}"
        terminalreporter.section(title, yellow=True, bold=True)
    for file, count in sorted(counts.items()):
        terminalreporter.line(f"{count:5}  {file}")
