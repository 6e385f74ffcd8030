"""Leases: the records by which islands announce themselves and detect failures.

Each island renews its lease several times per `term`. Host clocks differ, so timestamps
are never compared: a lease is alive if the reader saw it change within the term, by the
reader's own clock. Leases do not age while the store is unavailable.
"""

import json
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jaxlab.islands.membership.profiles import Profile
from jaxlab.islands.membership.rendezvous import RendezvousStore

PROTOCOL_VERSION = 3
"""Version of the network protocol; peers with another version are rejected."""
RENEWALS_PER_TERM = 5
RETENTION_TERMS = 100
"""Terms after which a dead island's lease is deleted."""


class Lease(NamedTuple):
    """An island's entry in the rendezvous store. Field names are JSON keys."""

    name: str
    life: str
    """Random incarnation ID of the process, since a name may be reused."""
    address: str
    """tcp://HOST:PORT"""
    host: str
    version: int
    fingerprint: str
    """Identifies the model; only islands with equal ones can average."""
    key: str
    """The group's public key."""
    term: float
    """Duration of the lease in seconds."""
    beat: int = 0
    """Heartbeat counter, incremented at each renewal."""
    sent: int = 0
    """Total bytes sent."""
    received: int = 0
    """Total bytes received."""
    tickets: int = 0
    """Lower bound on the tickets issued, in case the store loses its counter."""
    relayed: bool = False
    """Whether `address` is a relay's."""

    @property
    def id(self) -> str:
        """Identifies this process among all that ever had the name."""
        return f"{self.name}/{self.life}"


class ObservedLease(NamedTuple):
    """A lease, and the seconds since the reader last saw it change."""

    lease: Lease
    age: float

    @property
    def is_alive(self) -> bool:
        """Whether the lease has not expired."""
        return self.age < self.lease.term


def encode_lease(
    lease: Lease, profile: Profile | None = None, report: dict[str, Any] | None = None
) -> bytes:
    """Serializes a lease as JSON, with its island's profile and statistics, if any."""
    extra = {"profile": profile and profile._asdict(), "report": report}
    return json.dumps(lease._asdict() | {k: x for k, x in extra.items() if x}).encode()


def decode_lease(data: bytes) -> Lease | None:
    """Parses a lease; returns None if it is malformed or incompatible."""
    try:
        fields = json.loads(data)
        known = {name: fields[name] for name in Lease._fields if name in fields}
        lease = Lease(**known)
    except ValueError, TypeError, KeyError, RecursionError:
        return None
    well_typed = all(
        isinstance(value, (int, float) if kind is float else kind)
        for value, kind in zip(lease, Lease.__annotations__.values(), strict=True)
    )
    return lease if well_typed else None


def decode_report(lease: bytes) -> dict[str, Any]:
    """Returns the statistics in an encoded lease; {} if it has none."""
    try:
        report = json.loads(lease)["report"]
    except ValueError, TypeError, KeyError, RecursionError:
        return {}
    return report if isinstance(report, dict) else {}


def update_observed(
    observed: Mapping[str, ObservedLease] | None,
    entries: Mapping[str, bytes],
    elapsed: float,
    own_name: str = "",
) -> dict[str, ObservedLease]:
    """Updates the observed leases with a read of the store, `elapsed` seconds later.

    `observed` is None for the first read, after which no lease counts as alive yet.

    An island that leaves deletes its lease. But a server may have lost its data, and a
    directory may hide a file while it is replaced. So a lease expires early only if it
    is missing from two reads in which the reader's own lease (`own_name`) is present.
    """
    updated = {}
    for name, (lease, age) in (observed or {}).items():
        missing = own_name in entries and name not in entries
        age += lease.term / 2 if missing else elapsed
        updated[name] = ObservedLease(lease, age)
    for name, data in entries.items():
        lease = decode_lease(data)
        if lease is None or lease.name != name:
            continue
        old = updated.get(name)
        if old is None:
            age = lease.term if observed is None else 0.0
            updated[name] = ObservedLease(lease, age)
        elif (old.lease.life, old.lease.beat) != (lease.life, lease.beat):
            updated[name] = ObservedLease(lease, 0.0)
    return updated


def find_stale(observed: Mapping[str, ObservedLease]) -> list[str]:
    """Returns the islands that have been dead long enough to delete their leases."""
    return [k for k, x in observed.items() if x.age > RETENTION_TERMS * x.lease.term]


def discover_members(
    store: RendezvousStore, sleep: Callable[[float], None] = time.sleep
) -> dict[str, ObservedLease]:
    """Polls until every lease has been renewed or is overdue (half a term at most)."""
    observed = update_observed(None, store.read(), 0.0)
    waited = 0.0
    while any(
        not entry.is_alive and waited < 2.5 * entry.lease.term / RENEWALS_PER_TERM
        for entry in observed.values()
    ):
        interval = min(x.lease.term for x in observed.values()) / RENEWALS_PER_TERM / 4
        sleep(interval)
        waited += interval
        observed = update_observed(observed, store.read(), interval)
    return observed
