"""Keeps the Python integers among the arguments of a step that has no `jit`.

Such a step may use an integer as a size or as the length of a loop. But each value then
needs a program of its own, which a step counter cannot afford.
"""

from collections.abc import Callable
from typing import Any

import jax

from jaxlab.optim.replicas import numbers_to_arrays


class Integers:
    """Traces an integer only once it has changed, and only if the step allows that."""

    def __init__(self) -> None:
        self._first: dict[jax.tree_util.KeyPath, int] = {}
        self._is_traced: dict[jax.tree_util.KeyPath, bool] = {}
        """The decision for each integer that has changed."""

    def convert(self, values: Any, can_trace: Callable[[Any], bool]) -> Any:
        """Returns the arguments with arrays in place of the numbers that are traced.

        Args:
            values: the arguments of a call.
            can_trace: returns whether the step accepts such a result.
        """
        for path, x in jax.tree.leaves_with_path(values):
            if not isinstance(x, int) or path in self._is_traced:
                continue
            if x != self._first.setdefault(path, x):
                self._is_traced[path] = True
                self._is_traced[path] = can_trace(self._to_arrays(values))
        return self._to_arrays(values)

    def _to_arrays(self, values: Any) -> Any:
        def is_kept(path: jax.tree_util.KeyPath, x: Any) -> bool:
            is_untraced = isinstance(x, int) and not self._is_traced.get(path)
            return is_untraced or isinstance(x, bool)

        return numbers_to_arrays(values, is_kept)
