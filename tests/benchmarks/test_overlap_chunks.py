"""Tests the arithmetic in the output of `benchmarks.overlap.chunks`, at a tiny size."""

import json
import sys

import pytest

from tests.support import ROOT, forked

SMALL = "--rows 64 --width 32 --hidden 64 --size 2 --rounds 1 --repeats 1".split()


def run_benchmark(*arguments):
    return forked.run(
        [sys.executable, "-m", "benchmarks.overlap.chunks", *arguments],
        capture_output=True,
        text=True,
        timeout=300,
        cwd=ROOT,
    )


@pytest.mark.slow
def test_reports_every_block_count_and_both_choices():
    result = run_benchmark(*SMALL)
    assert result.returncode == 0, result.stderr
    report = json.loads(result.stdout)
    assert report["options"]["rows"] == 64 and report["platform"] == "cpu"
    rows = {(r["product"], r["blocks"]): r for r in report["products"]}
    assert rows.keys() == {(p, b) for p in ("up", "down") for b in (1, 2, 4, 8)}
    for (product, blocks), row in rows.items():
        median, fastest, slowest = row["seconds"]
        assert (
            0 < fastest <= median <= slowest and row["rows_of_a_block"] == 64 // blocks
        )
        unsplit = rows[product, 1]["seconds"][0]
        assert abs(row["efficiency"] - unsplit / median) < 1e-9
        assert row["predicted_seconds"] > 0
    rates = [2 * 64 * 32 * 32 / rows[p, 1]["seconds"][0] for p in ("up", "down")]
    assert abs(report["measured"]["peak"] / (sum(rates) / 2) - 1) < 1e-9
    assert len(report["choices"]) == 4
    for choice in report["choices"]:
        ours, theirs = choice["predicted"], choice["with_what_was_measured"]
        assert ours["mode"] == theirs["mode"] == "plain"  # XLA on CPU overlaps nothing
        assert choice["agree"]


@pytest.mark.slow
def test_indivisible_sizes_give_a_one_line_error():
    result = run_benchmark("--rows", "100", "--width", "32", "--hidden", "64")
    assert result.returncode == 1 and not result.stdout
    assert "--rows 100 must divide by 4 x --size 8" in result.stderr.splitlines()[-1]
