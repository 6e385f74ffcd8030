"""TensorBoard's event files: their names and scalars, and rolling them back.

In a local folder a process appends to one file. In a bucket it uploads a series of
segments, which never change; each name ends with the last step that the segment holds.
"""

import contextlib
import io
import os
import re
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jaxlab.errors import UserError
from jaxlab.storage.append import AppendFile, AppendStream
from jaxlab.storage.files import write_bytes
from jaxlab.storage.paths import AnyPath, BucketPath

_SUMMARY = re.compile(
    rb"(?:\x09.{8})?(?:\x10([\x80-\xff]*[\x00-\x7f]))?(\x2a)", re.DOTALL
)
"""The start of an event with a summary: wall time, step, and the field's tag."""
_HIDDEN = 0x7A
"""A protobuf field tag that event readers do not know."""
_SEGMENT = re.compile(r"(.*?)(?:\.step(-?\d+))?")


def open_event_file(folder: AnyPath) -> Any:
    """Opens a new event file, whose name sorts after those of the existing ones."""
    stamps = [
        int(match[1])
        for path in folder.glob("events.out.tfevents.*")
        if (match := re.match(r"events\.out\.tfevents\.(\d+)", path.name))
    ]
    stamp = max([int(time.time()), *(s + 1 for s in stamps)])
    name = f"events.out.tfevents.{stamp:010d}.{socket.gethostname()}.{os.getpid()}"
    if isinstance(folder, Path):
        return AppendFile(io.FileIO(folder / name, "x"))
    count = 0

    def upload(records: bytes) -> None:
        nonlocal count
        steps = (step for step, *_ in _find_summaries(io.BytesIO(records)))
        segment = f"{name}.{count:07d}.step{max(steps, default=-1)}"
        write_bytes(folder / segment, records)
        count += 1

    return AppendStream(folder, upload)


def roll_back_events(folder: AnyPath, last_step: int) -> None:
    """Hides the summaries of steps after `last_step` in a folder's event files."""
    for path in folder.glob("*tfevents*"):
        if isinstance(path, BucketPath):
            _replace_segment(path, last_step)
            continue
        # Another user may own it.
        with contextlib.suppress(OSError), open(path, "r+b") as file:
            _hide_summaries(file, last_step)


def _replace_segment(path: BucketPath, last_step: int) -> None:
    """Hides the summaries after `last_step` in one event file of a bucket.

    Such a file, a segment, never changes. So it is replaced by a copy whose name ends
    with `last_step` and sorts at the same place. Nothing happens if the segment's name
    shows that it has no later step.
    """
    stem, step = _SEGMENT.fullmatch(path.name).groups()  # pyright: ignore
    if step is None or int(step) > last_step:
        records = io.BytesIO(path.read_bytes())
        _hide_summaries(records, last_step)
        replacement = path.with_name(f"{stem}.step{last_step}")
        write_bytes(replacement, records.getvalue())
        path.unlink()


def read_scalars(path: AnyPath) -> Iterator[tuple[str, float, int, float]]:
    """Yields the tag, wall time, step and value of each scalar in an event file.

    A last record that is still being written is skipped. TensorBoard's own reader
    opens no bucket without TensorFlow, and computes its checksums in Python.

    Raises:
        UserError: a record is no event.
    """
    from google.protobuf.message import DecodeError
    from tensorboard.compat.proto import event_pb2
    from tensorboard.util.tensor_util import make_ndarray

    content = path.read_bytes()
    for _, start, size, _ in _find_summaries(io.BytesIO(content)):
        record = content[start + 12 : start + 12 + size]
        try:
            event = event_pb2.Event.FromString(record)  # pyright: ignore
        except DecodeError:
            raise UserError(f"{path} is corrupt at byte {start}") from None
        for value in event.summary.value:
            if value.HasField("simple_value"):
                yield value.tag, event.wall_time, event.step, value.simple_value
            elif value.HasField("tensor") and not value.tensor.tensor_shape.dim:
                if (x := make_ndarray(value.tensor)).dtype.kind in "fiu":
                    yield value.tag, event.wall_time, event.step, float(x)


def _hide_summaries(file: Any, last_step: int) -> None:
    """Gives the `summary` field of later events a number that readers skip.

    A local file may be open elsewhere, so nothing is removed or moved.
    """
    from tensorboard.summary.writer.record_writer import RecordWriter

    for step, offset, size, tag_offset in _find_summaries(file):
        if step > last_step:
            file.seek(offset + 12)
            event = bytearray(file.read(size))
            event[tag_offset] = _HIDDEN
            file.seek(offset)
            RecordWriter(file).write(bytes(event))


def _find_summaries(file: Any) -> Iterator[tuple[int, int, int, int]]:
    """Yields each summary's step, record offset, event size and field tag offset."""
    offset = 0
    end = file.seek(0, os.SEEK_END)
    file.seek(0)
    # A record: length, its checksum (4 bytes), the event, its checksum (4 bytes).
    while len(head := file.read(12 + 32)) > 12:
        (size,) = struct.unpack_from("<Q", head)
        if offset + size + 16 > end:
            return  # truncated by a kill; readers ignore it too
        if match := _SUMMARY.match(head, 12, 12 + size):
            yield _decode_varint(match[1] or b"\0"), offset, size, match.start(2) - 12
        offset += size + 16
        file.seek(offset)


def _decode_varint(varint: bytes) -> int:
    """Decodes a protobuf varint as a signed 64-bit integer."""
    value = sum((byte & 127) << 7 * i for i, byte in enumerate(varint))
    return value - (value >> 63 << 64)
