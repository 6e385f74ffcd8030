"""The thread that performs all network I/O with the other islands."""

import contextlib
import math
import queue
import socket
import threading
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future, wait
from functools import partial

from jaxlab.islands.membership.leases import Lease
from jaxlab.islands.transport import ending, messages, relay
from jaxlab.islands.transport.reachability import Reachability
from jaxlab.islands.transport.streams import Streams
from jaxlab.system import channel, logs

logger = logs.get_logger(__name__)

POLL_S = 0.5
"""The longest wait for a packet, after which timers are checked."""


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
        self._peers: dict[str, Lease] = {}
        self._names: dict[str, str] = {}
        """Names of the live peers, by incarnation ID."""
        self._ignored: set[str] = set()
        """Incarnation IDs of peers that have left."""
        max_rate = max_mbit * 1e6 / 8 or math.inf
        self.streams = Streams(max_rate, wake=lambda: self._call_soon(lambda _: None))
        self._peer_ids: dict[str, str] = {}
        """The ID of each live peer's stream, by name; replaced, never changed."""
        self.reachability = Reachability(logger.warning)
        """Other threads may only read its `reached`."""
        self._ending = ending.State()
        self.is_ending = False
        """Whether a live peer has reached the last step."""
        self._leaving = threading.Event()
        self._callbacks = queue.SimpleQueue[Callable[[float], None]]()
        self._wakeup = socket.socketpair()
        self._error: BaseException | None = None
        self.sent_bytes = 0
        self.received_bytes = 0
        ready: Future[str] = Future()
        run = partial(
            self._run, relay.open_transport(keys, incarnation, relayed), ready
        )
        self._thread = threading.Thread(target=run, name="islands", daemon=True)
        self._thread.start()
        self.address = ready.result()

    def poll_stages(self, stage: int) -> dict[str, int]:
        """Announces this island's stage, and returns those of the peers that answer."""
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
        self._call_soon(lambda _: self._set_peers(live_peers, expired))

    def record_store_error(self, error: str) -> None:
        """See `Reachability.record_store_error`."""
        self._call_soon(lambda _: self.reachability.record_store_error(error))

    def leave(self) -> None:
        """Stops the thread after it has sent `Bye` to the peers."""
        self._call_soon(lambda _: self._leaving.set())
        self._thread.join()

    def fail(self, error: BaseException) -> None:
        """Stops the thread at once; pending and later calls raise `error`."""

        def end(now: float) -> None:
            raise error

        self._call_soon(end)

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
                while not self._leaving.is_set():
                    self._poll()
                self._send([(messages.BROADCAST, messages.Bye())])
        except BaseException as error:
            self._error = error
            if not ready.done():
                ready.set_exception(error)
        finally:
            for end in self._wakeup:
                end.close()

    def _poll(self) -> None:
        timeout = min(POLL_S, self.streams.measure_wait() + 0.001)
        packets = self._transport.receive(timeout, [self._wakeup[0].fileno()])
        for incarnation, packet in packets:
            if name := self._names.get(incarnation):
                self._handle_packet(name, packet, time.monotonic())
        while not self._callbacks.empty():
            self._wakeup[0].recv(1)
            self._callbacks.get()(time.monotonic())
        self._send_streams()
        now = time.monotonic()
        self._send(self.reachability.tick(now))
        self._ending, outbox = ending.tick(self._ending, now)
        self._send(outbox)
        stages = ending.list_stages(self._ending, self._ending.received, now)
        self.is_ending = any(stage >= ending.FINISHED for stage in stages.values())

    def _send_streams(self) -> None:
        names = {peer: name for name, peer in self._peer_ids.items()}
        for peer, packet in self.streams.next_packets(names):
            if peer in names:
                self._send([(names[peer], packet)])
            if isinstance(packet, messages.Chunk):
                self.sent_bytes += len(packet.data)

    def _set_peers(self, peers: Mapping[str, Lease], expired: Collection[str]) -> None:
        live_peers = {k: v for k, v in peers.items() if v.life not in self._ignored}
        self.reachability.record_store_read(expired)
        for name, lease in [*self._peers.items()]:
            if name not in live_peers or live_peers[name].life != lease.life:
                self._remove_peer(name)
        self._transport.set_peers({lease.address for lease in live_peers.values()})
        for name, lease in live_peers.items():
            new = name not in self._peers
            self._peers[name] = lease
            self._names[lease.life] = name
            if new:
                self._send(self.reachability.add_peer(lease))
        self._peer_ids = {name: x.id for name, x in self._peers.items()}

    def _remove_peer(self, name: str) -> None:
        lease = self._peers.pop(name)
        del self._names[lease.life]
        self._peer_ids = {name: x.id for name, x in self._peers.items()}
        self.reachability.remove_peer(name)
        self._ending = ending.remove_peer(self._ending, name)
        self._transport.set_peers({peer.address for peer in self._peers.values()})

    def _handle_packet(self, name: str, packet: messages.Packet, now: float) -> None:
        self._send(self.reachability.handle_packet(name, packet))
        if isinstance(packet, messages.Chunk | messages.Ack):
            self.streams.handle_packet(self._peers[name].id, packet)
            if isinstance(packet, messages.Chunk):
                self.received_bytes += len(packet.data)
        elif isinstance(packet, messages.Stage):
            self._ending, outbox = ending.handle_packet(self._ending, name, packet, now)
            self._send(outbox)
        elif isinstance(packet, messages.Bye):
            # Its lease outlives this message for a moment.
            self._ignored.add(self._peers[name].life)
            self._remove_peer(name)

    def _send(self, outbox: messages.Outbox) -> None:
        for name, packet in outbox:
            for other in self._peers if name == messages.BROADCAST else [name]:
                if lease := self._peers.get(other):
                    self._transport.send(lease.address, lease.life, packet)
