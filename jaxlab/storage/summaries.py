"""Encodes scalars, texts and images as records of a TensorBoard event file."""

import io
import struct
import time
from collections.abc import Mapping


def encode_summary(step: int, values: Mapping[str, float | str | bytes]) -> bytes:
    """Returns one record with a step's scalars, texts and PNG files, by tag."""
    from tensorboard.compat.proto import event_pb2, types_pb2
    from tensorboard.summary.writer.record_writer import RecordWriter

    event = event_pb2.Event(wall_time=time.time(), step=step)  # pyright: ignore
    for tag, value in values.items():
        entry = event.summary.value.add(tag=tag)
        if isinstance(value, str):
            entry.metadata.plugin_data.plugin_name = "text"
            entry.tensor.dtype = types_pb2.DT_STRING  # pyright: ignore
            entry.tensor.string_val.append(value.encode())
        elif isinstance(value, bytes):
            entry.image.encoded_image_string = value
            entry.image.width, entry.image.height = struct.unpack_from(">II", value, 16)
        else:
            entry.simple_value = value
    record = io.BytesIO()
    RecordWriter(record).write(event.SerializeToString())
    return record.getvalue()
