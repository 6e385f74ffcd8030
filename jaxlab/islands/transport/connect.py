"""Joins a group of islands through a rendezvous directory or Redis server.

Only holders of the group's key can connect. With a directory, the first island creates
`islands.key` in it; with Redis, every host needs a copy of the key file.
"""

import contextlib
import secrets
import socket
import threading
import time
from collections.abc import Mapping
from typing import Any

from jaxlab.errors import ConfigError, UserError
from jaxlab.islands.membership import leases, profiles
from jaxlab.islands.membership.leases import Lease, ObservedLease
from jaxlab.islands.membership.profiles import Profile
from jaxlab.islands.membership.rendezvous import (
    RendezvousStore,
    StoreUnavailableError,
    check_name,
    create_exclusive,
    is_redis,
    open_store,
)
from jaxlab.islands.transport import addresses
from jaxlab.islands.transport.io_thread import IOThread
from jaxlab.islands.transport.streams import Streams
from jaxlab.system import channel, logs
from jaxlab.system.files import require_local

logger = logs.get_logger(__name__)

RELAY_PORT = 7377
"""Default port of a relay."""


def connect_peers(
    where: str,
    name: str,
    fingerprint: str,
    *,
    address: str = "127.0.0.1",
    relay: str = "",
    key: str = "",
    term: float = 10.0,
    profile: Profile | None = None,
    max_mbit: float = 0.0,
) -> NetworkPeers:
    """Joins a group of islands and returns its peers; call `leave` when done.

    Args:
        where: the rendezvous store: a shared directory, or `redis://HOST:PORT` with an
            optional `#GROUP` to separate groups on one server.
        name: this island's name, which may be reused after it has left.
        fingerprint: identifies everything that must be equal for two islands to
            average, such as a hash of the model.
        address: HOST or HOST:PORT at which peers reach this host; only this address is
            bound. With HOST:PORT:LOCAL_PORT, for a forwarded port, LOCAL_PORT is bound
            on all interfaces instead.
        relay: address of a relay through which peers reach this host instead.
        key: path of the group's key file, created if missing; empty: the one in the
            rendezvous directory.
        term: seconds without a heartbeat after which an island counts as dead.
        profile: hyperparameters to compare with those of the other islands.
        max_mbit: limits the upload, in Mbit/s; 0: no limit.

    Raises:
        UserError: the store is unusable, a live island has the same name, or a live
            island has another fingerprint, profile, protocol version or key.

    Examples:
        >>> from jaxlab.islands import connect_peers
        >>> peers = connect_peers("my-group", "a", fingerprint="gpt-tiny")
        >>> peers.ticket(), peers.list_live()  # the first island, without peers
        (0, {})
        >>> peers.leave()
    """
    check_name(name)
    keys = load_group_keys(where, key)
    store = open_store(where)
    observed = leases.discover_members(store)
    incarnation = secrets.token_hex(8)
    host = socket.gethostname()
    version = leases.PROTOCOL_VERSION
    public_key = keys.master_public
    lease = Lease(name, incarnation, "", host, version, fingerprint, public_key, term)
    if relay:
        endpoint = addresses.resolve_endpoint(relay, RELAY_PORT)
        forwarded = ""
    else:
        endpoint, forwarded = addresses.resolve_listener(address)
    lease = lease._replace(address=forwarded or endpoint, relayed=bool(relay))
    entries = store.read()
    for other_name, other in observed.items():
        if other.is_alive:
            _check_compatible(lease, other.lease)
            theirs = profiles.decode_profile(entries.get(other_name, b""))
            for difference in profiles.find_differences(profile, theirs):
                if not difference.is_allowed:
                    raise UserError(difference.describe(other_name))
    keys = keys._replace(address=endpoint)
    io_thread = IOThread(keys, incarnation, lease.relayed, max_mbit)
    lease = lease._replace(address=forwarded or io_thread.address)
    entry = leases.encode_lease(lease, profile)
    try:
        if name in observed:  # take over a dead island's lease
            store.write(name, entry)
        elif not store.claim(name, entry):
            raise UserError(f"another island just joined as {name}: use another name")
    except UserError:
        io_thread.leave()
        raise
    return NetworkPeers(io_thread, store, lease, observed, profile, entries)


def connect_island(settings: Any, fingerprint: str, profile: Profile) -> NetworkPeers:
    """Calls `connect_peers` with the settings of an `Island`."""
    return connect_peers(
        settings.rendezvous,
        settings.resolved_name(),
        fingerprint,
        address=settings.address,
        relay=settings.relay,
        key=settings.key,
        profile=profile,
        max_mbit=float(settings.max_mbit),
    )


