"""Writes a run's metrics to TensorBoard event files and `metrics.jsonl`.

Events use TensorBoard's own record format and protos, without TensorFlow or torch. (Its
EventFileWriter imports TensorFlow if installed, so the underlying RecordWriter is
used.) In a local folder every call flushes, so a killed process loses nothing it has
logged, and what a full disk refuses is written by a later call. In a bucket a thread
uploads from time to time, and `Writer.flush` at once.

A resumed run rolls both files back to its resume step: later rows are removed from
`metrics.jsonl`, and later events are hidden. A SessionLog START event also
makes TensorBoard purge those it has already read; its default loader ignores that event
and keeps showing them until it is restarted.
"""

import contextlib
import io
import json
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Protocol, SupportsFloat, TextIO, runtime_checkable

import numpy as np

from jaxlab import storage
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath
from jaxlab.storage.append import AppendFile, AppendStream
from jaxlab.storage.event_files import open_event_file, roll_back_events
from jaxlab.storage.summaries import encode_event, encode_summary

METRICS_FILE = "metrics.jsonl"
_NON_FINITE = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}


@runtime_checkable
class Logger(Protocol):
    """An additional destination of the scalars; see `training.loggers`."""

    def send(self, step: int, values: Mapping[str, float]) -> None:
        """Receives the metrics of one step, by tag."""

    def close(self) -> None:
        """Called once, at the end."""


class Writer:
    """Writes a run's metrics; a context manager, created by `open_writer`."""

    def __init__(
        self,
        rows: TextIO | AppendFile | AppendStream,
        events: BinaryIO | AppendFile | AppendStream,
        resume_step: int,
    ) -> None:
        self._rows = rows
        self._events = events
        self._streams = [x for x in (rows, events) if isinstance(x, AppendStream)]
        self._loggers: list[Logger] = []
        self._copies: dict[str, str] = {}
        self._write(encode_event(0, file_version="brain.Event:2"))
        self._write(encode_event(resume_step + 1, session_log={"status": "START"}))

    def scalars(self, step: int, values: Mapping[str, SupportsFloat]) -> None:
        """Writes one step's metrics as a JSONL row and as TensorBoard scalars.

        Args:
            step: optimizer steps completed.
            values: numbers by `component/name` tag. The row keeps float64, with NaN and
                infinities as strings; TensorBoard keeps float32.
        """
        numbers = {tag: float(value) for tag, value in values.items()}
        exact = {tag: _json_float(value) for tag, value in numbers.items()}
        self._rows.write(json.dumps({"step": int(step), **exact}) + "\n")
        self._rows.flush()
        copies = {new: numbers[x] for x, new in self._copies.items() if x in numbers}
        self._write(encode_summary(step, numbers | copies))
        for logger in self._loggers:
            logger.send(int(step), dict(numbers))

    def copy_tags(self, copies: Mapping[str, str]) -> None:
        """Repeats later scalars under a second tag, in TensorBoard: {tag: copy}."""
        self._copies |= copies

    def add(self, others: Iterable[Logger]) -> None:
        """Also sends the scalars to these loggers, and closes them at the end."""
        self._loggers += others

    def text(self, step: int, tag: str, text: str) -> None:
        """Writes text, which TensorBoard renders as Markdown."""
        self._write(encode_summary(step, {tag: text}))

    def image(self, step: int, tag: str, pixels_hwc: np.ndarray) -> None:
        """Writes an image, uint8[height, width, channels] with 3 or 4 channels."""
        from PIL import Image  # comes with tensorboard

        png = io.BytesIO()
        Image.fromarray(pixels_hwc).save(png, "PNG")
        self._write(encode_summary(step, {tag: png.getvalue()}))

    def hparams(
        self,
        values: Mapping[str, Any],
        metrics: Sequence[str] = (),
        trial_id: str | None = None,
    ) -> None:
        """Writes the run's row of TensorBoard's HParams page.

        No experiment summary is written: TensorBoard would take one run's columns for
        all runs, and without one it collects the settings and scalars of every run.
        `metrics` is thus unused. Values other than bools, numbers and strings are shown
        as JSON. `trial_id` names the row; by default it is a hash of the values.
        """
        from tensorboard.plugins.hparams import summary_v2 as hp

        values = {
            name: v if isinstance(v, bool | int | float | str) else json.dumps(v)
            for name, v in values.items()
        }
        self._write(encode_event(0, summary=hp.hparams_pb(values, trial_id)))

    def layout(self, categories: Mapping[str, Mapping[str, str]]) -> None:
        """Writes the Custom Scalars page's layout: {category: {title: tag regex}}."""
        from tensorboard.plugins.custom_scalar import layout_pb2, metadata
        from tensorboard.util.tensor_util import make_tensor_proto

        protos: Any = layout_pb2
        layout = protos.Layout()
        for title, charts in categories.items():
            category = layout.category.add(title=title)
            for name, pattern in charts.items():
                category.chart.add(title=name).multiline.tag.append(pattern)
        value = {
            "tag": metadata.CONFIG_SUMMARY_TAG,
            "metadata": metadata.create_summary_metadata(),
            "tensor": make_tensor_proto(layout.SerializeToString()),
        }
        self._write(encode_event(0, summary={"value": [value]}))

    def flush(self) -> None:
        """Blocks until a bucket has everything logged so far; thread-safe.

        A local folder has it after every call, unless its disk is full.
        """
        for stream in self._streams:
            stream.sync()

    def close(self) -> None:
        """Closes both files, and the other loggers."""
        with contextlib.ExitStack() as stack:
            for output in reversed([self._rows, self._events, *self._loggers]):
                stack.callback(output.close)

    def __enter__(self) -> Writer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _write(self, record: bytes) -> None:
        self._events.write(record)
        self._events.flush()


