"""Delivers packets between islands, directly or through a relay.

An island normally listens on its own port. One that peers cannot reach, for example
behind NAT, connects to a relay that forwards its packets. Senders see an address either
way, so a group can mix both kinds.
"""

import contextlib
import errno
import secrets
import time
from collections.abc import Callable, Iterator, Sequence, Set

import zmq

from jaxlab.errors import UserError
from jaxlab.islands.transport import messages
from jaxlab.system import channel

ECHO_TIMEOUT_S = 10.0
"""Timeout for a relay to echo an island's first message."""
SENDER_HEARTBEAT_S = 2
LISTENER_HEARTBEAT_S = 10
"""Seconds between heartbeats on the listening socket. They are rare because heartbeats
use up part of a slow link, and only those of the sending socket cause a reconnect."""
RECONNECT_S = 2.0
"""The least time between two attempts to replace a connection.

ZeroMQ reconnects by itself, but gives up for good if a handshake fails, as when another
program answers at the port for a moment. Sending then fails.
"""


class RelayInbox:
    """The connection over which a relay forwards an island's packets."""

    def __init__(self, keys: channel.Keys, incarnation: str) -> None:
        self._keys = keys
        self._incarnation = incarnation
        self._resources = contextlib.ExitStack()
        self._channel = self._connect()
        self._checked_at = time.monotonic()

    def send_echo(self) -> bool:
        """Sends a message to this island itself; False if ZeroMQ has given up."""
        return self._channel.send("Echo", {"to": self._incarnation})

    def receive(
        self, seconds: float, wake_fds: Sequence[int] = ()
    ) -> list[channel.Message]:
        """Like `Channel.receive`, after replacing a connection that has failed."""
        if time.monotonic() - self._checked_at > RECONNECT_S:
            self._checked_at = time.monotonic()
            if not self.send_echo():
                self.close()
                self._channel = self._connect()
        return self._channel.receive(seconds, wake_fds)

    def close(self) -> None:
        """Closes the connection."""
        self._resources.close()

    def _connect(self) -> channel.Channel:
        routing_id = self._incarnation.encode()
        connection = channel.connect(self._keys, messages.CODEC, name=routing_id)
        return self._resources.enter_context(connection)


class Transport:
    """An island's sockets. Not thread-safe."""

    def __init__(
        self,
        incarnation: str,
        address: str,
        inbox: channel.Channel | RelayInbox,
        outlet: channel.MultiChannel,
    ) -> None:
        self._incarnation = incarnation
        self._inbox = inbox
        self._outlet = outlet
        self._routing_ids: dict[str, bytes] = {}
        """ZeroMQ routing ID of each connection, by address."""
        self._connected_at: dict[str, float] = {}
        self.address = address
        """The address that peers send to."""

    def set_peers(self, addresses: Set[str]) -> None:
        """Connects to `addresses` and closes all other connections."""
        for address in self._routing_ids.keys() - addresses:
            self._disconnect(address)
        for address in addresses - self._routing_ids.keys():
            self._connect(address)

    def send(self, address: str, incarnation: str, packet: messages.Packet) -> None:
        """Sends a packet to a connected peer, without guaranteeing delivery."""
        body = messages.encode_packet(self._incarnation, packet) | {"to": incarnation}
        if self._outlet.send(type(packet).__name__, body, self._routing_ids[address]):
            return
        if time.monotonic() - self._connected_at[address] > RECONNECT_S:
            self._disconnect(address)
            self._connect(address)

    def receive(
        self, seconds: float, wakeup_fds: Sequence[int]
    ) -> list[tuple[str, messages.Packet]]:
        """Returns (sender, packet) pairs; blocks like `Channel.receive`."""
        received = self._inbox.receive(seconds, wakeup_fds)
        decoded = (messages.decode_packet(x.kind, x.body) for x in received)
        return [pair for pair in decoded if pair]

    def _connect(self, address: str) -> None:
        # A new ID each time: ZeroMQ reserves the previous connection's for a while.
        self._routing_ids[address] = secrets.token_hex(8).encode()
        self._connected_at[address] = time.monotonic()
        self._outlet.connect(address, self._routing_ids[address])

    def _disconnect(self, address: str) -> None:
        del self._routing_ids[address]
        del self._connected_at[address]
        try:
            self._outlet.disconnect(address)
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:  # ZeroMQ has given up on it already
                raise


@contextlib.contextmanager
def open_transport(
    keys: channel.Keys, incarnation: str, relayed: bool
) -> Iterator[Transport]:
    """Opens a transport that receives at `keys.address`, this host's or a relay's.

    Raises UserError if the address cannot be bound, or the relay does not answer.
    """
    with contextlib.ExitStack() as stack:
        if relayed:
            inbox = RelayInbox(keys, incarnation)
            stack.callback(inbox.close)
            address = keys.address
            inbox.send_echo()
            if not inbox.receive(ECHO_TIMEOUT_S):
                raise UserError(
                    f"no relay answers at {address.removeprefix('tcp://')}: start one "
                    "there (jaxlab islands relay) with this island's key file"
                )
        else:
            listener = channel.listen(keys, messages.CODEC, LISTENER_HEARTBEAT_S)
            inbox = stack.enter_context(listener)
            address = inbox.address
        sender = channel.open_multi_channel(keys, messages.CODEC, SENDER_HEARTBEAT_S)
        outlet = stack.enter_context(sender)
        yield Transport(incarnation, address, inbox, outlet)


def run_relay(
    keys: channel.Keys,
    on_ready: Callable[[str], object],
    should_stop: Callable[[], bool],
) -> None:
    """Forwards each message to its addressee, without storing anything.

    Listens at `keys.address` (UserError if it cannot be bound), calls `on_ready` with
    the bound address, and polls `should_stop` twice a second.
    """
    with channel.listen(keys, messages.CODEC) as server:
        on_ready(server.address)
        while not should_stop():
            for _, kind, body in server.receive(0.5):
                if isinstance(recipient := body.get("to"), str):
                    server.send(kind, body, recipient.encode())
