"""Tests the cache of the benchmarks' finished runs."""

from benchmarks.noloco.support.cache import load_or_run


def test_finished_runs_are_not_repeated(tmp_path):
    results = iter(range(3))
    values = [load_or_run(str(tmp_path), {"x": x}, results.__next__) for x in "aba"]
    assert values == [0, 1, 0]