def load_group_keys(where: str, key: str = "") -> channel.Keys:
    """Reads or creates the group's key file, which Redis groups must name."""
    if not key and is_redis(where):
        raise ConfigError(
            "islands that rendezvous on Redis need a key file: pass --island.key; the "
            "first island creates the file, then copy it to the other hosts"
        )
    if key:
        path = require_local(key, "the key file")
    else:
        path = require_local(where, "--island.rendezvous, unless it is redis://,")
        path /= "islands.key"
    if not path.exists():
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            create_exclusive(path, channel.serialize_keys(channel.generate_keys("")))
        except OSError as error:
            raise UserError(f"cannot write the key {path}: {error.strerror}") from error
    return channel.read_keys(path)


def _check_compatible(own: Lease, other: Lease) -> None:
    if other.name == own.name:
        raise UserError(
            f"island {own.name} is already running on {other.host}: use another name"
        )
    if other.version != own.version:
        raise UserError(_describe_other_version(own, other))
    if other.key != own.key:
        raise UserError(
            f"island {other.name} on {other.host} has another key: copy its key file"
        )
    if other.fingerprint != own.fingerprint:
        raise UserError(
            f"island {other.name} has a different configuration ({other.fingerprint}; "
            f"here {own.fingerprint}): use the same config on both, or start a "
            "separate group with another --island.rendezvous"
        )
    for local, remote in ((own, other), (other, own)):
        if local.host != remote.host and addresses.is_loopback(local.address):
            owner = "relay's" if local.relayed else "host's"
            raise UserError(
                f"island {local.name} is reachable only from {local.host}, but "
                f"{remote.name} is on {remote.host}: start it with its {owner} "
                "address instead of a loopback address"
            )


def _describe_other_version(own: Lease, other: Lease) -> str:
    return (
        f"island {other.name} uses protocol version {other.version}, but this one "
        f"uses {own.version}: install the same jaxlab version on both"
    )


def compatible_peers(
    own: Lease, observed: Mapping[str, ObservedLease]
) -> dict[str, Lease]:
    """Returns the live islands with which this one can average."""
    required = (own.version, own.key, own.fingerprint)
    return {
        name: lease
        for name, (lease, _) in observed.items()
        if observed[name].is_alive
        and lease.life != own.life
        and (lease.version, lease.key, lease.fingerprint) == required
    }


