"""Configuration of a training job that runs as an island."""

import socket
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from jaxlab.errors import ConfigError

if TYPE_CHECKING:
    import optax

    from jaxlab.strategies.base import Strategy


@dataclass(frozen=True)
class Island:
    """Trains one model with other independent jobs (islands), asynchronously.

    All islands need the same model, seed, optimizer, steps and exchange settings; their
    data, batch size and devices may differ.
    """

    name: str = ""
    """unique name of this island; empty: the hostname"""
    rendezvous: str = "runs/islands"
    """rendezvous store for peer discovery: a shared directory or redis://HOST:PORT"""
    address: str = "127.0.0.1"
    """address at which peers reach this host, as HOST or HOST:PORT"""
    key: str = ""
    """path of the group's key file; empty: islands.key in the rendezvous directory"""
    inner_steps: int = 50
    """local steps between two exchanges of a parameter (H)"""
    fragments: int = 1
    """number of parameter fragments, exchanged in turn to lower peak bandwidth (as in
    Streaming DiLoCo)"""
    delay: int = 5
    """training steps that overlap with an exchange; 0: exchanges block"""
    comm_dtype: Literal["float32", "bfloat16", "int8"] = "int8"
    """communication dtype; error feedback adds the quantization error to the next
    message"""
    outer_lr: float = 0.7
    """outer learning rate: scales the pair's mean parameter change since their last
    exchange; 1: the full change"""
    momentum: float = 0.5
    """outer momentum: the fraction of an outer update that the next one repeats"""
    gamma: float | None = None
    """gossip strength: how strongly an exchange pulls the pair's parameters together;
    None: equal to outer_lr"""
    nesterov: bool = False
    """use Nesterov momentum in the outer step"""
    exchange_inner: tuple[str, ...] = ()
    """optimizer state fields that are also averaged in an exchange, such as `mu nu` for
    Adam's moments"""
    relay: str = ""
    """for a host behind NAT or a firewall: HOST or HOST:PORT of a relay that all
    islands can reach (`jaxlab islands relay`)"""
    may_differ: tuple[str, ...] = ()
    """hyperparameters that may differ from other islands', such as `optimizer.lr
    steps`; any other difference is rejected"""

    def resolved_name(self) -> str:
        """Returns `name`, or the short hostname if it is empty."""
        return self.name or socket.gethostname().partition(".")[0]

    def outer_kwargs(self) -> dict[str, Any]:
        """Returns the outer step's keyword arguments for `optim.islands`."""
        return {
            "outer_lr": self.outer_lr,
            "momentum": self.momentum,
            "gamma": self.gamma,
            "nesterov": self.nesterov,
            "wire_dtype": None if self.comm_dtype == "float32" else self.comm_dtype,
            "error_feedback": self.comm_dtype != "float32",
            "exchange_inner": self.exchange_inner,
        }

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
        the settings are inconsistent or make the outer step unstable.
        """
        from jaxlab.islands.member import island_strategy

        self.check()
        return island_strategy(self, tx)

    def check(self) -> None:
        """Raises ConfigError if the schedule of the exchanges is inconsistent."""
        if not 1 <= self.fragments <= self.inner_steps:
            raise ConfigError(
                f"island.fragments is {self.fragments}, and must be at least 1 and at "
                f"most island.inner_steps, {self.inner_steps}"
            )
        if not 0 <= self.delay < self.inner_steps:
            raise ConfigError(
                f"island.delay is {self.delay}, and must be at least 0 and less than "
                f"island.inner_steps, {self.inner_steps}"
            )
