"""Authenticated, encrypted messaging between one master process and its agents.

Uses ZeroMQ with CurveZMQ. The master has one key pair and all agents share another, so
agents on other hosts need a copy of the key file, which only its owner can read.
Messages from unauthenticated peers are never decoded. All others are limited in size
and decoded as data (JSON, or another `Codec`), never unpickled or evaluated.
"""

import contextlib
import hmac
import ipaddress
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from socket import gethostbyname
from typing import Any, NamedTuple

import zmq
import zmq.auth
import zmq.auth.thread
from zmq.utils.monitor import recv_monitor_message

from jaxlab.errors import UserError
from jaxlab.system.files import normalize_path, write_bytes

MAX_MESSAGE_BYTES = 2**22
"""Size limit of a JSON message; a larger one closes the connection."""


class Codec(NamedTuple):
    """A message serialization format; `loads` must never execute its input."""

    dumps: Callable[[Any], bytes]
    loads: Callable[[bytes], Any]
    """Raises ValueError, TypeError or RecursionError on malformed input."""
    max_bytes: int
    """Size limit of a message."""


JSON = Codec(
    lambda value: json.dumps(value, allow_nan=False).encode(),
    json.loads,
    MAX_MESSAGE_BYTES,
)


class Keys(NamedTuple):
    """The contents of a key file."""

    address: str
    """The master's tcp://HOST:PORT."""
    master_public: str
    agent_public: str
    agent_secret: str
    master_secret: str = ""
    """Set only in the master's file."""


class Message(NamedTuple):
    """A received message."""

    sender: bytes
    """Routing id to reply to; empty on an agent's end."""
    kind: str
    body: dict[str, Any]


def generate_keys(address: str) -> Keys:
    """Generates keys for a job whose master listens at `address` (tcp://HOST:PORT)."""
    public, secret = (key.decode() for key in zmq.curve_keypair())
    agents = (key.decode() for key in zmq.curve_keypair())
    return Keys(address, public, *agents, master_secret=secret)


def write_keys(path: str | Path, keys: Keys) -> None:
    """Writes a key file that only its owner can read."""
    write_bytes(path, serialize_keys(keys), mode=0o600)


def serialize_keys(keys: Keys) -> bytes:
    """Returns the contents of a key file."""
    return json.dumps(keys._asdict()).encode()


def read_keys(path: str | Path) -> Keys:
    """Reads a key file; raises UserError if missing, corrupt or readable by others."""
    path = normalize_path(path)
    try:
        mode = path.stat().st_mode
        keys = Keys(**json.loads(path.read_text()))
    except FileNotFoundError:
        raise UserError(f"no key file {path}: copy it from the master") from None
    except (OSError, ValueError, TypeError) as error:
        raise UserError(f"key file {path} is corrupt: copy the master's") from error
    if mode & 0o077:
        raise UserError(f"other users can read the key file: run chmod 600 {path}")
    return keys