def open_writer(
    folder: str | AnyPath | None,
    resume_step: int | None,
    loggers: Sequence[Any] = ("jsonl", "tensorboard"),
) -> Writer:
    """Opens the metrics of a run folder, for a new or a resumed run.

    Args:
        folder: a path or a bucket's URL, which receives `metrics.jsonl` and new event
            files; None on processes that write nothing.
        resume_step: the restored step, after which all metrics are dropped; None drops
            all.
        loggers: as in the config. `tensorboard` enables the event file; `jsonl` enables
            the rows, as does `wandb`, which rereads them.

    Raises:
        UserError: the folder is not writable, or `metrics.jsonl` is corrupt.

    Examples:
        >>> from jaxlab import training
        >>> with training.open_writer("run", None) as writer:
        ...     writer.scalars(1, {"train/loss": 2.5})
        >>> training.read_jsonl("run/metrics.jsonl")
        [{'step': 1, 'train/loss': 2.5}]
    """
    last_step = -1 if resume_step is None else resume_step
    if folder is None:
        return Writer(open(os.devnull, "w"), open(os.devnull, "wb"), last_step)
    path = storage.as_path(folder)
    try:
        path.mkdir(parents=True, exist_ok=True)
        with_rows = "jsonl" in loggers or "wandb" in loggers
        rows = _open_rows(path / METRICS_FILE, last_step, with_rows)
        roll_back_events(path, last_step)
        with_events = "tensorboard" in loggers
        events = open_event_file(path) if with_events else open(os.devnull, "wb")
        return Writer(rows, events, last_step)
    except OSError as error:
        reason = error.strerror
        raise UserError(f"cannot write metrics in {path}: {reason}") from error


def _open_rows(path: AnyPath, last_step: int, enabled: bool) -> Any:
    """Drops the rows after `last_step`, and returns a file that appends new ones."""
    exists = path.exists()
    rows = _read_rows(path) if exists else []
    kept = "".join(f"{line}\n" for line, row in rows if row["step"] <= last_step)
    if exists or (enabled and not isinstance(path, Path)):
        storage.write_text(path, kept)
    if not enabled:
        return open(os.devnull, "w")
    if isinstance(path, Path):
        return AppendFile(io.FileIO(path, "a"))
    uploaded = kept.encode()

    def upload(lines: bytes) -> None:
        nonlocal uploaded
        storage.write_bytes(path, [uploaded, lines])
        uploaded += lines

    return AppendStream(path.parent, upload)


def read_jsonl(path: str | AnyPath) -> list[dict[str, Any]]:
    """Reads the rows of a `metrics.jsonl`: `step` as an int, and each tag as a float.

    An unterminated last line, as left by a killed or running writer, is ignored.

    Raises:
        UserError: a line is not a row of metrics.
    """
    return [
        {
            key: value if key == "step" else _NON_FINITE.get(value, value)
            for key, value in row.items()
        }
        for _, row in _read_rows(storage.as_path(path))
    ]


def _json_float(value: float) -> float | str:
    if math.isfinite(value):
        return value
    if math.isnan(value):
        return "NaN"
    return "Infinity" if value > 0 else "-Infinity"


def _read_rows(path: AnyPath) -> list[tuple[str, dict[str, Any]]]:
    """Returns a file's complete lines, each with its parsed row."""
    *lines, _ = path.read_text(encoding="utf-8", errors="replace").split("\n")
    rows = []
    for number, line in enumerate(lines, 1):
        try:
            row = json.loads(line)
            int(row["step"])
        except ValueError, TypeError, KeyError, RecursionError:
            raise UserError(
                f"{path}, line {number} is no row of metrics; remove that line"
            ) from None
        rows.append((line, row))
    return rows
