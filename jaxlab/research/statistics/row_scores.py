"""Loads the rows that a plan's runs evaluated, and pairs them across its arms."""

import functools
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jaxlab.research.statistics import grouped, hypothesis_tests
from jaxlab.research.statistics.jackknife import Jackknife, leave_groups_out
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import ToolError

Record = Mapping[str, Any]
"""A result's `row_scores`; see `row_files.convert_row_scores`. Runs of 0.4.0 and before
have neither `statistic` nor `groups`."""


def contrast_rows(
    workspace: Workspace,
    comparisons: Sequence[Mapping[str, Any]],
    runs: Mapping[str, Sequence[str]],
    records: Mapping[str, Record],
    shared: Record,
) -> dict[str, np.ndarray | grouped.GroupedSample]:
    """Returns each comparison's differences, which are NaN where rows do not pair.

    For a mean of independent rows they are float64[seeds, rows].

    Args:
        workspace: the study.
        comparisons: a plan's comparisons.
        runs: its runs by arm, in seed order.
        records: those of the runs that succeeded, by run.
        shared: the result of `analysis.describe_rows`.
    """
    for run, record in records.items():
        if workspace.ref(_path(run)).sha256 != record["sha256"]:
            raise ToolError(f"{_path(run)} was changed after the run ended")

    if not is_resampled(shared):
        missing = [math.nan] * shared.get("count", 1)
        scores = {run: workspace.read_json(_path(run)) for run in records}
        table = {
            arm: np.array([scores.get(run, missing) for run in runs[arm]])
            for arm in runs
        }
        contrast = hypothesis_tests.contrast
        return {c["name"]: contrast(table, c["weights"]) for c in comparisons}

    missing_g = np.full(shared["groups"] or shared["count"], math.nan)
    failed = Jackknife(math.nan, missing_g, missing_g)
    loaded = {
        run: _load_jackknife(workspace.root, run, record["statistic"], record["sha256"])
        for run, record in records.items()
    }
    by_arm = {arm: [loaded.get(run, failed) for run in runs[arm]] for arm in runs}
    return {c["name"]: grouped.contrast_runs(by_arm, c["weights"]) for c in comparisons}


def is_resampled(record: Record) -> bool:
    """Returns whether rows get the test of `grouped`, and not the t-test."""
    return bool(record.get("groups")) or record.get("statistic", "mean") != "mean"


@functools.lru_cache(64)  # a paper asks for each verdict many times
def _load_jackknife(root: Path, run: str, statistic: str, sha256: str) -> Jackknife:
    """Returns the jackknife of a run's rows; their hash is only a cache key."""
    return leave_groups_out(statistic, Workspace(root).read_json(_path(run)))


def _path(run: str) -> str:
    return f"runs/{run}/row_scores.json"