class Channel:
    """One end of a connection. `send` never blocks; `receive` has a timeout."""

    def __init__(self, socket: zmq.Socket, is_router: bool, codec: Codec) -> None:
        """Wraps a socket; `is_router` marks an end that has many peers."""
        self._socket = socket
        self._is_router = is_router
        self._codec = codec
        self.num_dropped = 0
        """Number of malformed messages dropped."""

    @property
    def address(self) -> str:
        """The bound address, with the port that the system assigned for port 0."""
        return self._socket.getsockopt_string(zmq.LAST_ENDPOINT)

    def send(self, kind: str, body: Mapping[str, object], to: bytes = b"") -> bool:
        """Queues a message; returns False if the peer is gone or its queue is full."""
        data = self._codec.dumps({"kind": kind, "body": body})
        try:
            frames = [to, data] if self._is_router else [data]
            self._socket.send_multipart(frames, zmq.NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                return False
            raise
        return True

    def receive(self, seconds: float, wake_fds: Sequence[int] = ()) -> list[Message]:
        """Returns the pending messages, waiting up to `seconds` for the first one.

        Also returns as soon as one of the file descriptors `wake_fds` is readable.
        """
        messages: list[Message] = []
        sockets = [(source, zmq.POLLIN) for source in (self._socket, *wake_fds)]
        if not zmq.zmq_poll(sockets, int(1000 * seconds)):
            return messages
        while len(messages) < 1000:
            try:
                frames = self._socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                break
            sender = frames[0] if self._is_router else b""
            message = self._decode(sender, frames[-1]) if len(frames) <= 2 else None
            if message is None:
                self.num_dropped += 1
            else:
                messages.append(message)
        return messages

    def _decode(self, sender: bytes, data: bytes) -> Message | None:
        try:
            envelope = self._codec.loads(data)
            kind = envelope["kind"]
            body = envelope["body"]
        except ValueError, TypeError, KeyError, RecursionError:
            return None
        if not isinstance(kind, str) or not isinstance(body, dict):
            return None
        return Message(sender, kind, body)


def find_bind_address(host: str) -> str:
    """Returns the address at which to listen for peers that know this host as `host`.

    Debian maps a host's own name to 127.0.1.1, while its peers resolve the name to an
    interface that is unknown here. Such a name takes all interfaces; an IP address and
    `localhost` never do.
    """
    try:
        address = gethostbyname(host)
    except OSError, UnicodeError:  # an IPv6 address; or binding reports the error
        return host
    is_literal = host.replace(".", "").isdecimal()
    is_local = is_literal or "localhost" in host.lower().split(".")
    is_loopback = ipaddress.ip_address(address).is_loopback
    return "0.0.0.0" if is_loopback and not is_local else address


def resolve_for_listening(keys: Keys) -> Keys:
    """Returns `keys` with their `find_bind_address`, as `listen` resolves no names."""
    host, _, port = keys.address.removeprefix("tcp://").rpartition(":")
    return keys._replace(address=f"tcp://{find_bind_address(host)}:{port}")


@contextlib.contextmanager
def listen(keys: Keys, codec: Codec = JSON, heartbeat_s: int = 1) -> Iterator[Channel]:
    """Opens the master's end at `keys.address`; raises UserError if it cannot bind."""
    context = zmq.Context()
    authenticator = zmq.auth.thread.ThreadAuthenticator(context)
    try:
        authenticator.start()
        authenticator.configure_curve_callback(
            "*", credentials_provider=_AgentCredentials(keys)
        )
        socket = context.socket(zmq.ROUTER)
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # fail sends to a departed agent
        # A named agent may reconnect before its old connection has timed out.
        socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
        socket.curve_server = True
        socket.curve_publickey = keys.master_public.encode()
        socket.curve_secretkey = keys.master_secret.encode()
        _configure_socket(socket, codec, heartbeat_s)
        _select_ip_version(socket, keys.address)
        try:
            socket.bind(keys.address)
        except zmq.ZMQError as error:
            raise UserError(
                f"cannot listen at {keys.address}: {error}; choose another --address"
            ) from error
        yield Channel(socket, True, codec)
    finally:
        authenticator.stop()
        context.destroy(linger=200)


class _AgentCredentials:
    """A ZeroMQ credentials provider that accepts only the agents' public key."""

    def __init__(self, keys: Keys) -> None:
        self._key = keys.agent_public.encode()

    def callback(self, domain: str, key: bytes) -> bool:
        return hmac.compare_digest(key, self._key)


class WatchedChannel(Channel):
    """An agent's end that tracks whether the master's process is alive."""

    def __init__(self, socket: zmq.Socket, codec: Codec) -> None:
        """Wraps a socket that has yet to connect."""
        super().__init__(socket, False, codec)
        events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        self._monitor = socket.get_monitor_socket(events)
        self._is_connected = False
        self.num_connections = 0
        """Connections that `is_connected` has seen; a break may lose messages."""

    def is_connected(self) -> bool:
        """Returns whether the master answers heartbeats; call this regularly.

        ZeroMQ's own thread answers them, also while the master's code is blocked.
        """
        while self._monitor.poll(0):
            event = recv_monitor_message(self._monitor)["event"]
            self._is_connected = event == zmq.EVENT_HANDSHAKE_SUCCEEDED
            self.num_connections += self._is_connected
        return self._is_connected


@contextlib.contextmanager
def connect_watched(
    keys: Keys, name: bytes, codec: Codec = JSON
) -> Iterator[WatchedChannel]:
    """Opens a `WatchedChannel`; see `connect`."""
    with _agent_socket(keys, codec, zmq.DEALER) as socket:
        channel = WatchedChannel(socket, codec)
        try:
            _connect_socket(socket, keys.address, name)
            yield channel
        finally:
            socket.disable_monitor()  # an event without a reader would block ZeroMQ


@contextlib.contextmanager
def connect(keys: Keys, codec: Codec = JSON, name: bytes = b"") -> Iterator[Channel]:
    """Opens an agent's end, which reconnects automatically.

    `name` sets its routing id, so that the master can send to it first.
    """
    with _agent_socket(keys, codec, zmq.DEALER) as socket:
        _connect_socket(socket, keys.address, name)
        yield Channel(socket, False, codec)


def _connect_socket(socket: zmq.Socket, address: str, name: bytes) -> None:
    if name:
        socket.setsockopt(zmq.ROUTING_ID, name)
    _select_ip_version(socket, address)
    socket.connect(address)


class MultiChannel(Channel):
    """An agent's end that connects to several masters with the same keys."""

    def connect(self, address: str, name: bytes) -> None:
        """Routes messages for `name` to the master at `address`."""
        self._socket.setsockopt(zmq.CONNECT_ROUTING_ID, name)
        _select_ip_version(self._socket, address)
        self._socket.connect(address)

    def disconnect(self, address: str) -> None:
        """Disconnects from a master and discards the messages queued for it."""
        self._socket.disconnect(address)


@contextlib.contextmanager
def open_multi_channel(
    keys: Keys, codec: Codec = JSON, heartbeat_s: int = 1
) -> Iterator[MultiChannel]:
    """Opens an unconnected `MultiChannel`; `keys.address` is not used."""
    with _agent_socket(keys, codec, zmq.ROUTER, heartbeat_s) as socket:
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        # Otherwise messages queued for an unresponsive master would block closing.
        socket.setsockopt(zmq.LINGER, 0)
        yield MultiChannel(socket, True, codec)


@contextlib.contextmanager
def _agent_socket(
    keys: Keys, codec: Codec, socket_type: int, heartbeat_s: int = 1
) -> Iterator[zmq.Socket]:
    context = zmq.Context()
    try:
        socket = context.socket(socket_type)
        socket.curve_serverkey = keys.master_public.encode()
        socket.curve_publickey = keys.agent_public.encode()
        socket.curve_secretkey = keys.agent_secret.encode()
        _configure_socket(socket, codec, heartbeat_s)
        yield socket
    finally:
        context.destroy(linger=200)


def _select_ip_version(socket: zmq.Socket, address: str) -> None:
    """Enables IPv6 for the next bind or connect, if the address is in brackets."""
    # Otherwise ZeroMQ would report an IPv4 address as [::ffff:a.b.c.d].
    socket.setsockopt(zmq.IPV6, address.startswith("tcp://["))


def _configure_socket(socket: zmq.Socket, codec: Codec, heartbeat_s: int) -> None:
    # Set before connecting, or messages to a departed master would linger forever.
    socket.setsockopt(zmq.LINGER, 200)
    socket.setsockopt(zmq.MAXMSGSIZE, codec.max_bytes)
    # ZeroMQ's heartbeats detect a vanished peer and trigger a reconnect.
    socket.setsockopt(zmq.HEARTBEAT_IVL, 1000 * heartbeat_s)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, 5000 * heartbeat_s)
    socket.setsockopt(zmq.RECONNECT_IVL, 100)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1000)
