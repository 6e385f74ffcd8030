"""The messages between two neighbors, and their codec.

Class names and the order of fields are part of the network protocol.
"""

from typing import NamedTuple

import msgpack


class Status(NamedTuple):
    """Reports the sender's clock and lineage; exchanges begin once it has arrived."""

    progress: dict
    is_joining: bool
    """Whether the sender is about to adopt a model, and takes part in no exchange."""
    wants_status: bool
    early_checksum: int
    """A hash of the sender's weights after its first steps; 0 if they had not moved."""


class Request(NamedTuple):
    """Starts an exchange. Without a payload, it asks for a new estimate instead."""

    number: int
    fragment: int
    step: int
    debt: float
    payload: bytes


class Reply(NamedTuple):
    """Completes the exchange of the request `number`, which the sender has applied."""

    number: int
    step: int
    debt: float
    fraction: float
    """The receiver's fraction in the average."""
    payload: bytes


class Refusal(NamedTuple):
    """Reports that the request `number` has had no effect."""

    number: int
    step: int
    has_estimate: bool


class Close(NamedTuple):
    """Ends all exchanges of a pair; earlier messages may have been dropped."""


class SharedRequest(NamedTuple):
    """Requests a block of the shared arrays; offset 0 asks for their current values."""

    number: int
    step: int
    offset: int


class SharedBlock(NamedTuple):
    """Answers the `SharedRequest` with this number."""

    number: int
    step: int
    is_last: bool
    payload: bytes


class FinalRequest(NamedTuple):
    """Requests a block of the file with the final model."""

    offset: int


class FinalBlock(NamedTuple):
    """Carries a block of that file, which has `size` bytes."""

    offset: int
    size: int
    payload: bytes


class FinalDeclined(NamedTuple):
    """Reports that the sender trains on, because its model holds more work."""


GossipMessage = Status | Request | Reply | Refusal | Close | SharedRequest | SharedBlock
Message = GossipMessage | FinalRequest | FinalBlock | FinalDeclined
_TYPES = {kind.__name__: kind for kind in Message.__args__}


def encode_message(message: Message) -> bytes:
    """Serializes a message."""
    packed = msgpack.packb([type(message).__name__, *message])
    assert packed is not None
    return packed


def decode_message(data: bytes) -> Message | None:
    """Parses a message; returns None if it is malformed."""
    try:
        name, *values = msgpack.unpackb(data)
        kind = _TYPES[name]
    except ValueError, TypeError, KeyError, msgpack.UnpackException:
        return None
    if [type(value) for value in values] != list(kind.__annotations__.values()):
        return None
    return kind(*values)
