"""Computes a statistic of rows with each group left out in turn, in O(n log n).

The statistics are those of `experimentation.row_files`, which defines them plainly.
Dimensions: n rows, g groups, m mentions of a class, c cells (a class within a group).
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np


class Jackknife(NamedTuple):
    """A statistic of all rows, and its leave-one-group-out values."""

    value: float
    without_g: np.ndarray
    """The statistic of the other groups' rows; not finite where it is undefined."""
    fraction_g: np.ndarray
    """Each group's fraction of the rows' weight."""


class _Rows:
    """Weighted rows in groups. Results have g + 1 entries: the last omits no group."""

    def __init__(self, columns: Mapping[str, Any]) -> None:
        self.columns = {k: np.asarray(v, np.float64) for k, v in columns.items()}
        size = len(next(iter(columns.values())))
        self.group_n = np.asarray(columns.get("group", np.arange(size)), np.int64)
        self.weight_n = self.columns.get("weight", np.ones(size))
        self.groups = int(self.group_n.max()) + 1

    def sum_within(self, x_n: np.ndarray | float) -> np.ndarray:
        """Returns the weighted sum within each group."""
        return np.bincount(self.group_n, self.weight_n * x_n, self.groups + 1)

    def sum(self, x_n: np.ndarray | float) -> np.ndarray:
        """Returns the weighted sum outside each group."""
        within = self.sum_within(x_n)
        return within.sum() - within

    def mean(self, x_n: np.ndarray) -> np.ndarray:
        """Returns the weighted mean outside each group."""
        return self.sum(x_n) / self.sum(1.0)


def leave_groups_out(statistic: str, columns: Mapping[str, Any]) -> Jackknife:
    """Returns the jackknife of `row_files.Columns`; without groups, each row is one."""
    rows = _Rows(columns)
    with np.errstate(invalid="ignore", divide="ignore", over="ignore"):
        values = _FORMULAS[statistic](rows)
    weight_g = rows.sum_within(1.0)[:-1]
    return Jackknife(float(values[-1]), values[:-1], weight_g / weight_g.sum())


def _mean(rows: _Rows) -> np.ndarray:
    return rows.mean(rows.columns["value"])


def _mse(rows: _Rows) -> np.ndarray:
    return rows.mean((rows.columns["target"] - rows.columns["prediction"]) ** 2)


def _r2(rows: _Rows) -> np.ndarray:
    target_n = rows.columns["target"]
    # Centering keeps E[x^2] - E[x]^2 from cancelling when the mean is large.
    centered_n = target_n - np.average(target_n, weights=rows.weight_n)
    variance = rows.mean(centered_n**2) - rows.mean(centered_n) ** 2
    # What is left of a zero variance is roundoff.
    return np.where(variance > 1e-12 * variance[-1], 1 - _mse(rows) / variance, np.nan)


def _auc(rows: _Rows) -> np.ndarray:
    """Returns the AUC with each group left out in turn, and last that of all rows.

    It counts the correctly ranked pairs of a positive and a negative row once. For each
    group, it then subtracts the pairs that include a row of that group.
    """
    # AUC is the fraction of those pairs that are ranked correctly, with ties as half.
    positive_n = rows.columns["target"]
    negative_n = 1 - positive_n
    rank_n = np.unique(rows.columns["prediction"], return_inverse=True)[1]
    wins_n = positive_n * _sum_below(rank_n, rows.weight_n * negative_n)
    losses_n = negative_n * _sum_below(-rank_n, rows.weight_n * positive_n)

    # A pair within one group is among its wins and its losses, and must count once.
    negatives = rows.sum_within(negative_n)
    in_earlier_groups_n = (np.cumsum(negatives) - negatives)[rows.group_n]
    key_n = rows.group_n * len(rank_n) + rank_n
    below_n = _sum_below(key_n, rows.weight_n * negative_n) - in_earlier_groups_n
    wins = rows.sum(wins_n) - rows.sum_within(losses_n - positive_n * below_n)
    return wins / (rows.sum(positive_n) * rows.sum(negative_n))


def _sum_below(key_n: np.ndarray, weight_n: np.ndarray) -> np.ndarray:
    """Returns for each row the weight of lower keys, plus half that of equal keys."""
    index_n = np.unique(key_n, return_inverse=True)[1]
    by_key = np.bincount(index_n, weight_n)
    return (np.cumsum(by_key) - by_key / 2)[index_n]


def _score_f1(hits: np.ndarray, mentions: np.ndarray) -> np.ndarray:
    """Returns F1 from true positives, and the count among targets and predictions."""
    return np.where(mentions > 0, 2 * hits / mentions, 0.0)


def _f1(rows: _Rows) -> np.ndarray:
    target_n = rows.columns["target"]
    prediction_n = rows.columns["prediction"]
    return _score_f1(
        rows.sum(target_n * prediction_n), rows.sum(target_n + prediction_n)
    )


def _macro_f1(rows: _Rows) -> np.ndarray:
    """Updates only the classes that occur in a group; there may be thousands."""
    target_n = rows.columns["target"].astype(np.int64)
    prediction_n = rows.columns["prediction"].astype(np.int64)
    # Each row mentions two classes, and each mention of a hit counts half.
    class_m = np.concatenate([target_n, prediction_n])
    weight_m = np.tile(rows.weight_n, 2)
    hit_m = weight_m * np.tile(target_n == prediction_n, 2) / 2
    classes = class_m.max() + 1
    key_m = np.tile(rows.group_n, 2) * classes + class_m
    cell_c, index_m = np.unique(key_m, return_inverse=True)
    group_c, class_c = np.divmod(cell_c, classes)

    def sum_outside(x_m: np.ndarray | None) -> np.ndarray:
        return np.bincount(class_m, x_m)[class_c] - np.bincount(index_m, x_m)

    scores = _score_f1(np.bincount(class_m, hit_m), np.bincount(class_m, weight_m))
    change_c = _score_f1(sum_outside(hit_m), sum_outside(weight_m)) - scores[class_c]
    changes = np.bincount(group_c, change_c, rows.groups + 1)
    # A class that occurs only in the omitted group leaves the average.
    vanished = np.bincount(group_c, sum_outside(None) == 0, rows.groups + 1)
    return (scores.sum() + changes) / (len(np.unique(class_m)) - vanished)


_FORMULAS: dict[str, Callable[[_Rows], np.ndarray]] = {
    "mean": _mean,
    "weighted_mean": _mean,
    "perplexity": lambda rows: np.exp(_mean(rows)),
    "rmse": lambda rows: np.sqrt(_mse(rows)),
    "r2": _r2,
    "auc": _auc,
    "f1": _f1,
    "macro_f1": _macro_f1,
}
