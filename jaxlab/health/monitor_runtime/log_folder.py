"""Writes a monitor's folder: TensorBoard events, and the log for `jaxlab analyze`."""

import contextlib
import itertools
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jaxlab import storage
from jaxlab.health.detectors.step_times.step_log import append_times, format_times
from jaxlab.health.detectors.step_times.times import Finding, StepTimes
from jaxlab.storage.append import AppendStream
from jaxlab.storage.event_files import open_event_file
from jaxlab.storage.summaries import encode_summary

MAX_RANK_TAGS = 16  # larger jobs get the maximum over ranks instead


def summarize_times(times: StepTimes) -> dict[str, float]:
    """Returns the mean seconds per step, in all and by cause and rank, by tag."""
    scalars = {"monitor/step_time": float(times.seconds.mean())}
    for name, x_tn in (times.causes or {}).items():
        count_n = np.isfinite(x_tn).sum(0)
        ranks = np.flatnonzero(count_n)
        mean_n = np.nansum(x_tn, axis=0)[ranks] / count_n[ranks]
        scalars[f"monitor/{name}"] = float(mean_n.mean())
        if len(count_n) > MAX_RANK_TAGS:
            scalars[f"monitor/{name}/max"] = float(mean_n.max())
        elif len(count_n) > 1:
            for rank, mean in zip(ranks, mean_n, strict=True):
                scalars[f"monitor/{name}/rank_{rank}"] = float(mean)
    return scalars


class LogFolder:
    """A local folder or one in a bucket; it is created with the first write."""

    def __init__(self, path: str | os.PathLike | storage.BucketPath) -> None:
        # The program may change its working directory before the first write.
        name = os.fspath(path) if isinstance(path, os.PathLike) else str(path)
        self.path = name if storage.is_url(name) else os.path.abspath(name)
        self._events: Any = None
        self._uploads: AppendStream | None = None
        self._position: int | None = None
        self._number = 0

    def write(
        self, times: StepTimes, goodput: float | None, findings: Sequence[Finding]
    ) -> None:
        """Appends steps to the log, and one point to each TensorBoard curve."""
        events = self._events = self._events or self._open()
        if self._uploads is None:
            append_times(self.path, times)
        else:
            self._uploads.write(format_times(times))
        # Where the step numbers restart, TensorBoard's axis continues.
        if self._position is None:
            self._position = self._number = int(times.steps[0]) - 1
        self._position += int(np.diff(times.steps, prepend=self._number).clip(1).sum())
        self._number = int(times.steps[-1])
        values: dict[str, float | str] = {**summarize_times(times)}
        if goodput is not None:
            values["monitor/goodput"] = goodput
        if findings:
            values["monitor/findings"] = "\n\n".join(map(str, findings))
        events.write(encode_summary(self._position, values))
        events.flush()

    def close(self) -> None:
        """Closes the files, which in a bucket uploads the rest."""
        with contextlib.ExitStack() as stack:
            for file in filter(None, (self._events, self._uploads)):
                stack.callback(file.close)

    def _open(self) -> Any:
        """Returns a new event file; in a bucket, also starts the log's uploads."""
        folder = storage.as_path(self.path)
        folder.mkdir(parents=True, exist_ok=True)
        events = open_event_file(folder)
        if not isinstance(folder, Path):
            stamp = time.time_ns()
            counts = itertools.count()

            def upload(lines: bytes) -> None:
                name = f"steps.{stamp}.{next(counts):07d}.jsonl"
                storage.write_bytes(folder / name, lines)

            self._uploads = AppendStream(folder, upload)
        return events
