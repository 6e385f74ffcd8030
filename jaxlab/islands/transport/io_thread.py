"""The thread that performs all network I/O with the other islands.

`matchmaking` decides who is paired and when an exchange commits. This module sends the
resulting control messages and transfers the payloads.
"""

import contextlib
import queue
import random
import socket
import threading
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future, wait
from functools import partial
from typing import NamedTuple, TypeVar

from jaxlab.islands.clock import decode_progress
from jaxlab.islands.membership.leases import Lease
from jaxlab.islands.peers import FINISHED, Message
from jaxlab.islands.transport import (
    ending,
    matchmaking,
    messages,
    relay,
    state_transfer,
)
from jaxlab.islands.transport.exchange import Transfer
from jaxlab.islands.transport.reachability import Reachability
from jaxlab.islands.transport.shared_streams import SharedStreams
from jaxlab.islands.transport.state_transfer import StateReceiver, StateSender
from jaxlab.system import channel, logs

logger = logs.get_logger(__name__)

T = TypeVar("T")


class TransportStats(NamedTuple):
    """The fields of `Lease` that the I/O thread maintains."""

    round: int = -1
    pace: float = 0.0
    shares: bool = False
    partner: str = ""
    swaps: int = 0
    sent: int = 0
    received: int = 0
    rate: float = 0.0


