"""Messages between one process, the master, and many others, its agents.

They go over ZeroMQ, encrypted by CurveZMQ. Each end proves that it has the secret key
for the public key that the other end knows: the master has one pair, all agents share
one. Agents on other hosts need a copy of the key file, which only its owner can read.
Messages from anybody else are never decoded, and those that are have a limited size and
are data (JSON, or what `Codec` says): nothing that arrives is unpickled or evaluated.
"""

import contextlib
import hmac
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import zmq
import zmq.auth
import zmq.auth.thread

from jaxlab.errors import UserError
from jaxlab.system.files import write_bytes

LARGEST = 2**22
"""Bytes of a message; a larger one ends the connection."""


class Codec(NamedTuple):
    """How a message is written; what arrives is data to `loads`, never code."""

    dumps: Callable[[Any], bytes]
    loads: Callable[[bytes], Any]
    """raises ValueError, TypeError or RecursionError on what it cannot read"""
    largest: int
    """bytes of a message"""


JSON = Codec(
    lambda value: json.dumps(value, allow_nan=False).encode(), json.loads, LARGEST
)


class Keys(NamedTuple):
    """What a key file holds."""

    address: str
    """tcp://HOST:PORT of the master"""
    master_public: str
    agent_public: str
    agent_secret: str
    master_secret: str = ""
    """in the master's file alone"""


class Message(NamedTuple):
    """What was received."""

    sender: bytes
    """of the connection, to answer; empty for an agent"""
    kind: str
    body: dict[str, Any]


def new_keys(address: str) -> Keys:
    """Fresh keys of a job whose master listens at `address` (tcp://HOST:PORT)."""
    public, secret = (key.decode() for key in zmq.curve_keypair())
    agents = (key.decode() for key in zmq.curve_keypair())
    return Keys(address, public, *agents, master_secret=secret)


def write_keys(path: str | Path, keys: Keys) -> None:
    """Writes the key file, readable by its owner alone."""
    write_bytes(path, key_bytes(keys), mode=0o600)


def key_bytes(keys: Keys) -> bytes:
    """Content of a key file."""
    return json.dumps(keys._asdict()).encode()


def read_keys(path: str | Path) -> Keys:
    """Reads a key file.

    Raises:
        UserError: there is none, it is garbled, or others can read it.
    """
    path = Path(path)
    try:
        mode = path.stat().st_mode
        found = Keys(**json.loads(path.read_text()))
    except FileNotFoundError:
        raise UserError(f"there is no key file {path}: copy the master's") from None
    except (OSError, ValueError, TypeError) as error:
        raise UserError(f"the key file {path} is garbled: copy the master's") from error
    if mode & 0o077:
        raise UserError(f"others can read the key file {path}: chmod 600 {path}")
    return found


