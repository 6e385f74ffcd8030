"""Writes the supervisor's event log, status file, metrics and goodput.

Each line of `events.jsonl` is a JSON object with `time` (Unix time), `event` and the
event's own fields. `status.json` is replaced about once a second; `jaxlab supervise
status` displays it. If the disk is full, writes are dropped and the job continues.
"""

import collections
import contextlib
import json
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TextIO, runtime_checkable

import numpy as np

from jaxlab.health.protocol import format_exit_code
from jaxlab.health.steer import Job
from jaxlab.health.types import JobStatus, Phase, Window, format_ms
from jaxlab.system.files import write_text

STATUS_TIMES = ("local", "wait")
"""The `Window` fields that the status shows for each rank."""
NUM_RECENT_EVENTS = 6
STALE_STATUS_S = 30.0
"""Age at which the status of an unfinished job shows that its supervisor is gone."""


@runtime_checkable
class Writer(Protocol):
    """A metrics writer, such as `jaxlab.training.metrics.Writer`."""

    def scalars(self, step: int, values: Mapping[str, Any]) -> None:
        """Writes the scalar metrics of a step."""

    def text(self, step: int, tag: str, text: str) -> None:
        """Writes a text."""

    def image(self, step: int, tag: str, pixels_hwc: np.ndarray) -> None:
        """Writes an image."""


class Downtime(NamedTuple):
    """Seconds without training progress, broken down by cause as in the C4 paper."""

    lost_work: float = 0.0
    """Repeating the steps since the last checkpoint."""
    detection: float = 0.0
    """From the last progress to the first diagnosis."""
    isolation: float = 0.0
    """Confirming the diagnosis, probing links and killing the old processes."""
    reinit: float = 0.0
    """From then until the first step of the new processes."""

    def plus(self, other: Downtime) -> Downtime:
        """Returns the field-wise sum."""
        return Downtime(*(a + b for a, b in zip(self, other, strict=True)))


class Goodput(NamedTuple):
    """Tracks the time spent on steps that were run for the first time."""

    started_at: float
    useful: float = 0.0
    """Seconds spent on such steps."""
    step: int = 0
    """The highest completed step."""
    downtime: Downtime = Downtime()

    def add_steps(self, window: Window) -> Goodput:
        """Adds the steps of a window; repeated steps count as lost work."""
        if window.number is None or not len(window.number):
            return self
        is_new = window.number > self.step
        lost = Downtime(lost_work=float(window.step[~is_new].sum()))
        return self._replace(
            useful=self.useful + float(window.step[is_new].sum()),
            step=max(self.step, int(window.number.max())),
            downtime=self.downtime.plus(lost),
        )

    def fraction(self, now: float) -> float:
        """Returns useful time divided by elapsed time."""
        return self.useful / max(now - self.started_at, 1e-9)


class EventLog:
    """Writes the files of a job's `health` folder."""

    def __init__(
        self,
        folder: Path,
        writer: Writer | None,
        log: Callable[[str], object],
        wall_clock: Callable[[], float] = time.time,
        on_event: Callable[[Mapping[str, Any]], object] = lambda event: None,
    ) -> None:
        """Opens the event log for appending, creating `folder` if it is missing.

        `writer` receives metrics, texts and images, `log` each human-readable message,
        and `on_event` each event. `wall_clock` returns the Unix time.
        """
        folder.mkdir(parents=True, exist_ok=True)
        self._events: TextIO = open(folder / "events.jsonl", "a", encoding="utf-8")
        self._folder = folder
        self._write_failed = False
        self._writer = writer
        self._log = log
        self._wall_clock = wall_clock
        self._on_event = on_event
        self._recent = collections.deque[str](maxlen=NUM_RECENT_EVENTS)
        self._times: list[dict[str, float]] = []

    def record(self, event: str, step: int = 0, text: str = "", **fields: Any) -> None:
        """Appends an event, and logs its text, if any, above its `lines` field."""
        now = self._wall_clock()
        row = {"time": now, "event": event, "step": step, "text": text, **fields}
        with self._ignore_write_errors():
            self._events.write(json.dumps(row) + "\n")
            self._events.flush()
        self._on_event(row)
        if text:
            clock = time.strftime("%H:%M:%S", time.localtime(row["time"]))
            self._recent.append(f"{clock} [{event}] {text}")
            details = [f"    {line}" for line in fields.get("lines", ())]
            self._log("\n".join([self._recent[-1], *details]))
            if self._writer:
                with self._ignore_write_errors():
                    self._writer.text(step, f"health/{event}", text)

    @contextlib.contextmanager
    def _ignore_write_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if not self._write_failed:
                self._write_failed = True
                text = f"cannot write in {self._folder}: {error.strerror}"
                self._log(f"{text}; the job continues without these files")

    def write_file(self, name: str, text: str) -> None:
        """Atomically replaces a file in the folder, or in a subfolder of it."""
        with self._ignore_write_errors():
            (self._folder / name).parent.mkdir(exist_ok=True)
            write_text(self._folder / name, text)

    def write_metrics(self, window: Window, goodput: Goodput, now: float) -> None:
        """Writes the mean step statistics of a window as one metrics point."""
        if window.number is None or not len(window.number):
            return
        n = window.local.shape[1]
        self._times = [
            {name: _mean(getattr(window, name), r) for name in STATUS_TIMES}
            for r in range(n)
        ]
        if self._writer is None:
            return
        values = {
            "health/step_time": float(window.step.mean()),
            "health/pure_comm": float(window.pure_comm.mean()),
            "health/goodput": goodput.fraction(now),
        }
        values |= {f"health/local/rank_{r}": _mean(window.local, r) for r in range(n)}
        values |= {f"health/wait/rank_{r}": _mean(window.wait, r) for r in range(n)}
        down = goodput.downtime._asdict()
        values |= {f"health/downtime/{name}": down[name] for name in down}
        with self._ignore_write_errors():
            self._writer.scalars(int(window.number[-1]), values)

    def write_delays(self, step: int, delay: np.ndarray) -> None:
        """Writes the delays between ranks, as an event and as a heat map."""
        finite = [
            [x if np.isfinite(x) else None for x in row] for row in delay.tolist()
        ]
        self.record("delay", step, seconds=finite)
        if self._writer is not None:
            with self._ignore_write_errors():
                self._writer.image(step, "health/delay", render_heatmap(delay))

    def write_status(
        self,
        job: Job,
        status: JobStatus,
        pids: Mapping[int, int | None],
        goodput: Goodput,
        last_diagnosis: str,
        now: float,
        outcome: str = "",
        codes: Sequence[int | None] = (),
    ) -> None:
        """Replaces the status file.

        `outcome` is "done", "failed" or "stopped" once the job is over, and `codes` are
        the ranks' exit codes.
        """
        ranks = [
            {
                "rank": rank,
                "slot": str(slot),
                "phase": int(status.phase[rank]),
                "step": int(status.step[rank]),
                "progress": float(now - status.progress[rank]),
                "pid": pids.get(rank),
            }
            for rank, slot in enumerate(job.members)
        ]
        if len(self._times) == len(ranks):
            for row, times in zip(ranks, self._times, strict=True):
                row |= {k: x for k, x in times.items() if math.isfinite(x)}
        for row, code in zip(ranks, codes, strict=False):
            row |= {} if code is None else {"code": code}
        contents = {
            "time": self._wall_clock(),
            "state": outcome or ("suspicious" if job.suspicion else "running"),
            "generation": job.generation,
            "step": goodput.step,
            "goodput": goodput.fraction(now),
            "downtime": goodput.downtime._asdict(),
            "ranks": ranks,
            "spares": [*map(str, job.spares)],
            "evicted": [str(slot) for slot, _ in job.evicted],
            "last": last_diagnosis,
            "recent": [*self._recent],
        }
        self.write_file("status.json", json.dumps(contents))

    def close(self) -> None:
        """Closes the event log."""
        with contextlib.suppress(OSError):  # flushing fails if the disk is full
            self._events.close()


