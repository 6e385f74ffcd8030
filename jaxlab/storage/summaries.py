"""Encodes scalars, texts and images as records of a TensorBoard event file."""

import io
import struct
import time
from collections.abc import Mapping
from typing import Any


def encode_summary(step: int, values: Mapping[str, float | str | bytes]) -> bytes:
    """Returns one record with a step's scalars, texts and PNG files, by tag."""
    entries = []
    for tag, value in values.items():
        entry: dict[str, Any] = {"tag": tag}
        if isinstance(value, str):
            entry["metadata"] = {"plugin_data": {"plugin_name": "text"}}
            entry["tensor"] = {"dtype": "DT_STRING", "string_val": [value.encode()]}
        elif isinstance(value, bytes):
            width, height = struct.unpack_from(">II", value, 16)
            entry["image"] = dict(
                encoded_image_string=value, width=width, height=height
            )
        else:
            entry["simple_value"] = value
        entries.append(entry)
    return encode_event(step, summary={"value": entries})


def encode_event(step: int, **content: Any) -> bytes:
    """Returns the record of an event with these fields of TensorBoard's proto."""
    from tensorboard.compat.proto import event_pb2
    from tensorboard.summary.writer.record_writer import RecordWriter

    event = event_pb2.Event(wall_time=time.time(), step=int(step), **content)  # pyright: ignore
    record = io.BytesIO()
    RecordWriter(record).write(event.SerializeToString())
    return record.getvalue()