class Channel:
    """One end of a connection; `receive` blocks as long as it is told, `send` never."""

    def __init__(self, socket: Any, routes: bool, codec: Codec) -> None:
        """`routes`: the master's end, which has many others."""
        self._socket, self._routes, self._codec = socket, routes, codec
        self.refused = 0
        """messages dropped because they were garbled"""

    @property
    def address(self) -> str:
        """Where the master listens, with the port that the system chose for port 0."""
        return self._socket.last_endpoint.decode()

    def send(self, kind: str, body: dict[str, Any], to: bytes = b"") -> bool:
        """Queues a message; False if the other end is gone or too far behind."""
        data = self._codec.dumps({"kind": kind, "body": body})
        try:
            parts = [to, data] if self._routes else [data]
            self._socket.send_multipart(parts, zmq.NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                return False
            raise
        return True

    def receive(self, seconds: float, others: Sequence[int] = ()) -> list[Message]:
        """All messages there are, after waiting for the first one so long.

        The wait also ends if one of `others`, file descriptors, can be read.
        """
        found: list[Message] = []
        waits = [(each, zmq.POLLIN) for each in (self._socket, *others)]
        if not zmq.zmq_poll(waits, int(1000 * seconds)):
            return found
        while len(found) < 1000:
            try:
                parts = self._socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                break
            sender = parts[0] if self._routes else b""
            message = self._decoded(sender, parts[-1]) if len(parts) <= 2 else None
            if message is None:
                self.refused += 1
            else:
                found.append(message)
        return found

    def _decoded(self, sender: bytes, data: bytes) -> Message | None:
        """A message, or None if it is none."""
        try:
            found = self._codec.loads(data)
            kind, body = found["kind"], found["body"]
        except (ValueError, TypeError, KeyError, RecursionError):
            return None
        if not isinstance(kind, str) or not isinstance(body, dict):
            return None
        return Message(sender, kind, body)


@contextlib.contextmanager
def listen(keys: Keys, codec: Codec = JSON) -> Iterator[Channel]:
    """The master's end, at `keys.address`.

    Raises:
        UserError: the address cannot be bound.
    """
    context = zmq.Context()
    guard = zmq.auth.thread.ThreadAuthenticator(context)
    try:
        guard.start()
        guard.configure_curve_callback("*", credentials_provider=_Known(keys))
        socket = context.socket(zmq.ROUTER)
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # to hear that an agent has gone
        # An agent with a name may be back before its old connection is missed.
        socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
        socket.curve_server = True
        socket.curve_publickey = keys.master_public.encode()
        socket.curve_secretkey = keys.master_secret.encode()
        _limit(socket, codec)
        try:
            socket.bind(keys.address)
        except zmq.ZMQError as error:
            raise UserError(
                f"cannot listen at {keys.address}: {error}; choose another --address"
            ) from error
        yield Channel(socket, True, codec)
    finally:
        guard.stop()
        context.destroy(linger=200)


class _Known:
    """Knows the agents' public key."""

    def __init__(self, keys: Keys) -> None:
        self._key = keys.agent_public.encode()

    def callback(self, domain: str, key: bytes) -> bool:
        """Whether this is an agent of the job."""
        return hmac.compare_digest(key, self._key)


@contextlib.contextmanager
def connect(keys: Keys, codec: Codec = JSON, name: bytes = b"") -> Iterator[Channel]:
    """An agent's end; connects again by itself as long as it lives.

    With a `name` the master can send to it under that, without having heard from it.
    """
    with _agent(keys, codec, zmq.DEALER) as socket:
        if name:
            socket.setsockopt(zmq.ROUTING_ID, name)
        socket.connect(keys.address)
        yield Channel(socket, False, codec)


class Outlet(Channel):
    """An agent's end to many masters that have the same keys."""

    def connect(self, address: str, name: bytes) -> None:
        """From now on messages to `name` go to the master at `address`."""
        self._socket.setsockopt(zmq.CONNECT_ROUTING_ID, name)
        self._socket.connect(address)

    def disconnect(self, address: str) -> None:
        """Forgets a master, and what was not sent to it yet."""
        self._socket.disconnect(address)


@contextlib.contextmanager
def reach(keys: Keys, codec: Codec = JSON) -> Iterator[Outlet]:
    """An agent of masters that are named later; `keys.address` is not used."""
    with _agent(keys, codec, zmq.ROUTER) as socket:
        socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        # Else what a master that was silent has not taken would keep this from ending.
        socket.setsockopt(zmq.LINGER, 0)
        yield Outlet(socket, True, codec)


@contextlib.contextmanager
def _agent(keys: Keys, codec: Codec, kind: int) -> Iterator[Any]:
    context = zmq.Context()
    try:
        socket = context.socket(kind)
        socket.curve_serverkey = keys.master_public.encode()
        socket.curve_publickey = keys.agent_public.encode()
        socket.curve_secretkey = keys.agent_secret.encode()
        _limit(socket, codec)
        yield socket
    finally:
        context.destroy(linger=200)


def _limit(socket: Any, codec: Codec) -> None:
    # Before it connects, or messages to a master that has gone would wait for ever.
    socket.setsockopt(zmq.LINGER, 200)
    socket.setsockopt(zmq.MAXMSGSIZE, codec.largest)
    # ZeroMQ's own heartbeats: a vanished peer is noticed, and connected to again.
    socket.setsockopt(zmq.HEARTBEAT_IVL, 1000)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, 5000)
    socket.setsockopt(zmq.RECONNECT_IVL, 100)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1000)
