"""Configuration of a training job that runs as an island."""

import socket
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from jaxlab.config_json import REMOVED_ISLAND_FIELDS
from jaxlab.errors import ConfigError

if TYPE_CHECKING:
    import optax

    from jaxlab.strategies.base import Strategy


@dataclass(frozen=True)
class Island:
    """Trains one model with other independent jobs (islands), asynchronously.

    All islands need the same model, seed, optimizer and steps; their data, batch size
    and devices may differ. They exchange by streaming gossip, which has nothing to
    tune.
    """

    name: str = ""
    """unique name of this island; empty: the hostname"""
    rendezvous: str = "runs/islands"
    """rendezvous store for peer discovery: a shared directory or redis://HOST:PORT"""
    address: str = "127.0.0.1"
    """address at which peers reach this host, as HOST or HOST:PORT; for a port that is
    forwarded to a cloud host or into a container, HOST:PORT:LOCAL_PORT"""
    key: str = ""
    """path of the group's key file; empty: islands.key in the rendezvous directory"""
    relay: str = ""
    """for a host behind NAT or a firewall: HOST or HOST:PORT of a relay that all
    islands can reach (`jaxlab islands relay`)"""
    may_differ: tuple[str, ...] = ()
    """hyperparameters that may differ from other islands', such as `optimizer.lr
    steps`; any other difference is rejected"""
    max_mbit: float = 0.0
    """the most that this island uploads, in Mbit/s; 0: no limit"""

    def count_state_bytes(self, params: Any) -> int:
        """Returns a device's bytes of state outside the train state, at the most."""
        from jaxlab.islands.streaming.arrays import count_device_bytes

        return count_device_bytes(params)

    def resolved_name(self) -> str:
        """Returns `name`, or the short hostname if it is empty."""
        return self.name or socket.gethostname().partition(".")[0]

    def replicas(
        self,
        tx: "optax.GradientTransformation",
        mesh: object,
        seed: int,
        saved: int | None = None,
    ) -> "Strategy":
        """Returns the island training strategy, with the inner optimizer `tx`.

        The other arguments are unused: all devices train one replica, a checkpoint
        holds only that one, and islands are paired at run time. Raises ConfigError if
        a setting is out of range.
        """
        from jaxlab.islands.streaming.member import IslandStrategy

        self.check()
        return IslandStrategy(tx, settings=self)

    def check(self) -> None:
        """Raises ConfigError if a setting is out of range."""
        if not self.max_mbit >= 0:
            raise ConfigError(
                f"island.max_mbit is {self.max_mbit}, and must be positive, or 0 for "
                "no limit"
            )


def reject_removed(field: str, spelling: str) -> None:
    """Raises ConfigError for a setting of exchanges in rounds, given as `spelling`."""
    if field in REMOVED_ISLAND_FIELDS:
        raise ConfigError(
            f"{spelling} no longer exists, since all islands use streaming gossip: "
            "remove it; an island that exchanged in rounds resumes without it"
        )
