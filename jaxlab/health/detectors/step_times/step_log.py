"""The step log in a monitor's folder: `steps*.jsonl`, one line per batch of steps.

A line has the fields of `StepTimes`, and a format number. Durations are whole
microseconds, with -1 for unknown. A loss is null if unknown, and the string "Infinity"
if it was not finite; older logs have the bare words NaN and Infinity, which are not
JSON. Files are read in the order of their names.
"""

import json
import math
import os
from pathlib import Path

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.detectors.step_times.times import StepTimes, concatenate_times
from jaxlab.storage import AnyPath, as_path

FORMAT = 1
FILE_PATTERN = "steps*.jsonl"


def format_times(times: StepTimes) -> str:
    """Returns the log's line for these steps, with its newline."""

    def encode(x: np.ndarray) -> list:
        return np.where(np.isfinite(x), np.rint(x * 1e6), -1).astype(np.int64).tolist()

    loss = times.loss
    record = {
        "format": FORMAT,
        "steps": times.steps.tolist(),
        "seconds": encode(times.seconds),
        "ranks": [int(rank) for rank in times.rank_ids],
        "own": None if times.own is None else encode(times.own),
        "causes": {k: encode(x) for k, x in (times.causes or {}).items() if x.any()},
        "loss": None if loss is None else [_encode_loss(x) for x in loss.tolist()],
    }
    return json.dumps(record, separators=(",", ":"), allow_nan=False) + "\n"


def _encode_loss(loss: float) -> float | str | None:
    if math.isfinite(loss):
        return float(f"{loss:.6g}")
    if math.isnan(loss):
        return None
    return "Infinity" if loss > 0 else "-Infinity"


def append_times(folder: str | Path, times: StepTimes) -> None:
    """Appends steps to the log in a local folder, which is created if need be."""
    os.makedirs(folder, exist_ok=True)
    with open(Path(folder) / "steps.jsonl", "a+b") as file:
        if file.tell():
            file.seek(-1, os.SEEK_END)
            file.write(b"" if file.read(1) == b"\n" else b"\n")  # after a torn line
        file.write(format_times(times).encode())


def read_times(folder: str | AnyPath) -> StepTimes:
    """Reads the step log in a folder or bucket, skipping lines that a crash has torn.

    Raises:
        UserError: there are no steps, or the log has a newer format.
    """
    parts = []
    for path in sorted(as_path(folder).glob(FILE_PATTERN), key=str):
        for line in path.read_bytes().splitlines():
            try:
                record = json.loads(line)
                if record["format"] > FORMAT:
                    raise UserError(
                        f"{path} has format {record['format']}, and this jaxlab reads "
                        f"format {FORMAT}; upgrade jaxlab"
                    )
                parts.append(_decode_times(record))
            except ValueError, KeyError, TypeError, RecursionError:
                continue
    if not parts:
        raise UserError(f"{folder} has no recorded steps in {FILE_PATTERN}")
    return concatenate_times(parts)


def _decode_times(record: dict) -> StepTimes:
    steps = np.array(record["steps"], np.int64)
    ranks = tuple(record["ranks"])

    def decode(values: list, *shape: int) -> np.ndarray:
        x = np.array(values, np.float64).reshape(len(steps), *shape)
        return np.where(x < 0, np.nan, x / 1e6)

    own = record["own"]
    loss = record["loss"]
    return StepTimes(
        steps,
        decode(record["seconds"]),
        None if own is None else decode(own, len(ranks)),
        {name: decode(x, len(ranks)) for name, x in record["causes"].items()},
        None if loss is None else np.array(loss, np.float64).reshape(len(steps)),
        ranks or None,
    )
