"""The training strategy of an island, by streaming gossip or by exchanges in rounds.

Each method has a module `member`, with the functions `wrap_optimizer` and
`open_member`. The latter yields the run's `PeerSync`.
"""

import contextlib
import dataclasses
from types import ModuleType
from typing import Any

import optax

from jaxlab.islands.rounds import member as rounds
from jaxlab.islands.streaming import member as streaming
from jaxlab.strategies.base import DataParallel, NoPeers


@dataclasses.dataclass(frozen=True, kw_only=True)
class IslandStrategy(DataParallel):
    """Data parallelism within the job, and gossip with other jobs between steps."""

    settings: Any

    def open_peers(self, *arguments: Any) -> contextlib.AbstractContextManager[NoPeers]:
        """Joins the group of islands; see `Strategy.open_peers`."""
        return _choose_method(self.settings).open_member(self.settings, *arguments)


def island_strategy(settings: Any, tx: optax.GradientTransformation) -> IslandStrategy:
    """Returns the strategy for an `Island` config and the inner optimizer `tx`.

    Raises ConfigError if the outer step's hyperparameters are invalid or unstable.
    """
    tx = _choose_method(settings).wrap_optimizer(settings, tx)
    return IslandStrategy(tx, settings=settings)


def _choose_method(settings: Any) -> ModuleType:
    return streaming if settings.is_streaming else rounds
