"""Selects and orders the tests of a CI run, and reports those that it left out."""

import collections
import enum
import random
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import ROOT, parts, shards

OUT_OF_TIME = "the deadline has passed"


class Priority(enum.IntEnum):
    """The reasons to run a test, the most urgent first."""

    ESSENTIAL = enum.auto()
    CHANGED_FILE = enum.auto()
    CHANGED_PACKAGE = enum.auto()
    SHARD = enum.auto()


class Selection(NamedTuple):
    """The tests that the command line asks for."""

    essential: bool
    changed_files: set[str]
    changed_parts: set[str]
    shard: int | None

    def prioritize(self, nodeid: str) -> Priority | None:
        """Returns the most urgent reason to run a test, or None if it has none."""
        file, _ = shards.split_id(nodeid)
        if self.essential and shards.is_essential(nodeid):
            return Priority.ESSENTIAL
        if file in self.changed_files:
            return Priority.CHANGED_FILE
        if parts.part_of(ROOT / file) in self.changed_parts:
            return Priority.CHANGED_PACKAGE
        if shards.find_shard(file) == self.shard:
            return Priority.SHARD
        return None


SELECTION = pytest.StashKey[Selection]()


def list_changed_files(root: Path, commit: str) -> set[str]:
    """Returns the files that differ from a commit, also deleted and untracked ones."""
    files = set()
    for arguments in (
        ["diff", "-z", "--name-only", "--no-renames", commit, "--"],
        ["ls-files", "-z", "--others", "--exclude-standard"],
    ):
        git = subprocess.run(
            ["git", *arguments], cwd=root, capture_output=True, text=True
        )
        if git.returncode:
            raise pytest.UsageError(f"--changed-since {commit}: {git.stderr.strip()}")
        files.update(git.stdout.split("\0")[:-1])
    return files


def pytest_addoption(parser):
    parser.addoption(
        "--essential",
        action="store_true",
        help="select the promises and one end-to-end test of each component",
    )
    parser.addoption(
        "--changed-since",
        metavar="COMMIT",
        help="select the test files and the packages that differ from this commit",
    )
    parser.addoption(
        "--shard",
        type=int,
        choices=shards.SHARDS,
        help="select this quarter of the test files",
    )
    parser.addoption(
        "--deadline",
        type=float,
        metavar="UNIX_TIME",
        help="start only essential tests after this time, and list the others",
    )


def pytest_configure(config):
    essential = config.getoption("essential")
    commit = config.getoption("changed_since")
    shard = config.getoption("shard")
    if essential or commit or shard:
        files = list_changed_files(config.rootpath, commit) if commit else set()
        changed_parts = {x for file in files for x in parts.find_affected_parts(file)}
        config.stash[SELECTION] = Selection(essential, files, changed_parts, shard)


def pytest_report_header(config):
    if not (commit := config.getoption("changed_since")):
        return None
    names = ", ".join(sorted(config.stash[SELECTION].changed_parts)) or "no package"
    return f"changed since {commit}: {names}"


def sort_longest_first(items):
    """Sorts the files, since a long one at the end would leave other workers idle."""
    durations = shards.read_durations()
    seconds = collections.Counter()
    for file, function in {shards.split_id(item.nodeid) for item in items}:
        seconds[file] += durations.get(file, {}).get(function, 0)
    items.sort(key=lambda item: -seconds[shards.split_id(item.nodeid)[0]])


def shuffle_files(items):
    """Shuffles the files by CI's counter, so that a deadline hits others each time."""
    counter = int((ROOT / ".ci/counter").read_text())
    files = sorted({item.path for item in items})
    random.Random(counter).shuffle(files)
    positions = {file: position for position, file in enumerate(files)}
    items.sort(key=lambda item: positions[item.path])


@pytest.hookimpl(trylast=True)  # after `-m` and `-k`
def pytest_collection_modifyitems(config, items):
    if config.getoption("deadline") is None:
        sort_longest_first(items)
    else:
        shuffle_files(items)
    if SELECTION in config.stash:
        priorities = {x: config.stash[SELECTION].prioritize(x.nodeid) for x in items}
        config.hook.pytest_deselected(items=[x for x in items if not priorities[x]])
        items[:] = sorted(filter(priorities.get, items), key=priorities.get)


@pytest.hookimpl(tryfirst=True)  # before any fixture is built
def pytest_runtest_setup(item):
    deadline = item.config.getoption("deadline")
    is_late = deadline is not None and time.time() > deadline
    if is_late and not shards.is_essential(item.nodeid):
        pytest.skip(OUT_OF_TIME)


def is_out_of_time(report) -> bool:
    return OUT_OF_TIME in str(report.longrepr)


def report_unselected(terminal, selection: Selection, root: Path):
    """Prints how many files of each package were not selected."""
    paths = root.glob("tests/**/test_*.py")
    files = [path.relative_to(root).as_posix() for path in paths]
    counts = collections.Counter(
        parts.part_of(ROOT / file) for file in files if not selection.prioritize(file)
    )
    if counts:
        terminal.section(f"LEFT OUT: {counts.total()} files were not selected")
        terminal.line(", ".join(f"{part} {n}" for part, n in sorted(counts.items())))


def report_late(terminal, selection: Selection | None):
    """Prints how many tests of each file missed the deadline."""
    reports = filter(is_out_of_time, terminal.stats.get("skipped", []))
    counts = collections.Counter(shards.split_id(x.nodeid)[0] for x in reports)
    if counts:
        title = f"LEFT OUT: {counts.total()} tests, because {OUT_OF_TIME}"
        terminal.section(title, yellow=True, bold=True)
    for file, count in sorted(counts.items()):
        priority = selection and selection.prioritize(file)
        reason = f" ({priority.name.lower().replace('_', ' ')})" if priority else ""
        terminal.line(f"{count:5}  {file}{reason}")


def pytest_terminal_summary(terminalreporter, config):
    selection = config.stash.get(SELECTION, None)
    if selection:
        report_unselected(terminalreporter, selection, config.rootpath)
    report_late(terminalreporter, selection)
