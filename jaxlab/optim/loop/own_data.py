"""Rejects replicas whose labels differ, if their optimizer cannot correct for that.

Only labels show that cheaply: one integer or one-hot row for each example, in the first
few calls.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

CALLS = 8
"""The calls whose batches are compared. Reading them may wait for the device."""
MAX_ELEMENTS = 2**18
"""A larger array is no batch of labels that is cheap to read."""
MIN_SIGMAS = 8.0
"""The distance of chi-square from its mean under chance, in standard deviations."""
MIN_ASSOCIATION = 0.1
"""Cramér's V squared, less that of chance; it is 1 if no two replicas share a label."""


class LabelWatcher:
    """Collects each replica's labels in a step's first calls, and compares them."""

    def __init__(self, replicas: int) -> None:
        self.is_open = replicas > 1
        self._replicas = replicas
        self._calls = 0
        self._labels: dict[str, list[np.ndarray]] = {}

    def observe(self, names: Mapping[int, str], arrays: Sequence[Any]) -> None:
        """Takes a call's arrays, and by index the names of those that are its batch."""
        for index, name in names.items():
            vector = _read_labels(arrays[index])
            if vector is not None and len(vector) % self._replicas == 0:
                shards = vector.reshape(self._replicas, -1)
                self._labels.setdefault(name, []).append(shards)
        self._calls += 1
        if self._calls < CALLS:
            return
        for name, shards in self._labels.items():
            if differs_by_replica(np.concatenate(shards, axis=1)):
                raise ValueError(
                    f"the replicas get different values of {name}, as if each had its "
                    "own data, from which this optimizer may learn almost nothing: "
                    "shuffle the examples, use the defaults of compressed_gossip and "
                    "replicate_step, or "
                    "write optax.chain(jaxlab.optim.correct_drift("
                    f"axis_size={self._replicas}), tx)"
                )
        self.is_open = False
        self._labels = {}


def _read_labels(x: Any) -> np.ndarray | None:
    """Returns each example's class, if the array has labels that are cheap to read."""
    if isinstance(x, Tracer) or x.ndim not in (1, 2):
        return None
    if isinstance(x, jax.Array) and not x.is_fully_addressable:
        return None
    if not 0 < x.size <= MAX_ELEMENTS or jnp.issubdtype(x.dtype, jax.dtypes.extended):
        return None
    rows = np.array(x).reshape(len(x), -1)
    if rows.shape[1] == 1:
        return rows[:, 0] if jnp.issubdtype(x.dtype, jnp.integer) else None
    is_one_hot = (np.count_nonzero(rows, axis=1) == 1).all() and (
        rows.max(1) == 1
    ).all()
    return rows.argmax(1) if is_one_hot else None


def differs_by_replica(labels: np.ndarray) -> bool:
    """Returns whether the rows of [replicas, examples] have different distributions.

    It is Pearson's chi-square test. Unique values, such as indices, never differ.
    """
    replicas = len(labels)
    values, codes = np.unique(labels, return_inverse=True)
    rows = codes.reshape(labels.shape)
    counts = np.stack([np.bincount(row, minlength=len(values)) for row in rows])
    expected = counts.mean(axis=0)
    chi_square = ((counts - expected) ** 2 / expected).sum()
    degrees = (replicas - 1) * (len(values) - 1)
    excess = chi_square - degrees
    largest = labels.size * (min(replicas, len(values)) - 1)
    is_significant = excess > MIN_SIGMAS * (2 * degrees) ** 0.5
    return bool(is_significant and excess > MIN_ASSOCIATION * largest)
