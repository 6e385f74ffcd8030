"""`Copies`, the released form of a strategy: a named tuple of functions.

A `Copies` also implements `Strategy`, so optimizer configs that return one still train.
"""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

from jaxlab.strategies.base import DataParallel, NoPeers, Strategy


@contextlib.contextmanager
def nobody(made: Any, stored: Any, description: Any, say: Any) -> Iterator[NoPeers]:
    """Yields the peers of a job that trains alone."""
    yield NoPeers()


class _PeerSync:
    """Implements `PeerSync` with an object that has the methods of `Others`."""

    def __init__(self, others: Any) -> None:
        self._others = others
        self.initial_state = others.joined
        self.sync = others.after

    @property
    def data_offset(self) -> float:
        return self._others.turn


class Copies(NamedTuple):
    """The members of `Strategy` under their released names."""

    tx: Any
    outer: Any
    replicate: Callable[..., Any]
    lay_out: Callable[..., Any]
    step: Callable[..., Any]
    mean: Callable[..., Any]
    evaluation: Callable[..., Any]
    resize: Callable[..., Any]
    exchanged: Callable[..., Any]
    compared: Callable[..., Any]
    others: Callable[..., Any] = nobody

    @contextlib.contextmanager
    def open_peers(self, *arguments: Any) -> Iterator[_PeerSync]:
        """See `Strategy.open_peers`."""
        with self.others(*arguments) as others:
            yield _PeerSync(others)


_FIELDS = {
    "replicate_shardings": "lay_out",
    "make_step": "step",
    "make_merge": "mean",
    "make_replica_eval": "evaluation",
    "step_metrics": "exchanged",
    "eval_metrics": "compared",
}
for _method, _field in _FIELDS.items():
    setattr(Copies, _method, getattr(Copies, _field))


def to_copies(strategy: Strategy) -> Copies:
    """Returns a strategy in the released form."""
    shared = {name: getattr(strategy, name) for name in ("replicate", "resize")}
    renamed = {field: getattr(strategy, method) for method, field in _FIELDS.items()}

    def step(gradient: Any, shapes: Any, by_hand: bool, **options: Any) -> Any:
        return strategy.make_step(gradient, shapes, by_hand, **options)

    def others(made: Any, stored: Any, description: Any, say: Any) -> Any:
        return strategy.open_peers(made, stored, description, say)

    renamed["step"] = step
    return Copies(strategy.tx, strategy.outer, others=others, **shared, **renamed)


def one_model(tx: Any) -> Copies:
    """Returns `DataParallel` in the released form."""
    return to_copies(DataParallel(tx))


def apart(tx: Any, mesh: Any, outer: dict[str, Any], routing: str = "fixed") -> Copies:
    """Returns `LocalSGD` in the released form."""
    from jaxlab.strategies.local_sgd import make_local_sgd

    return to_copies(make_local_sgd(tx, mesh, outer, routing))


def others(made: Any, description: Any, say: Any) -> Any:
    """Connects a program to other jobs that train the same model."""
    from jaxlab.training.restore import to_checkpoint

    strategy = made.strategy
    connect = strategy.others if isinstance(strategy, Copies) else strategy.open_peers
    return connect(made, partial(to_checkpoint, made), description, say)
