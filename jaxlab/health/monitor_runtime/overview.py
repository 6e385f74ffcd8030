"""Condenses a whole job, across its restarts, into the data of the overview's charts.

The size is bounded: when the columns are full, neighbors are merged.

Shape suffixes in names: t is the step, c the column, n the rank.
"""

import dataclasses
import io
import json
from typing import NamedTuple

import numpy as np

from jaxlab.health.detectors.step_times.heat_map import measure_lags
from jaxlab.health.detectors.step_times.times import StepTimes, slice_times

FORMAT = 1
COLUMNS = 128
MAX_NOTES = 32
REPEATED = "repeated"
"""The cause of all time in steps that an earlier attempt had already taken."""


class Note(NamedTuple):
    """A finding or a restart, as the overview lists it."""

    message: str
    remedy: str
    ranks: tuple[int, ...] = ()
    cause: str = ""
    attempt: int = 0
    """The number of restarts before it."""


def _zeros(*shape: int) -> np.ndarray:
    return np.zeros((COLUMNS, *shape))


@dataclasses.dataclass
class Overview:
    """Sums over columns of consecutive steps, in the order in which they ran."""

    count: int = 0
    """The number of steps in the columns."""
    width: int = 1
    """Steps per column."""
    last_step: int = 0
    highest_step: int | None = None
    """The furthest step so far; None if the numbers do not measure progress."""
    ended_at: float = 0.0
    """The Unix time at which the last step ended."""
    restarts: list[tuple[int, float]] = dataclasses.field(default_factory=list)
    """The `count` at each restart, and the seconds without steps."""
    notes: list[Note] = dataclasses.field(default_factory=list)
    label_c: np.ndarray = dataclasses.field(default_factory=_zeros)
    """The number of each column's first step."""
    seconds: dict[str, np.ndarray] = dataclasses.field(default_factory=dict)
    """float[c] by cause: the time of each step's slowest rank, which sets the pace."""
    excess_cn: np.ndarray = dataclasses.field(default_factory=lambda: _zeros(0))
    """Seconds of own work beyond the other ranks' median, without pauses."""
    known_cn: np.ndarray = dataclasses.field(default_factory=lambda: _zeros(0))
    """The number of steps that a rank has reported."""

    @property
    def steps_c(self) -> np.ndarray:
        """The number of steps in each column that has any."""
        return np.minimum(self.count - np.arange(0, self.count, self.width), self.width)

    def add_steps(self, times: StepTimes, ended_at: float) -> None:
        """Adds steps, of which the last ended at a Unix time."""
        self.ended_at = ended_at
        if not len(times.steps):
            return
        assert times.own is not None and times.causes is not None
        while self.count + len(times.steps) > COLUMNS * self.width:
            self._merge_columns()
        position_t = self.count + np.arange(len(times.steps))
        column_t, offset_t = np.divmod(position_t, self.width)
        self.label_c[column_t[offset_t == 0]] = times.steps[offset_t == 0]
        self.count += len(times.steps)

        own_tn = times.own
        slowest = np.arange(len(own_tn)), np.nanargmax(own_tn, axis=1)
        is_repeated_t = self._find_repeated(times.steps)
        for name, x_tn in times.causes.items():
            self._add_seconds(name, column_t, x_tn[slowest] * ~is_repeated_t)
            self._add_seconds(REPEATED, column_t, x_tn[slowest] * is_repeated_t)

        size = own_tn.shape[1]
        if size > self.excess_cn.shape[1]:
            added = _zeros(size - self.excess_cn.shape[1])
            self.excess_cn = np.hstack([self.excess_cn, added])
            self.known_cn = np.hstack([self.known_cn, added])
        lag_tn = measure_lags(times)
        np.add.at(self.excess_cn[:, :size], column_t, np.nan_to_num(lag_tn))
        np.add.at(self.known_cn[:, :size], column_t, np.isfinite(lag_tn))

    def add_note(self, note: Note) -> None:
        """Adds a note of the current attempt, and forgets the oldest ones."""
        note = note._replace(attempt=len(self.restarts))
        self.notes = [*self.notes, note][-MAX_NOTES:]

    def _find_repeated(self, steps_t: np.ndarray) -> np.ndarray:
        # Numbers that restart within an attempt, as with each epoch, show no progress.
        if (np.diff(steps_t, prepend=self.last_step) <= 0).any():
            self.highest_step = None
        self.last_step = int(steps_t[-1])
        if self.highest_step is None:
            return np.zeros(len(steps_t), bool)
        is_repeated_t = steps_t <= self.highest_step
        self.highest_step = max(self.highest_step, self.last_step)
        return is_repeated_t

    def _add_seconds(self, name: str, column_t: np.ndarray, x_t: np.ndarray) -> None:
        if x_t.any():
            np.add.at(self.seconds.setdefault(name, _zeros()), column_t, x_t)

    def _merge_columns(self) -> None:
        def merge(x: np.ndarray) -> np.ndarray:
            merged = x[::2] + x[1::2]
            return np.concatenate([merged, np.zeros_like(merged)])

        self.width *= 2
        self.label_c = np.resize(self.label_c[::2], COLUMNS)
        self.seconds = {name: merge(x_c) for name, x_c in self.seconds.items()}
        self.excess_cn = merge(self.excess_cn)
        self.known_cn = merge(self.known_cn)


