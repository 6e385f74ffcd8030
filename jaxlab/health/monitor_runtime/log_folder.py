"""Writes a monitor's folder: TensorBoard events, and the log for `jaxlab analyze`.

TensorBoard's first page sorts cards by tag, so the overview's tags begin with digits.
"""

import contextlib
import itertools
import math
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jaxlab import storage
from jaxlab.health.detectors.step_times.step_log import append_times, format_times
from jaxlab.health.detectors.step_times.times import Finding, StepTimes
from jaxlab.health.monitor_runtime.overview import (
    Note,
    Overview,
    begin_attempt,
    decode_overview,
    encode_overview,
)
from jaxlab.health.monitor_runtime.summary import RESTART_REMEDY, suggest_remedy
from jaxlab.health.protocol import RESTART_ENV, STATUS_FILE_ENV
from jaxlab.storage.append import AppendStream
from jaxlab.storage.event_files import open_event_file
from jaxlab.storage.summaries import encode_summary
from jaxlab.system import logs
from jaxlab.system.durations import format_seconds

logger = logs.get_logger(__name__)

MAX_RANK_TAGS = 16  # larger jobs get the maximum over ranks instead
CAUSES_TAG = "0_overview/1_step_time"
RANKS_TAG = "0_overview/2_ranks"
FINDINGS_TAG = "0_overview/3_findings"
LOSS_TAG = "0_overview/4_loss"
OVERVIEW_FILE = "overview.npz"
"""The charts' data, from which a restarted job continues them."""
MIN_DRAW_PERIOD_S = 10.0
MAX_DRAW_PERIOD_S = 300.0
"""Charts are redrawn when the monitor's age has doubled, but at least this often."""

_continued = set[str]()  # folders in which this process has had a monitor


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
        self._overview: Overview | None = None
        self._created_at = time.monotonic()
        self._draw_at = -math.inf
        self._has_new_steps = False
        self._has_new_notes = True

    def write(
        self,
        times: StepTimes,
        goodput: float | None,
        ended_at: float,
        has_numbers: bool = True,
    ) -> None:
        """Appends steps to the log, and one point to each TensorBoard curve.

        Args:
            times: the new steps.
            goodput: the device goodput so far, if known.
            ended_at: the Unix time at which the last step ended.
            has_numbers: the loop numbers its steps; else they are counted from zero.
        """
        self._events = self._events or self._open()
        if self._uploads is None:
            append_times(self.path, times)
        else:
            self._uploads.write(format_times(times))
        # Where the step numbers restart, TensorBoard's axis continues.
        if self._position is None:
            self._position = self._number = int(times.steps[0]) - 1
        self._position += int(np.diff(times.steps, prepend=self._number).clip(1).sum())
        self._number = int(times.steps[-1])
        values = summarize_times(times)
        if goodput is not None:
            values["monitor/goodput"] = goodput
        if times.loss is not None and len(losses := times.loss[~np.isnan(times.loss)]):
            values[LOSS_TAG] = float(losses.mean())
        self._write_summary(values)
        if self._overview is None:
            self._begin_overview(times, ended_at, has_numbers)
        else:
            self._overview.add_steps(times, ended_at)
        self._has_new_steps = True

    def write_findings(self, findings: Sequence[Finding]) -> None:
        """Writes findings with their remedies, at the last step that was written."""
        notes = [
            Note(str(x), suggest_remedy(x), x.ranks, x.cause or "") for x in findings
        ]
        self._write_notes(notes)

    def draw(self, now: float, is_last: bool) -> None:
        """Redraws the overview if it has a new finding, is old, or `is_last`.

        `now` is a time of `time.monotonic`.
        """
        overview = self._overview
        if overview is None or not (self._has_new_steps or self._has_new_notes):
            return
        is_due = is_last or self._has_new_notes or now >= self._draw_at
        # A supervised job may be killed at any time, and must know when it last ran.
        if is_due or STATUS_FILE_ENV in os.environ:
            path = storage.as_path(self.path) / OVERVIEW_FILE
            storage.write_bytes(path, encode_overview(overview))
        if not (is_due and overview.count):
            return
        from jaxlab.health.monitor_runtime import charts

        images = {CAUSES_TAG: charts.draw_causes(overview)}
        if overview.known_cn.shape[1] > 1:
            images[RANKS_TAG] = charts.draw_ranks(overview)
        if self._has_new_notes:
            images[FINDINGS_TAG] = charts.draw_notes(overview)
        self._write_summary(images)
        self._has_new_steps = self._has_new_notes = False
        age = now - self._created_at
        self._draw_at = now + min(max(age, MIN_DRAW_PERIOD_S), MAX_DRAW_PERIOD_S)

    def _begin_overview(
        self, times: StepTimes, ended_at: float, has_numbers: bool
    ) -> None:
        earlier = self._read_overview()
        last_step = earlier and earlier.last_step
        reason = os.environ.get(RESTART_ENV)
        # Only the first of a program's monitors follows the restart.
        is_restart = reason is not None and self.path not in _continued
        _continued.add(self.path)
        overview = begin_attempt(earlier, times, ended_at, is_restart, has_numbers)
        self._overview = overview
        if not is_restart:
            return
        message = f"restart {len(overview.restarts)} resumed at step {times.steps[0]:,}"
        if last_step is not None:
            downtime = format_seconds(overview.restarts[-1][1])
            message += f", {downtime} after step {last_step:,}"
        self._write_notes([Note(f"{message}: {reason}", RESTART_REMEDY)])

    def _read_overview(self) -> Overview | None:
        path = storage.as_path(self.path) / OVERVIEW_FILE
        try:
            return decode_overview(path.read_bytes()) if path.exists() else None
        except Exception as error:  # numpy and zipfile raise many types
            logger.warning(f"warning: the charts restart without {path}: {error}")
            return None

    def _write_notes(self, notes: Sequence[Note]) -> None:
        if self._overview is None or not notes:
            return
        for note in notes:
            self._overview.add_note(note)
        self._has_new_notes = True
        texts = [f"{note.message}\n\n**Remedy:** {note.remedy}" for note in notes]
        self._write_summary({"monitor/findings": "\n\n".join(texts)})

    def _write_summary(self, values: Mapping[str, float | str | bytes]) -> None:
        self._events.write(encode_summary(self._position or 0, values))
        self._events.flush()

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
