"""The shards cover all tests, and `.ci/counter` rotates them."""

import collections
import re
import subprocess

import pytest

from tests.support import ROOT, shards

FILES = {str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")}


def test_every_file_has_one_shard_and_their_durations_are_equal():
    durations = shards.read_durations()
    assigned = {file: shards.find_shard(file) for file in FILES}
    assert set(assigned.values()) == set(shards.SHARDS)
    seconds = collections.Counter()
    for file, shard in assigned.items():
        seconds[shard] += sum(durations.get(file, {}).values())
    remedy = f"list new files under the shortest shard in tests/shards.json: {seconds}"
    assert min(seconds.values()) > 0.9 * max(seconds.values()), remedy


def test_shard_of_a_file_does_not_depend_on_the_selection():
    for shard, files in shards.read_shards().items():
        assert set(files) <= FILES, "rename or remove these in tests/shards.json"
        assert {shards.find_shard(file) for file in files} == {shard}
    assert shards.find_shard("tests/test_new.py") == 4


@pytest.mark.parametrize("component", shards.ESSENTIAL)
def test_essential_test_exists(component):
    file, function = shards.split_id(shards.ESSENTIAL[component])
    assert (ROOT / file).exists()
    if function:
        assert f"\ndef {function}" in (ROOT / file).read_text()


def test_stored_durations_keep_other_tests_and_drop_removed_ones():
    file = "tests/test_layout.py"
    name = "test_no_module_imports_a_test_module"
    old = {file: {name: 9, "test_removed": 5}, "tests/test_removed.py": {"test_a": 1}}
    assert shards.merge_durations(old, {}) == {file: {name: 9}}
    assert shards.merge_durations(old, {(file, name): 2.2}) == {file: {name: 2}}
    assert shards.merge_durations(old, {(file, name): 0.1}) == {}


def test_eight_counters_run_each_shard_with_both_versions_of_jax():
    script = (ROOT / ".ci/run").read_text()
    assignments = "\n".join(re.findall(r"^shard\w*=.*", script, re.MULTILINE))
    start = int((ROOT / ".ci/counter").read_text())
    runs = []
    for counter in range(start, start + 8):
        code = f"counter={counter}\n{assignments}\necho $shard $shard_on_newest"
        output = subprocess.check_output(["bash", "-c", code], text=True)
        runs.append(tuple(map(int, output.split())))
    assert {shard for shard, _ in runs[:4]} == set(shards.SHARDS)
    assert set(runs) == {(shard, x) for shard in shards.SHARDS for x in (0, 1)}
