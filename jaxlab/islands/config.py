"""Configuration of a training job that runs as an island."""

import socket
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

from jaxlab.errors import ConfigError
from jaxlab.system.auto import AutoFields, auto_field, find_auto_defaults, is_auto

if TYPE_CHECKING:
    import optax

    from jaxlab.strategies.base import Strategy


ROUND_FIELDS = (
    "inner_steps",
    "fragments",
    "delay",
    "comm_dtype",
    "outer_lr",
    "momentum",
    "gamma",
    "nesterov",
    "exchange_inner",
)
"""The fields of `Island` that configure exchanges in rounds."""


@dataclass(frozen=True)
class Island(AutoFields):
    """Trains one model with other independent jobs (islands), asynchronously.

    All islands need the same model, seed, optimizer, steps and exchange settings; their
    data, batch size and devices may differ. By default they use streaming gossip, which
    has nothing to tune. Setting a field for rounds selects exchanges in rounds instead.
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
    inner_steps: int = auto_field(50)
    """for rounds: local steps between two exchanges of a parameter (H)"""
    fragments: int = auto_field(1)
    """for rounds: number of parameter fragments, exchanged in turn to lower peak
    bandwidth (as in Streaming DiLoCo)"""
    delay: int = auto_field(5)
    """for rounds: training steps that overlap with an exchange; 0: exchanges block"""
    comm_dtype: Literal["float32", "bfloat16", "int8"] = auto_field("int8")
    """for rounds: communication dtype; error feedback adds the quantization error to
    the next message"""
    outer_lr: float = auto_field(0.7)
    """for rounds: outer learning rate, which scales the pair's mean parameter change
    since their last exchange; 1: the full change"""
    momentum: float = auto_field(0.5)
    """for rounds: outer momentum, the fraction of an outer update that the next one
    repeats"""
    gamma: float | None = None
    """for rounds: gossip strength, with which an exchange pulls the pair's parameters
    together; None: equal to outer_lr"""
    nesterov: bool = False
    """for rounds: use Nesterov momentum in the outer step"""
    exchange_inner: tuple[str, ...] = ()
    """for rounds: optimizer state fields that are also averaged in an exchange, such as
    `mu nu` for Adam's moments"""
    relay: str = ""
    """for a host behind NAT or a firewall: HOST or HOST:PORT of a relay that all
    islands can reach (`jaxlab islands relay`)"""
    may_differ: tuple[str, ...] = ()
    """hyperparameters that may differ from other islands', such as `optimizer.lr
    steps`; any other difference is rejected"""
    exchange: Literal["streaming", "rounds"] = auto_field("streaming")
    """streaming: send one-bit fragments whenever the link is free; rounds: average with
    one peer every inner_steps. The default is rounds if a field for them is set, or if
    the run folder or a live peer uses them"""
    max_mbit: float = 0.0
    """for streaming: the most that this island uploads, in Mbit/s; 0: no limit"""

    def __post_init__(self) -> None:
        if not is_auto(self, "exchange"):
            return
        # The marks distinguish a default from the same value that was set on purpose.
        is_set = not all(is_auto(self, name) for name in find_auto_defaults(Island))
        if is_set or self._list_changed():
            object.__setattr__(self, "exchange", "rounds")

    @property
    def is_streaming(self) -> bool:
        """Whether the island uses streaming gossip."""
        return self.exchange == "streaming"

    def should_join_rounds(self) -> bool:
        """Returns whether it streams only by default, and a live peer uses rounds."""
        from jaxlab.islands.transport.connect import has_peers_in_rounds

        is_default = self.is_streaming and is_auto(self, "exchange")
        return is_default and not self.max_mbit and has_peers_in_rounds(self.rendezvous)

    def with_rounds_of(self, other: "Island") -> "Island":
        """Returns this island with another's exchanges in rounds."""
        values = {name: getattr(other, name) for name in ROUND_FIELDS}
        return replace(self, exchange="rounds", **values)

    def count_state_bytes(self, params: Any) -> int:
        """Returns a device's bytes of state outside the train state, at the most."""
        from jaxlab.islands.streaming.arrays import count_device_bytes

        return count_device_bytes(params) if self.is_streaming else 0

    def resolved_name(self) -> str:
        """Returns `name`, or the short hostname if it is empty."""
        return self.name or socket.gethostname().partition(".")[0]

    def outer_kwargs(self) -> dict[str, Any]:
        """Returns the outer step's keyword arguments for `optim.islands`."""
        is_exact = self.comm_dtype == "float32"
        return {
            "outer_lr": self.outer_lr,
            "momentum": self.momentum,
            "gamma": self.gamma,
            "nesterov": self.nesterov,
            "wire_dtype": None if is_exact else self.comm_dtype,
            "error_feedback": not is_exact,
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
        """Raises ConfigError if the settings of the exchanges are inconsistent."""
        if self.exchange not in ("streaming", "rounds"):
            raise ConfigError(
                f"island.exchange is {self.exchange!r}, and must be streaming or rounds"
            )
        if not self.max_mbit >= 0:
            raise ConfigError(
                f"island.max_mbit is {self.max_mbit}, and must be positive, or 0 for "
                "no limit"
            )
        if self.is_streaming and (changed := self._list_changed()):
            raise ConfigError(
                f"island.{changed[0]} is for exchanges in rounds, but island.exchange "
                "is streaming: remove it, or pass --island.exchange rounds"
            )
        if self.max_mbit and not self.is_streaming:
            raise ConfigError(
                "island.max_mbit is for streaming gossip, but this island exchanges in "
                "rounds: remove it, or raise --island.inner-steps to send less"
            )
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

    def _list_changed(self) -> list[str]:
        """Returns the fields for rounds that differ from their defaults."""
        values = {name: getattr(self, name) for name in ROUND_FIELDS}
        values["exchange_inner"] = tuple(self.exchange_inner)
        return [name for name, x in values.items() if x != getattr(Island, name)]