class NetworkPeers:
    """The other islands of a group, as `connect_peers` returns them; thread-safe."""

    def __init__(
        self,
        io_thread: IOThread,
        store: RendezvousStore,
        lease: Lease,
        observed: dict[str, ObservedLease],
        profile: Profile | None,
        entries: Mapping[str, bytes],
    ) -> None:
        self._io_thread = io_thread
        self._store = store
        self._lease = lease
        predecessor = observed.get(lease.name)
        self._incarnations = {lease.life, predecessor.lease.life if predecessor else ""}
        """Incarnation IDs of this island and of its predecessor with the same name."""
        self._left = threading.Event()
        self._profile = profile
        self._ticket = -1
        self._report: dict[str, Any] = {}
        self._slow: frozenset[str] = frozenset()
        self._profiles: dict[str, Profile] = {}
        self._warnings: set[str] = set()
        io_thread.watch_links(lease)
        self._update_peers(observed, entries)
        self._thread = threading.Thread(
            target=self._renew_lease, args=(observed,), name="lease", daemon=True
        )
        self._thread.start()

    @property
    def id(self) -> str:
        """This island's ID in its peers' `list_live`."""
        return self._lease.id

    @property
    def streams(self) -> Streams:
        """The streams of messages to the peers, by their IDs."""
        return self._io_thread.streams

    def list_live(self) -> dict[str, str]:
        """Returns the live peers' IDs by name; UserError if this one was replaced."""
        return self._io_thread.list_live()

    def list_reached(self) -> frozenset[str]:
        """Returns the IDs of the live peers that answer this island."""
        return self._io_thread.reachability.reached

    def list_slow(self) -> frozenset[str]:
        """Returns the islands, this one included, whose leases report them as slow."""
        return self._slow

    def announce_report(self, report: dict[str, Any]) -> None:
        """Publishes the statistics of streaming gossip with the next heartbeat."""
        self._report = report

    def ticket(self, kept: int | None = None) -> int:
        """Returns a small integer that no other island of the group has ever had.

        Reuses `kept`, this island's ticket from an earlier start. Raises UserError if
        the rendezvous store is unavailable.
        """
        self._ticket = self._store.ticket(self._num_tickets()) if kept is None else kept
        return self._ticket

    def _num_tickets(self) -> int:
        known = [lease.tickets for lease in (self._lease, *self._peers.values())]
        return max(self._ticket + 1, *known)

    def is_ending(self) -> bool:
        """Returns whether a live peer has reached the last step."""
        return self._io_thread.is_ending

    def poll_stages(self, stage: int) -> dict[str, int]:
        """Announces this island's stage at the end, and returns those of its peers."""
        return self._io_thread.poll_stages(stage)

    def list_profiles(self) -> dict[str, Profile]:
        """Returns the hyperparameters and data offsets of the live peers."""
        return self._profiles

    def announce_offset(self, offset: float) -> None:
        """Publishes this island's data offset with its next heartbeat."""
        self._profile = self._profile and self._profile._replace(offset=offset)

    def leave(self) -> None:
        """Leaves the group, and deletes this island's lease."""
        self._io_thread.leave()
        self._left.set()
        self._thread.join()

    def _renew_lease(self, observed: dict[str, ObservedLease]) -> None:
        last = time.monotonic()
        interval = self._lease.term / leases.RENEWALS_PER_TERM
        while not self._left.wait(interval):
            self._lease = self._lease._replace(
                beat=self._lease.beat + 1,
                sent=self._io_thread.sent_bytes,
                received=self._io_thread.received_bytes,
                tickets=self._num_tickets(),
            )
            try:
                entries = self._store.read()
                if self._fail_if_replaced(entries.get(self._lease.name, b"")):
                    return
                entry = leases.encode_lease(self._lease, self._profile, self._report)
                self._store.write(self._lease.name, entry)
                now = time.monotonic()
                # A pause of this host or an outage of the store must not age leases.
                elapsed = min(now - last, 2 * interval)
                own_name = self._lease.name
                observed = leases.update_observed(observed, entries, elapsed, own_name)
                last = now
                self._update_peers(observed, entries)
                for name in leases.find_stale(observed):
                    del observed[name]
                    self._store.remove(name)
            except StoreUnavailableError as error:
                self._io_thread.record_store_error(str(error))
        with contextlib.suppress(StoreUnavailableError):
            self._store.remove(self._lease.name)

    def _update_peers(
        self, observed: Mapping[str, ObservedLease], entries: Mapping[str, bytes]
    ) -> None:
        """Updates the live, compatible peers after a read of the rendezvous store.

        The peers' settings are compared again here, because two islands that join at
        the same moment may not have seen each other. `observed` has the leases with
        their ages, and `entries` the encoded leases of this read, both by name.
        """
        peers = {}
        known = {}
        for name, lease in compatible_peers(self._lease, observed).items():
            if name in entries:
                profile = profiles.decode_profile(entries[name])
            else:
                profile = self._profiles.get(name)
            if profile:
                known[name] = profile
            if self._accepts(name, profile):
                peers[name] = lease
        for entry in observed.values():
            if entry.is_alive and entry.lease.version != self._lease.version:
                mismatch = _describe_other_version(self._lease, entry.lease)
                self._warn_once(f"{mismatch}; until then they train apart")
        self._peers = peers
        self._profiles = known
        reports = {name: leases.decode_report(x) for name, x in entries.items()}
        self._slow = frozenset(k for k, x in reports.items() if x.get("is_slow"))
        # An island that leaves deletes its entry.
        expired = [k for k, x in observed.items() if k in entries and not x.is_alive]
        self._io_thread.update_peers(peers, expired)

    def _accepts(self, name: str, profile: Profile | None) -> bool:
        """Warns of a peer's differences, and returns whether they are all allowed."""
        own = self._profile
        differences = profiles.find_differences(own, profile)
        for difference in differences:
            outcome = "" if difference.is_allowed else "; until then they train apart"
            self._warn_once(difference.describe(name) + outcome)
        if own and profile and own.offset is not None and own.offset == profile.offset:
            self._warn_once(
                f"island {name} reads the same data as this one: restart either, and "
                "it gets a new offset"
            )
        return all(difference.is_allowed for difference in differences)

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            logger.warning(text)

    def _fail_if_replaced(self, data: bytes) -> bool:
        """Fails the transport and returns True if another process took this name."""
        lease = leases.decode_lease(data)
        if lease is None or lease.life in self._incarnations:
            return False
        name = lease.name
        reason = f"this island's lease expired, and another island joined as {name}"
        self._io_thread.fail(UserError(f"{reason}: restart it with another name"))
        return True
