"""The shard of each test file, the essential tests, and the tests' durations.

A file is never split, since its tests share fixtures and compiled programs. It also
keeps its shard: one that moved could be missed by a whole rotation of CI.
"""

import collections
import functools
import json
import zlib

import pytest

from tests.support import ROOT

SHARDS = range(1, 5)
SHARDS_FILE = ROOT / "tests/shards.json"
DURATIONS_FILE = ROOT / "tests/durations.json"
"""Whole seconds by file and test function; functions that round to zero are omitted."""
ESSENTIAL = {
    "the promises": "tests/promises/",
    "the import rules": "tests/test_imports.py",
    "the tests' layout": "tests/test_layout.py",
    "the manual": "tests/test_docs.py",
    "NoLoCo, T3 and C4": "tests/training/test_composition.py::test_gpt_composed_",
    "islands": "tests/multi/islands/test_training.py::test_killed_island_rejoins_",
    "streaming islands": "tests/multi/islands/test_streaming.py::test_late_island_",
    "DART": "tests/rl/test_launch.py::test_killed_trainer_resumes_",
    "freephdlabor": "tests/research/test_study.py::test_from_a_question_to_",
    "a model-led study": "tests/research/test_model_led_study.py::test_documented_",
    "a study from an idea": "tests/research/test_idea_study.py::test_study_replays_",
    "the tour": "tests/test_examples.py::test_tour_",
    "Hugging Face": "tests/models/hf/test_export.py::test_transformers_chats_",
}
"""The beginnings of the ids of the tests that CI runs beside every shard."""
OLDEST_PYTHON_ONLY = {
    "browsergym",
    "peft",
    "tokenizers.trainers",
    "torch",
    "transformers",
    "trl",
}
"""The modules that only the environment of Python 3.11 has."""

Durations = dict[str, dict[str, int]]


def read_durations() -> Durations:
    return json.loads(DURATIONS_FILE.read_text())


def split_id(nodeid: str) -> tuple[str, str]:
    """Returns the file and the function of a test."""
    file, _, name = nodeid.partition("::")
    return file, name.partition("[")[0]


@functools.cache
def read_shards() -> dict[int, list[str]]:
    """Returns the files that are listed for each shard."""
    stored = json.loads(SHARDS_FILE.read_text())
    return {int(shard): files for shard, files in stored.items()}


def find_shard(file: str) -> int:
    """Returns the shard that lists a file, or else one that follows from its name."""
    for shard, files in read_shards().items():
        if file in files:
            return shard
    return SHARDS[zlib.crc32(file.encode()) % len(SHARDS)]


def is_essential(nodeid: str) -> bool:
    return nodeid.startswith(tuple(ESSENTIAL.values()))


def pytest_addoption(parser):
    parser.addoption(
        "--store-durations",
        action="store_true",
        help="update tests/durations.json with the test functions that ran",
    )


def pytest_configure(config):
    config.addinivalue_line(
        "markers", "oldest_python: CI runs it with Python 3.11 and the oldest JAX"
    )


def pytest_itemcollected(item):
    required = {name for mark in item.iter_markers("requires") for name in mark.args}
    if required & OLDEST_PYTHON_ONLY:
        item.add_marker("oldest_python")


def merge_durations(old: Durations, measured: collections.Counter) -> Durations:
    """Returns `old` with the measured seconds, and without tests that are gone."""
    seconds = {(file, name): x for file in old for name, x in old[file].items()}
    seconds.update(measured)
    merged = {}
    for (file, name), duration in sorted(seconds.items()):
        path = ROOT / file
        if round(duration) and path.exists() and name in path.read_text():
            merged.setdefault(file, {})[name] = round(duration)
    return merged


def pytest_terminal_summary(terminalreporter, config):
    if not config.getoption("store_durations"):
        return
    skipped = {report.nodeid for report in terminalreporter.stats.get("skipped", [])}
    measured = collections.Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport) and report.nodeid not in skipped:
                measured[split_id(report.nodeid)] += report.duration
    merged = merge_durations(read_durations(), measured)
    DURATIONS_FILE.write_text(json.dumps(merged, indent=1) + "\n")