def begin_attempt(
    earlier: Overview | None,
    times: StepTimes,
    ended_at: float,
    is_restart: bool,
    has_numbers: bool,
) -> Overview:
    """Returns the overview after a monitor's first steps.

    The very first step compiles. It is left out, or counts as part of a restart.

    Args:
        earlier: the overview that the folder holds. It is continued if the job has
            been restarted, or resumes at a later step than that began with.
        times: the first steps.
        ended_at: the Unix time at which the last of them ended.
        is_restart: a supervisor has restarted the job, so the time since the earlier
            steps was lost.
        has_numbers: the loop numbers its steps, so repeated ones can be recognized.
    """
    first = int(times.steps[0])
    rest = slice_times(times, slice(1, None))
    if earlier is not None and (is_restart or first >= earlier.label_c[0]):
        overview = earlier
    else:
        overview = Overview(highest_step=first)
    if is_restart:
        resumed_at = ended_at - float(rest.seconds.sum())
        downtime = max(resumed_at - overview.ended_at, 0.0) if earlier else 0.0
        overview.restarts.append((overview.count, downtime))
    if not has_numbers and overview is earlier:
        overview.highest_step = None
    overview.last_step = first
    overview.add_steps(rest, ended_at)
    return overview


_ARRAYS = "label_c", "excess_cn", "known_cn"


def encode_overview(overview: Overview) -> bytes:
    """Returns an overview as an npz file."""
    fields = vars(overview) | {"seconds": list(overview.seconds), "format": FORMAT}
    arrays = {name: fields.pop(name) for name in _ARRAYS}
    seconds = np.array(list(overview.seconds.values()))
    file = io.BytesIO()
    np.savez(file, fields=json.dumps(fields).encode(), seconds=seconds, **arrays)
    return file.getvalue()


def decode_overview(content: bytes) -> Overview:
    """Reads the result of `encode_overview`.

    Raises:
        ValueError: it has another format.
    """
    with np.load(io.BytesIO(content)) as file:
        fields = json.loads(file["fields"].item())
        if (number := fields.pop("format")) != FORMAT:
            raise ValueError(f"its format is {number}, not {FORMAT}")
        fields["seconds"] = dict(zip(fields["seconds"], file["seconds"], strict=True))
        fields |= {name: file[name] for name in _ARRAYS}
    notes = [Note(*note) for note in fields["notes"]]
    fields["notes"] = [note._replace(ranks=tuple(note.ranks)) for note in notes]
    fields["restarts"] = [tuple(restart) for restart in fields["restarts"]]
    return Overview(**fields)
