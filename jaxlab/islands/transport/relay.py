"""Delivers packets between islands, directly or through a relay.

An island normally listens on its own port. One that peers cannot reach, for example
behind NAT, connects to a relay that forwards its packets. Senders see an address either
way, so a group can mix both kinds.
"""

import contextlib
import secrets
from collections.abc import Callable, Iterator, Sequence, Set

from jaxlab.errors import UserError
from jaxlab.islands.transport import messages
from jaxlab.system import channel

ECHO_TIMEOUT_S = 10.0
"""Timeout for a relay to echo an island's first message."""
SENDER_HEARTBEAT_S = 2
LISTENER_HEARTBEAT_S = 10
"""Heartbeats take from a slow link, and only the sender's lead to a reconnect."""


class Transport:
    """An island's sockets. Not thread-safe."""

    def __init__(
        self,
        incarnation: str,
        address: str,
        inbox: channel.Channel,
        outlet: channel.MultiChannel,
    ) -> None:
        self._incarnation = incarnation
        self._inbox = inbox
        self._outlet = outlet
        self._routing_ids: dict[str, bytes] = {}
        """ZeroMQ routing ID of each connection, by address."""
        self.address = address
        """The address that peers send to."""

    def set_peers(self, addresses: Set[str]) -> None:
        """Connects to `addresses` and closes all other connections."""
        for address in self._routing_ids.keys() - addresses:
            del self._routing_ids[address]
            self._outlet.disconnect(address)
        for address in addresses - self._routing_ids.keys():
            # A new ID each time: ZeroMQ reserves the previous connection's for a while.
            self._routing_ids[address] = secrets.token_hex(8).encode()
            self._outlet.connect(address, self._routing_ids[address])

    def send(self, address: str, incarnation: str, packet: messages.Packet) -> None:
        """Sends a packet to a connected peer, without guaranteeing delivery."""
        body = messages.encode_packet(self._incarnation, packet) | {"to": incarnation}
        self._outlet.send(type(packet).__name__, body, self._routing_ids[address])

    def receive(
        self, seconds: float, wakeup_fds: Sequence[int]
    ) -> list[tuple[str, messages.Packet]]:
        """Returns (sender, packet) pairs; blocks like `Channel.receive`."""
        received = self._inbox.receive(seconds, wakeup_fds)
        decoded = (messages.decode_packet(x.kind, x.body) for x in received)
        return [pair for pair in decoded if pair]


@contextlib.contextmanager
def open_transport(
    keys: channel.Keys, incarnation: str, relayed: bool
) -> Iterator[Transport]:
    """Opens a transport that receives at `keys.address`, this host's or a relay's.

    Raises UserError if the address cannot be bound, or the relay does not answer.
    """
    with contextlib.ExitStack() as stack:
        if relayed:
            routing_id = incarnation.encode()
            connection = channel.connect(keys, messages.CODEC, name=routing_id)
            inbox = stack.enter_context(connection)
            address = keys.address
            inbox.send("Echo", {"to": incarnation})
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
