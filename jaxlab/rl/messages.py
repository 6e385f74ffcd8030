"""Messaging between a run's processes: MessagePack over an encrypted channel.

A message holds numbers, strings, bytes, lists, string-keyed maps and arrays (sent as
dtype, shape and bytes). Nothing that is received is unpickled or evaluated.
"""

import math
import os
import socket
import time
import uuid
import zlib
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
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
MAX_MESSAGE_BYTES = 2**27
LARGE_BYTES = 2**18
"""Above this size, a screenshot is sent compressed, and a blob is passed through the
run folder instead of in a message."""
_ARRAY_EXT_CODE = 1
_IMAGE_EXT_CODE = 2
_DTYPES = {name: np.dtype(name) for name in ("uint8", "int32", "float32", "bool")}


@dataclass(frozen=True)
class CompressedImage:
    """A screenshot, compressed without loss; `np.asarray` returns its pixels."""

    shape: tuple[int, ...]
    data: bytes

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        pixels = zlib.decompressobj().decompress(self.data, math.prod(self.shape))
        image = np.frombuffer(pixels, np.uint8).reshape(self.shape)
        return np.array(image, dtype, copy=copy)


Screenshot = np.ndarray | CompressedImage


def compress_image(image: np.ndarray) -> Screenshot:
    """Compresses a uint8 image above `LARGE_BYTES`; returns any other unchanged."""
    if image.nbytes <= LARGE_BYTES or image.dtype != np.uint8:
        return image
    return CompressedImage(image.shape, zlib.compress(image.tobytes(), 1))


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
    if isinstance(value, CompressedImage):
        fields = ["uint8", list(value.shape), value.data]
        return msgpack.ExtType(_IMAGE_EXT_CODE, msgpack.packb(fields))
    if isinstance(value, np.generic):
        return value.item()
    raise TypeError(f"cannot send a {type(value).__name__}")


def _unpack_array(code: int, data: bytes) -> np.ndarray | CompressedImage:
    name, shape, content = msgpack.unpackb(data)
    is_known = code in (_ARRAY_EXT_CODE, _IMAGE_EXT_CODE)
    if not is_known or name not in _DTYPES or len(shape) > 4:
        raise ValueError("unsupported extension type, array dtype or rank")
    dtype = _DTYPES[name]
    if any(type(n) is not int or n < 0 for n in shape):
        raise ValueError("invalid array shape")
    if code == _IMAGE_EXT_CODE:
        return CompressedImage(tuple(shape), content)
    if len(content) != math.prod(shape) * dtype.itemsize:
        raise ValueError("array size does not match its shape")
    return np.frombuffer(content, dtype).reshape(shape)


def _pack_message(value: object) -> bytes:
    packed = pack(value)
    if len(packed) > MAX_MESSAGE_BYTES:  # the receiver would silently disconnect
        raise ValueError(
            f"a message of {len(packed) >> 20} MiB exceeds the limit of "
            f"{MAX_MESSAGE_BYTES >> 20}; lower envs.size or policy.history_length"
        )
    return packed


# Encryption adds a few bytes.
CODEC = channel.Codec(_pack_message, unpack, MAX_MESSAGE_BYTES + 1024)


def new_keys(host: str = "127.0.0.1") -> Keys:
    """Generates keys for a coordinator on a free port of `host`."""
    with socket.socket() as probe:
        probe.bind((host, 0))
        port = probe.getsockname()[1]
    return channel.generate_keys(f"tcp://{host}:{port}")


def listen(keys: Keys) -> AbstractContextManager[Channel]:
    """Opens the coordinator's end of the channel."""
    return channel.listen(keys, CODEC)


def connect(keys: Keys) -> AbstractContextManager[Channel]:
    """Opens a peer's end of the channel; `keys` need not hold the master secret."""
    return channel.connect(keys, CODEC)


def connect_watched(keys: Keys) -> AbstractContextManager[channel.WatchedChannel]:
    """Opens a peer's end that keeps its address when it reconnects."""
    return channel.connect_watched(keys, uuid.uuid4().hex.encode(), CODEC)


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
