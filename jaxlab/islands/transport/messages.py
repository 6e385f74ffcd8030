"""The packets that islands send each other, with their codec and validation.

Class names and the order of fields are part of the network protocol.
"""

from typing import Any, NamedTuple

import msgpack

from jaxlab.system.channel import Codec

CHUNK_BYTES = 2**18
"""The most data that a `Chunk` carries."""
BROADCAST = ""
"""The recipient that stands for all live peers."""


class Bye(NamedTuple):
    """Announces that the sender is leaving the group."""


class Stage(NamedTuple):
    """Reports the sender's stage at the end of training."""

    stage: int


class Chunk(NamedTuple):
    """Carries the bytes at `offset` of the sender's stream; see `stream`."""

    start: int
    """The offset before which the sender will repeat nothing."""
    offset: int
    is_last: bool
    """Whether these bytes end a message."""
    window: int
    """The bytes that the sender allows itself to have in flight."""
    data: bytes


class Ack(NamedTuple):
    """Reports that the receiver's stream has arrived up to `offset`."""

    offset: int


class Ping(NamedTuple):
    """Requests a `Pong`; see `reachability`."""


class Pong(NamedTuple):
    """Answers a `Ping`."""


Packet = Bye | Ping | Pong | Stage | Chunk | Ack
Outbox = list[tuple[str, Packet]]
"""Packets to send, each with the name of its recipient or `BROADCAST`."""
_PACKET_TYPES = {kind.__name__: kind for kind in Packet.__args__}


def _loads(data: bytes) -> Any:
    try:
        return msgpack.unpackb(data)
    except ValueError:
        raise
    except Exception as error:  # msgpack has its own types
        raise ValueError(str(error)) from error


def _dumps(value: object) -> bytes:
    packed = msgpack.packb(value)
    assert packed is not None
    return packed


CODEC = Codec(_dumps, _loads, CHUNK_BYTES + 1024)


def encode_packet(sender: str, packet: Packet) -> dict[str, Any]:
    """Returns the channel message body for a packet from the incarnation `sender`."""
    return {"by": sender, "is": list(packet)}


def decode_packet(kind: str, body: dict[str, Any]) -> tuple[str, Packet] | None:
    """Returns the sender's incarnation ID and the packet, or None if it is invalid."""
    sender = body.get("by")
    values = body.get("is")
    packet_type = _PACKET_TYPES.get(kind)
    if not (isinstance(sender, str) and isinstance(values, list) and packet_type):
        return None
    types = list(packet_type.__annotations__.values())
    if [type(value) for value in values] != types:
        return None
    return sender, packet_type(*values)
