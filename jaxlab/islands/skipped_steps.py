"""Advances an optimizer's counters when an island skips ahead.

`optax.MultiSteps` counts updates, and a schedule-free optimizer sums their weights.
Neither state records how much one step adds, so that is measured on the island's own
steps. Skipped steps are added up until that measurement exists, and are then applied.
With four steps per update, for example, nine skipped steps add two updates, and one
step is carried over. `advance_schedules` moves all other counters.
"""

import collections
import itertools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import chex
import jax
import numpy as np
import optax


def advance_schedules(state: optax.OptState, steps: chex.Numeric) -> optax.OptState:
    """Moves the schedules in an optimizer state forward by `steps`.

    A schedule reads a field named `count`, or a schedule-free optimizer's `step_count`.
    One that stands next to an average counts its terms instead, and stays. So does all
    within `optax.MultiSteps`, which counts in other units.
    """

    def has_count(node: object) -> bool:
        fields = getattr(node, "_fields", ())
        wrappers = optax.MultiStepsState | optax.contrib.ScheduleFreeState
        return "count" in fields or isinstance(node, wrappers)

    def advance(node: Any) -> Any:
        if not has_count(node) or isinstance(node, optax.MultiStepsState):
            return node
        node = node._make(advance_schedules(field, steps) for field in node)
        if {"mu", "nu", "ema", "m", "v", "avg_value"} & {*node._fields}:
            return node
        name = "count" if "count" in node._fields else "step_count"
        count = jax.tree.map(lambda n: n + steps, getattr(node, name))
        return node._replace(**{name: count})

    return jax.tree.map(advance, state, is_leaf=has_count)


class SkippedSteps:
    """Tracks, for each of those states, the skipped steps that are not yet applied."""

    def __init__(self) -> None:
        self._accumulators = collections.defaultdict(_Accumulator)
        self._averages = collections.defaultdict(_Average)
        self._has_searched = False
        self._age: int | None = None

    def restart(self, tree: Any, age: int) -> None:
        """Starts over with `tree`, a state that was taken from another island.

        That state is `age` steps old. The next call of `settle` advances its counters
        by `age` steps, and ignores its own argument `skipped`.
        """
        self._accumulators.clear()
        self._averages.clear()
        self._has_searched = False
        self.settle(tree, 0)
        self._age = age

    def settle(self, tree: Any, skipped: int) -> Any:
        """Returns `tree` with its counters advanced for the steps that were skipped.

        Call this after every step, with the number of steps that were `skipped` in it,
        which may be 0. If no counter changes, the result is `tree` itself. The call
        blocks until the counters of the tree's `MultiSteps` and schedule-free states
        have been computed.
        """
        if self._age is not None:
            skipped = self._age
            self._age = None
        if self._has_searched and not (self._accumulators or self._averages):
            return tree
        self._has_searched = True
        tree = _map_states(
            lambda index, state: self._accumulators[index].settle(state, skipped),
            tree,
            optax.MultiStepsState,
        )
        return _map_states(
            lambda index, state: self._averages[index].settle(state),
            tree,
            optax.contrib.ScheduleFreeState,
        )


@dataclass
class _Accumulator:
    """Advances the schedules within `optax.MultiSteps`."""

    owed: int = 0
    period: int = 0
    """The steps that the last update took, or 0 before the first."""
    mini_step: int = 0
    gradient_step: int | None = None

    def settle(self, state: optax.MultiStepsState, skipped: int) -> Any:
        gradient_step = _read(state.gradient_step)
        if gradient_step - 1 == self.gradient_step:
            self.period = self.mini_step + 1
        self.owed += skipped
        updates = self.owed // self.period if self.period else 0
        self.owed -= updates * self.period
        self.mini_step = _read(state.mini_step)
        self.gradient_step = gradient_step + updates
        if not updates:
            return state
        return state._replace(
            gradient_step=_add(state.gradient_step, updates),
            inner_opt_state=advance_schedules(state.inner_opt_state, updates),
        )


@dataclass
class _Average:
    """Gives skipped steps their weight in a schedule-free optimizer's average.

    The average takes the place of a decaying learning rate. Skipped steps weigh as much
    as the next own one, since the one before may have been in the warm-up.
    """

    owed: int = 0
    step_count: int | None = None
    weight_sum: float = 0.0

    def settle(self, state: optax.contrib.ScheduleFreeState) -> Any:
        step_count = _read(state.step_count)
        if self.step_count is not None:
            weight = _read(state.weight_sum) - self.weight_sum
            has_updated = weight > 0
            if has_updated and self.owed:
                weight_sum = _add(state.weight_sum, self.owed * weight)
                state = state._replace(weight_sum=weight_sum)
                self.owed = 0
            self.owed += step_count - self.step_count - has_updated
        self.step_count = step_count
        self.weight_sum = _read(state.weight_sum)
        return state


def _map_states(function: Callable[[int, Any], Any], tree: Any, kind: type) -> Any:
    """Maps over the numbered nodes of a type; returns `tree` if none has changed."""
    nodes, treedef = jax.tree.flatten(tree, is_leaf=lambda x: isinstance(x, kind))
    index = itertools.count()
    new = [function(next(index), x) if isinstance(x, kind) else x for x in nodes]
    is_unchanged = all(a is b for a, b in zip(nodes, new, strict=True))
    return tree if is_unchanged else treedef.unflatten(new)


def _read(counter: Any) -> Any:
    """Returns the number in a counter, which NNX boxes and `pmap` repeats."""
    (value,) = jax.tree.leaves(counter)
    return np.asarray(value).item(0)


def _add(counter: Any, amount: int | float) -> Any:
    return jax.tree.map(lambda x: x + amount, counter)