def _mean(values: np.ndarray, rank: int) -> float:
    column = values[:, rank]
    finite = column[np.isfinite(column)]
    return float(finite.mean()) if len(finite) else float("nan")


def render_heatmap(delay: np.ndarray, cell: int = 16) -> np.ndarray:
    """Renders the delays between ranks as an image, uint8[n * cell, n * cell, 3].

    Rows are sources and columns destinations. Dark is fast and bright is slow, on a log
    scale; gray means not measured, and red means no response.
    """
    finite = delay[np.isfinite(delay) & (delay > 0)]
    low, high = (finite.min(), finite.max()) if len(finite) else (1.0, 1.0)
    span = max(np.log(high / low), np.log(4.0))
    with np.errstate(invalid="ignore", divide="ignore"):
        level = np.clip(np.log(delay / low) / span, 0, 1)
    level = np.where(np.isfinite(level), level, 0.0)
    colors = np.stack([level, level**2 * 0.9, 0.25 + 0.25 * level], -1)
    colors[np.isnan(delay)] = 0.5
    colors[np.isposinf(delay)] = (1.0, 0.0, 0.0)
    pixels = (255 * colors).round().astype(np.uint8)
    cell = max(1, min(cell, 1024 // max(len(delay), 1)))
    return pixels.repeat(cell, 0).repeat(cell, 1)


def format_status(status: Mapping[str, Any], now: float) -> str:
    """Formats the contents of the status file as a table."""
    age = now - status["time"]
    state = status["state"]
    if state in ("running", "suspicious") and age > STALE_STATUS_S:
        state = f"no supervisor (last state: {state})"
    head = (
        f"{state}, generation {status['generation']}, step {status['step']}, "
        f"goodput {status['goodput']:.1%}, {age:.0f} s ago"
    )
    lines = [
        head,
        f"{'rank':>4}  {'slot':16} {'pid':>8} {'phase':11} {'step':>8} "
        f"{'arrives':>9} {'inside':>9}  last progress",
    ]
    for row in status["ranks"]:
        phase = Phase(row["phase"]).name.lower()
        local, wait = (
            format_ms(row[name]) if name in row else "" for name in STATUS_TIMES
        )
        lines.append(
            f"{row['rank']:>4}  {row['slot']:16} {row['pid'] or '':>8} {phase:11} "
            f"{row['step']:>8} {local:>9} {wait:>9}  {row['progress']:.1f} s ago"
        )
        if "code" in row:
            lines[-1] += f", {format_exit_code(row['code'])}"
    spare: Sequence[str] = status["spares"]
    lines.append(f"spares {', '.join(spare) or 'none'}")
    lines.append(f"evicted {', '.join(status['evicted']) or 'none'}")
    down = ", ".join(f"{k} {v:.1f} s" for k, v in status["downtime"].items())
    lines.append(f"downtime: {down}")
    lines += [f"  {line}" for line in status["recent"]]
    return "\n".join(lines)
