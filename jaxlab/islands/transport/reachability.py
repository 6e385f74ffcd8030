"""Detects that a peer or the rendezvous store is unreachable, without I/O or a clock.

A lease shows that a peer is alive, but not that packets arrive. So islands ping each
other, and an answer proves both directions. Silence is counted in pings rather than in
seconds, so that a pause of this host is not taken for an outage.
"""

import dataclasses
import math
from collections.abc import Callable, Collection

from jaxlab.islands.membership.leases import RENEWALS_PER_TERM, Lease
from jaxlab.islands.transport.messages import Ack, Outbox, Packet, Ping, Pong

FIRST_CONTACT_PINGS = RENEWALS_PER_TERM
"""Unanswered pings after which a new peer is reported: one term of a lease."""
LOST_CONTACT_PINGS = RENEWALS_PER_TERM + 3
"""Unanswered pings after which a peer that once answered is reported. If the peer has
died, its lease expires before that."""
STORE_PINGS = RENEWALS_PER_TERM
"""Pings without a read of the store, after which that is reported."""


@dataclasses.dataclass
class _Link:
    """The state of the connection with a live peer."""

    lease: Lease
    is_reached: bool = False
    unanswered: int = 0
    """Pings since its last answer."""
    silent: float = math.inf
    """Pings since its last packet of any kind."""


class Reachability:
    """Decides when to ping, and warns once of each outage and of its end.

    The end is a warning too, so that it is visible wherever the outage was.

    Attributes:
        reached: the IDs of the live peers that answer; replaced, never changed.
    """

    def __init__(self, warn: Callable[[str], object]) -> None:
        self.reached: frozenset[str] = frozenset()
        self._own: Lease
        self._warn = warn
        self._links: dict[str, _Link] = {}
        self._reported: set[str] = set()
        """The names of the peers whose outage has been reported."""
        self._next_ping = math.inf
        self._store_misses = 0
        self._store_error = ""

    def start(self, own: Lease) -> None:
        """Starts to ping, once the island has its lease."""
        self._own = own
        self._next_ping = -math.inf

    def add_peer(self, lease: Lease) -> Outbox:
        """Returns the first ping for a new peer."""
        self._links[lease.name] = _Link(lease)
        return [(lease.name, Ping())]

    def remove_peer(self, name: str) -> None:
        """Forgets a peer that has left or died."""
        del self._links[name]
        self._update_reached()

    def record_store_read(self, expired: Collection[str]) -> None:
        """Records a read, which shows that the `expired` islands died unannounced."""
        if self._store_misses > STORE_PINGS:
            self._report("reaches the rendezvous store again")
        self._store_misses = 0
        self._store_error = ""
        for name in sorted(self._links.keys() & expired):
            self._reported.add(name)
            self._report(
                f"has lost island {name}, which no longer renews its lease: restart "
                f"it, or check the network of {self._links[name].lease.host}"
            )

    def record_store_error(self, error: str) -> None:
        """Keeps the cause of a failed read, for the warning if the outage lasts."""
        self._store_error = error

    def handle_packet(self, name: str, packet: Packet) -> Outbox:
        """Records any packet from a live peer, and returns the answers to a ping."""
        link = self._links[name]
        link.silent = 0
        if isinstance(packet, Ping):
            # A new peer has dropped the pings that came before it read the store.
            answers = [Pong()] if link.is_reached else [Pong(), Ping()]
            return [(name, answer) for answer in answers]
        if isinstance(packet, Pong | Ack):  # on a full link, a pong may be late
            link.unanswered = 0
            if not link.is_reached:
                link.is_reached = True
                self._update_reached()
            if name in self._reported:
                self._reported.remove(name)
                self._report(f"reaches island {name} again")
        return []

    def tick(self, now: float) -> Outbox:
        """Returns the pings that are due, and warns of what has been silent."""
        if now < self._next_ping:
            return []
        self._next_ping = now + self._own.term / RENEWALS_PER_TERM
        if self._store_misses == STORE_PINGS:
            self._report(
                "cannot reach the rendezvous store, so it finds no new peers, and "
                f"others may drop it ({self._store_error or 'no answer'}): restore the "
                "store or the network, and the island reconnects"
            )
        self._store_misses += 1
        # On a slow link, pings beside acknowledged exchanges would be a waste.
        quiet = [name for name, link in self._links.items() if link.unanswered]
        for name, link in self._links.items():
            self._check_link(name, link)
            link.unanswered += 1
            link.silent += 1
        return [(name, Ping()) for name in quiet]

    def _check_link(self, name: str, link: _Link) -> None:
        limit = LOST_CONTACT_PINGS if link.is_reached else FIRST_CONTACT_PINGS
        if link.unanswered != limit:
            return
        link.is_reached = False
        self._update_reached()
        self._reported.add(name)
        # If its packets arrive, this island's own address works.
        suspects = [link.lease] if link.silent < limit else [link.lease, self._own]
        checks = " and ".join(dict.fromkeys(map(_describe_check, suspects)))
        remedy = f"check {checks}"
        if not all(lease.relayed for lease in suspects):
            remedy += "; correct --island.address or the firewall, or use a relay"
        self._report(f"cannot reach island {name}, so they do not exchange: {remedy}")

    def _update_reached(self) -> None:
        links = self._links.values()
        self.reached = frozenset(link.lease.id for link in links if link.is_reached)

    def _report(self, text: str) -> None:
        self._warn(f"island {self._own.name} {text}")


def _describe_check(lease: Lease) -> str:
    """Returns what must hold for packets to arrive at an island."""
    address = lease.address.removeprefix("tcp://")
    if lease.relayed:
        return f"that the relay at {address} runs and that both reach it"
    return f"that {lease.name} accepts connections at {address}"