class IOThread:
    """An island's end of all connections. Public methods are thread-safe."""

    def __init__(
        self,
        keys: channel.Keys,
        incarnation: str,
        relayed: bool = False,
        max_mbit: float = 0.0,
    ) -> None:
        """Starts the thread; see `relay.open_transport` for arguments and errors."""
        self._state = matchmaking.State()
        self._transfers: dict[int, Transfer] = {}
        self._peers: dict[str, Lease] = {}
        self._names: dict[str, str] = {}
        """Names of the live peers, by incarnation ID."""
        self._ignored: set[str] = set()
        """Incarnation IDs of peers that have left or are incompatible."""
        self._state_sender = StateSender()
        self._state_receiver: StateReceiver | None = None
        self._shared_at = 0.0
        self._exchanged_at: dict[str, float] = {}
        """When each peer last received a message; a state for it must be newer."""
        self.streams = SharedStreams(max_mbit, lambda: self._call_soon(lambda _: None))
        self._peer_ids: dict[str, str] = {}
        """The ID of each live peer's stream, by name; replaced, never changed."""
        self.reachability = Reachability(logger.warning)
        """Other threads may only read its `reached`."""
        self._ending = ending.State()
        self.is_ending = False
        """Whether a live peer has reached the last step."""
        self._leaving = False
        self._last_offer_time = self._last_transfer_s = 0.0
        self._callbacks = queue.SimpleQueue[Callable[[float], None]]()
        self._wakeup = socket.socketpair()
        self._error: BaseException | None = None
        self.stats = TransportStats()
        ready: Future[str] = Future()
        run = partial(
            self._run, relay.open_transport(keys, incarnation, relayed), ready
        )
        self._thread = threading.Thread(target=run, name="islands", daemon=True)
        self._thread.start()
        self.address = ready.result()

    def swap(
        self, message: Message, seconds: float, fresh: Callable[[], Message] | None
    ) -> Message | None:
        """See `Peers`."""
        transfer = Transfer(message, fresh)
        deadline = time.monotonic() + seconds
        begin = partial(self._open_offer, transfer, deadline=deadline)
        return self._wait(transfer.result, begin)

    def fetch(self, seconds: float, only: str = "") -> bytes | None:
        """See `Peers`; `only` names the peer to ask."""
        result: Future[bytes | None] = Future()

        def begin(now: float) -> None:
            deadline = now + seconds
            self._state_receiver = StateReceiver(
                self._peers, result, deadline, now, only
            )

        return self._wait(result, begin)

    def share(self, state: Callable[[], bytes]) -> None:
        """See `Peers`."""

        def begin(now: float) -> None:
            self._state_sender.state = state
            self._shared_at = now
            self.stats = self.stats._replace(shares=True)

        self._call_soon(begin)

    def poll_stages(self, stage: int) -> dict[str, int]:
        """See `GroupPeers`."""
        result: Future[dict[str, int]] = Future()

        def begin(now: float) -> None:
            self._ending = ending.set_stage(self._ending, stage, now)
            result.set_result(ending.list_stages(self._ending, self._peers, now))

        if self._thread.is_alive():
            self._call_soon(begin)
        while self._thread.is_alive() and not wait([result], 1.0).done:
            pass
        return result.result() if result.done() else {}

    def list_live(self) -> dict[str, str]:
        """Returns the IDs of the live peers by name; raises the error of `fail`."""
        if self._error is not None:
            raise self._error
        return self._peer_ids

    def watch_links(self, own: Lease) -> None:
        """Starts to ping the peers, and to warn of outages, as the island `own`."""
        self._call_soon(lambda _: self.reachability.start(own))

    def update_peers(
        self, live_peers: Mapping[str, Lease], expired: Collection[str] = ()
    ) -> None:
        """Replaces the set of live peers; the `expired` ones died without leaving."""
        self._call_soon(lambda now: self._set_peers(live_peers, expired, now))

    def record_store_error(self, error: str) -> None:
        """See `Reachability.record_store_error`."""
        self._call_soon(lambda _: self.reachability.record_store_error(error))

    def leave(self) -> None:
        """Stops the thread once the exchanges in progress have finished."""

        def begin(now: float) -> None:
            self._leaving = True

        self._call_soon(begin)
        self._thread.join()

    def fail(self, error: BaseException) -> None:
        """Stops the thread at once; pending and later calls raise `error`."""

        def end(now: float) -> None:
            raise error

        self._call_soon(end)

    def _wait(self, result: "Future[T]", begin: Callable[[float], None]) -> T | None:
        """Runs `begin` in the I/O thread and awaits `result`; None if it has left."""
        self._call_soon(begin)
        while True:
            try:
                return result.result(1.0)
            except TimeoutError:
                if not self._thread.is_alive() and not result.done():
                    if self._error is not None:
                        raise self._error from None
                    return None

    def _call_soon(self, callback: Callable[[float], None]) -> None:
        self._callbacks.put(callback)
        with contextlib.suppress(OSError):  # the thread has exited
            self._wakeup[1].send(b".")

    def _run(
        self,
        sockets: contextlib.AbstractContextManager[relay.Transport],
        ready: Future[str],
    ) -> None:
        try:
            with sockets as self._transport:
                ready.set_result(self._transport.address)
                while not self._leaving or self._transfers:
                    self._poll()
                self._send([(matchmaking.BROADCAST, messages.Bye())])
        except BaseException as error:
            self._error = error
            if not ready.done():
                ready.set_exception(error)
        finally:
            for end in self._wakeup:
                end.close()

    def _poll(self) -> None:
        timeout = 0.1 if self._transfers else 0.5
        timeout = min(timeout, self.streams.measure_wait() + 0.001)
        packets = self._transport.receive(timeout, [self._wakeup[0].fileno()])
        for incarnation, packet in packets:
            if name := self._names.get(incarnation):
                self._handle_packet(name, packet, time.monotonic())
        while not self._callbacks.empty():
            self._wakeup[0].recv(1)
            self._callbacks.get()(time.monotonic())
        self._send_streams()
        now = time.monotonic()
        self._apply(matchmaking.tick(self._state, now), now)
        self._state_sender.tick(now)
        self._send(self.reachability.tick(now))
        self._ending, outbox = ending.tick(self._ending, now)
        self._send(outbox)
        stages = ending.list_stages(self._ending, self._ending.received, now)
        self.is_ending = any(stage >= FINISHED for stage in stages.values())
        if self._state_receiver:
            self._send(self._state_receiver.tick(now))
            if self._state_receiver.result.done():
                self._state_receiver = None
        for fragment in [*self._transfers]:
            self._request_chunks(fragment, now)
            searching = self._state.offers[fragment].phase in ("open", "asked")
            if self._leaving and searching:
                self._apply(matchmaking.withdraw_offer(self._state, fragment), now)

    def _send_streams(self) -> None:
        names = {peer: name for name, peer in self._peer_ids.items()}
        for peer, packet in self.streams.next_packets(names):
            if peer in names:
                self._send([(names[peer], packet)])
            if isinstance(packet, messages.Chunk):
                self._increment_stats(sent=len(packet.data))

    def _open_offer(self, transfer: Transfer, now: float, deadline: float) -> None:
        fragment = transfer.message.fragment
        if self._leaving or now >= deadline:
            return transfer.result.set_result(None)
        if fragment in self._transfers:
            error = ValueError(f"fragment {fragment} is already being exchanged")
            return transfer.result.set_exception(error)
        interval = now - self._last_offer_time if self._last_offer_time else 0.0
        self._last_offer_time = now
        self.stats = self.stats._replace(round=transfer.message.round, pace=interval)
        self._transfers[fragment] = transfer
        state = self._state
        offer_id = random.getrandbits(62)
        transition = matchmaking.open_offer(
            state, fragment, offer_id, now, deadline, self._last_transfer_s
        )
        self._apply(transition, now)

    def _set_peers(
        self, peers: Mapping[str, Lease], expired: Collection[str], now: float
    ) -> None:
        live_peers = {k: v for k, v in peers.items() if v.life not in self._ignored}
        self.reachability.record_store_read(expired)
        for name, lease in [*self._peers.items()]:
            if name not in live_peers or live_peers[name].life != lease.life:
                self._remove_peer(name, now)
        self._transport.set_peers({lease.address for lease in live_peers.values()})
        for name, lease in live_peers.items():
            new = name not in self._peers
            self._peers[name] = lease
            self._names[lease.life] = name
            if new:
                self._send(matchmaking.announce_offers(self._state, name))
                self._send(self.reachability.add_peer(lease))
        self._peer_ids = {name: x.id for name, x in self._peers.items()}

    def _remove_peer(self, name: str, now: float) -> None:
        lease = self._peers.pop(name)
        del self._names[lease.life]
        self._peer_ids = {name: x.id for name, x in self._peers.items()}
        self._exchanged_at.pop(name, None)
        self.reachability.remove_peer(name)
        self._ending = ending.remove_peer(self._ending, name)
        self._transport.set_peers({peer.address for peer in self._peers.values()})
        self._apply(matchmaking.remove_peer(self._state, name, now), now)

    def _handle_packet(self, name: str, packet: messages.Packet, now: float) -> None:
        self._send(self.reachability.handle_packet(name, packet))
        if isinstance(packet, messages.Ping | messages.Pong):
            return  # no sign that an exchange makes progress
        self._state = matchmaking.record_activity(self._state, name, now)
        if isinstance(packet, messages.Get):
            self._send_chunk(name, packet, now)
        elif isinstance(packet, messages.Fetch):
            since = max(self._shared_at, self._exchanged_at.get(name, 0.0))
            answer = self._state_sender.handle_fetch(now, since)
            self._send([(name, answer)] if answer else [])
        elif isinstance(packet, messages.Chunk | messages.Ack):
            self.streams.handle_packet(self._peers[name].id, packet)
            if isinstance(packet, messages.Chunk):
                self._increment_stats(received=len(packet.data))
        elif isinstance(packet, messages.Stamp):
            self._receive_stamp(name, packet)
        elif isinstance(packet, messages.Stage):
            self._ending, outbox = ending.handle_packet(self._ending, name, packet, now)
            self._send(outbox)
        elif isinstance(packet, messages.Bye):
            # Its lease outlives this message for a moment.
            self._ignored.add(self._peers[name].life)
            self._remove_peer(name, now)
        elif isinstance(packet, messages.Part | messages.Soon | messages.Here):
            if isinstance(packet, messages.Part):
                self._increment_stats(received=len(packet.data))
                self._receive_chunk(name, packet, now)
            if self._state_receiver:
                self._send(self._state_receiver.handle_packet(name, packet, now))
        else:
            self._apply(matchmaking.handle_packet(self._state, name, packet, now), now)

    def _apply(
        self, transition: tuple[matchmaking.State, matchmaking.Outbox], now: float
    ) -> None:
        """Applies a state transition: sends packets, starts or ends transfers."""
        self._state, outbox = transition
        self._send(outbox)
        for fragment, offer in self._state.offers.items():
            transfer = self._transfers[fragment]
            if offer.is_finished:
                self._state = matchmaking.remove_offer(self._state, fragment)
                self._finish_transfer(self._transfers.pop(fragment), offer)
            elif offer.phase == "paired" and transfer.pair != offer.pair:
                transfer.pair = offer.pair
                transfer.early_requests = {}
                transfer.outgoing = transfer.download = transfer.partner_progress = None
                self._start_transfer(fragment, transfer, now)

    def _finish_transfer(self, transfer: Transfer, offer: matchmaking.Offer) -> None:
        if offer.phase == "done":
            self._increment_stats(swaps=1)
            self.stats = self.stats._replace(partner=offer.partner)
            transfer.result.set_result(transfer.partner_message())
        elif not transfer.result.done():
            transfer.result.set_result(None)

    def _start_transfer(self, fragment: int, transfer: Transfer, now: float) -> None:
        """Starts a transfer. `fresh` may be slow, so it runs in another thread."""
        if transfer.fresh is None:
            return transfer.start(transfer.message, now)
        pair = transfer.pair
        fresh = transfer.fresh

        def build() -> None:
            try:
                message = fresh()
            except Exception as error:
                self._call_soon(
                    partial(self._on_build_error, fragment, transfer, error)
                )
            else:
                self._call_soon(
                    partial(self._on_message_built, transfer, pair, message)
                )

        threading.Thread(target=build, name="message", daemon=True).start()

    def _on_message_built(
        self, transfer: Transfer, pair: tuple[int, int], message: Message, now: float
    ) -> None:
        if transfer.pair == pair:  # otherwise its partner has failed in the meantime
            transfer.start(message, now)
            for packet, name in transfer.early_requests.items():
                self._send_chunk(name, packet, now)

    def _on_build_error(
        self, fragment: int, transfer: Transfer, error: Exception, now: float
    ) -> None:
        if not transfer.result.done():
            transfer.result.set_exception(error)
            self._apply(matchmaking.withdraw_offer(self._state, fragment), now)

    def _request_chunks(self, fragment: int, now: float) -> None:
        offer = self._state.offers[fragment]
        transfer = self._transfers[fragment]
        if transfer.download is not None and transfer.pair == offer.pair:
            missing = transfer.download.next_requests(now)
            requests = [messages.Get(offer.partner_number, i) for i in missing]
            self._send([(offer.partner, request) for request in requests])

    def _send_chunk(self, name: str, packet: messages.Get, now: float) -> None:
        """Sends a requested chunk, or `Soon` if the message is still being built."""
        data = self._state_sender.read_chunk(packet.number, packet.index, now)
        for fragment, offer in self._state.offers.items():
            if (offer.number, offer.partner) == (packet.number, name):
                outgoing = self._transfers[fragment].outgoing
                if outgoing is None:
                    self._transfers[fragment].early_requests[packet] = name
                    return self._send([(name, messages.Soon())])
                data = outgoing.read_chunk(packet.index)
                self._exchanged_at[name] = now
                progress = self._transfers[fragment].message.progress
                if packet.index == 0 and progress is not None:
                    stamp = messages.Stamp(packet.number, progress._asdict())
                    self._send([(name, stamp)])
        if data:
            self._increment_stats(sent=len(data))
            self._send([(name, messages.Part(packet.number, packet.index, data))])

    def _receive_stamp(self, name: str, packet: messages.Stamp) -> None:
        for fragment, offer in self._state.offers.items():
            if (offer.partner_number, offer.partner) == (packet.number, name):
                progress = decode_progress(packet.progress)
                self._transfers[fragment].partner_progress = progress

    def _receive_chunk(self, name: str, packet: messages.Part, now: float) -> None:
        for fragment, offer in self._state.offers.items():
            transfer = self._transfers[fragment]
            expected = (offer.partner_number, offer.partner) == (packet.number, name)
            if not expected or not transfer.download:
                continue
            if packet.index == 0 and not transfer.matches_layout(packet.data):
                return self._reject_peer(name, fragment, now)
            if not transfer.download.add_chunk(packet.index, packet.data, now):
                return
            if not transfer.download.is_complete:
                return self._request_chunks(fragment, now)
            self._last_transfer_s = now - transfer.download.started_at
            rate = transfer.download.buffers.size / max(self._last_transfer_s, 1e-9)
            self.stats = self.stats._replace(rate=rate)
            transition = matchmaking.finish_download(self._state, fragment, now)
            return self._apply(transition, now)

    def _reject_peer(self, name: str, fragment: int, now: float) -> None:
        logger.warning(
            f"island {name} has different dtypes or shapes in fragment {fragment} and "
            "is ignored from now on: check that both use the same config"
        )
        self._ignored.add(self._peers[name].life)
        self._remove_peer(name, now)

    def _increment_stats(self, **deltas: int) -> None:
        old = self.stats._asdict()
        self.stats = self.stats._replace(**{k: old[k] + n for k, n in deltas.items()})

    def _send(self, outbox: matchmaking.Outbox | state_transfer.Outbox) -> None:
        for name, packet in outbox:
            for other in self._peers if name == matchmaking.BROADCAST else [name]:
                if lease := self._peers.get(other):
                    self._transport.send(lease.address, lease.life, packet)
