"""Messaging between a run's processes: MessagePack over an encrypted channel.

A message holds numbers, strings, bytes, lists, string-keyed maps and arrays (sent as
dtype, shape and bytes). Nothing that is received is unpickled or evaluated.
"""

import math
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgpack
import numpy as np

from jaxlab.system import channel
from jaxlab.system.channel import Channel, Keys, Message

__all__ = ["Channel", "Keys", "Message", "connect", "listen", "new_keys", "pack"]

HEARTBEAT_INTERVAL_S = 0.5
COORDINATOR_TIMEOUT_S = 60.0
"""A process exits after this long without a message from the coordinator."""
ORPHANED_CODE = 3
"""The exit code of such a process, and of one whose parent is gone."""
_ARRAY_EXT_CODE = 1
_DTYPES = {name: np.dtype(name) for name in ("uint8", "int32", "float32", "bool")}


def pack(value: object) -> bytes:
    """Serializes a message."""
    packed = msgpack.packb(value, default=_pack_array)
    assert packed is not None
    return packed


def unpack(data: bytes) -> Any:
    """Deserializes a message; raises ValueError if the bytes are malformed."""
    try:
        return msgpack.unpackb(data, ext_hook=_unpack_array, max_ext_len=2**26)
    except ValueError:
        raise
    except Exception as error:  # msgpack has its own exception types
        raise ValueError(str(error)) from error


def _pack_array(value: object) -> object:
    if isinstance(value, np.ndarray):
        fields = [value.dtype.name, list(value.shape), value.tobytes()]
        return msgpack.ExtType(_ARRAY_EXT_CODE, msgpack.packb(fields))
    if isinstance(value, np.generic):
        return value.item()
    raise TypeError(f"cannot send a {type(value).__name__}")


def _unpack_array(code: int, data: bytes) -> np.ndarray:
    name, shape, content = msgpack.unpackb(data)
    if code != _ARRAY_EXT_CODE or name not in _DTYPES or len(shape) > 4:
        raise ValueError("unsupported extension type, array dtype or rank")
    dtype = _DTYPES[name]
    if any(type(n) is not int or n < 0 for n in shape):
        raise ValueError("invalid array shape")
    if len(content) != math.prod(shape) * dtype.itemsize:
        raise ValueError("array size does not match its shape")
    return np.frombuffer(content, dtype).reshape(shape)


CODEC = channel.Codec(pack, unpack, 2**27)


def new_keys(host: str = "127.0.0.1") -> Keys:
    """Generates keys for a coordinator on a free port of `host`."""
    with socket.socket() as probe:
        probe.bind((host, 0))
        port = probe.getsockname()[1]
    return channel.generate_keys(f"tcp://{host}:{port}")


@contextmanager
def listen(keys: Keys) -> Iterator[Channel]:
    """Opens the coordinator's end of the channel."""
    with channel.listen(keys, CODEC) as endpoint:
        yield endpoint


@contextmanager
def connect(keys: Keys) -> Iterator[Channel]:
    """Opens a peer's end of the channel; `keys` need not hold the master secret."""
    with channel.connect(keys, CODEC) as endpoint:
        yield endpoint


def heartbeat_ticks(channel: Channel) -> Iterator[None]:
    """Yields once per heartbeat interval until "stop"; drops all other messages.

    Exits the process if its parent is gone or the coordinator times out.
    """
    parent = os.getppid()
    last_received = time.monotonic()
    while True:
        yield
        deadline = time.monotonic() + HEARTBEAT_INTERVAL_S
        while (remaining := deadline - time.monotonic()) > 0:
            for message in channel.receive(remaining):
                last_received = time.monotonic()
                if message.kind == "stop":
                    return
        timed_out = time.monotonic() - last_received > COORDINATOR_TIMEOUT_S
        if os.getppid() != parent or timed_out:
            os._exit(ORPHANED_CODE)
