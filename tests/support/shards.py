"""Splits the test files into shards of equal duration, and starts long files first.

A file is never split, since its tests share fixtures and compiled programs. The shards
follow from `tests/durations.json` alone, so they are the same on every machine.
"""

import collections
import json
import zlib

import pytest

from tests.support import ROOT

SHARDS = range(1, 5)
DURATIONS_FILE = ROOT / "tests/durations.json"
"""Whole seconds by file and test function; functions that round to zero are omitted."""
ESSENTIAL = {
    "the promises": "tests/promises/",
    "NoLoCo, T3 and C4": "tests/training/test_composition.py::test_gpt_composed_",
    "islands": "tests/multi/islands/test_training.py::test_killed_island_rejoins_",
    "streaming islands": "tests/multi/islands/test_streaming.py::test_late_island_",
    "DART": "tests/rl/test_launch.py::test_killed_trainer_resumes_",
    "freephdlabor": "tests/research/test_study.py::test_from_a_question_to_",
    "a model-led study": "tests/research/test_model_led_study.py::test_documented_",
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


def assign_shards(files: set[str], durations: Durations) -> dict[str, int]:
    """Returns the shard of each file, which does not depend on the other `files`."""
    seconds = {file: sum(functions.values()) for file, functions in durations.items()}
    loads = dict.fromkeys(SHARDS, 0)
    shards = {}
    for file in sorted(seconds, key=lambda file: (-seconds[file], file)):
        lightest = min(loads, key=loads.get)
        shards[file] = lightest
        loads[lightest] += seconds[file]
    # The others are new, or take no time.
    for file in files - shards.keys():
        shards[file] = SHARDS[zlib.crc32(file.encode()) % len(SHARDS)]
    return {file: shards[file] for file in files}


def is_essential(nodeid: str) -> bool:
    return nodeid.startswith(tuple(ESSENTIAL.values()))


def pytest_addoption(parser):
    parser.addoption(
        "--shard",
        type=int,
        choices=SHARDS,
        help="run only this quarter of the test files",
    )
    parser.addoption(
        "--essential",
        action="store_true",
        help="run the promises and one end-to-end test of each component; with "
        "--shard, in addition to the shard",
    )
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


def select_tests(config, items, durations):
    """Deselects the tests that neither `--shard` nor `--essential` asks for."""
    shard = config.getoption("shard")
    essential = config.getoption("essential")
    if shard is None and not essential:
        return
    shards = assign_shards({split_id(item.nodeid)[0] for item in items}, durations)
    selected = []
    deselected = []
    for item in items:
        file, _ = split_id(item.nodeid)
        if shards[file] == shard or (essential and is_essential(item.nodeid)):
            selected.append(item)
        else:
            deselected.append(item)
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)


@pytest.hookimpl(trylast=True)  # after `-m` and `-k`
def pytest_collection_modifyitems(config, items):
    durations = read_durations()
    select_tests(config, items, durations)

    # A long file that started last would leave one worker running alone.
    seconds = collections.Counter()
    for file, function in {split_id(item.nodeid) for item in items}:
        seconds[file] += durations.get(file, {}).get(function, 0)
    items.sort(key=lambda item: -seconds[split_id(item.nodeid)[0]])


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
