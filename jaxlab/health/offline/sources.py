"""Finds and reads the step times at a path, in any of the supported formats."""

import fnmatch
import os
import re
from typing import NamedTuple

import numpy as np

from jaxlab.errors import ConfigError, UserError
from jaxlab.health.detectors.step_times import step_log
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline import json_logs, step_csv, text_logs
from jaxlab.health.offline.cells import Rows
from jaxlab.health.offline.columns import (
    choose_columns,
    explain_missing_times,
    find_role,
    normalize_name,
)
from jaxlab.health.offline.ledger import Ledger
from jaxlab.health.offline.lines import TextFile
from jaxlab.health.offline.rows import Reading, to_step_times
from jaxlab.storage import AnyPath, as_path
from jaxlab.storage.event_files import read_scalars

PROFILE_SUFFIX = ".xplane.pb"
METRICS_FILE = "metrics.jsonl"
EVENTS_PATTERN = "*tfevents*"
_EVALUATION = re.compile(r"(eval(uation)?|val(id|idation)?|test)(?![a-z])", re.I)
_EVALUATION_TAG = re.compile(f"(?<![a-z]){_EVALUATION.pattern}", re.I)


class Trace(NamedTuple):
    """Step times, and what the user should know about how they were read."""

    times: StepTimes
    ledger: Ledger
    is_profile: bool = False


def load_trace(
    location: str | AnyPath, pattern: str | None = None, durations: str | None = None
) -> Trace:
    """Reads a file, or a folder's step log, else its metrics, profile or event files.

    Args:
        location: a path or a bucket's URL.
        pattern: a regular expression for the lines of a text log.
        durations: "sample", "mean" or "total", to state what a logged duration covers.

    Raises:
        UserError: there are no step times, or they cannot be read.
    """
    path = as_path(location)
    try:
        trace = None if pattern is not None else _load_recording(path)
        if trace is None:
            return _load_text(path, pattern, durations)
    except FileNotFoundError:
        raise UserError(f"{location} does not exist") from None
    except OSError as error:
        raise UserError(f"cannot read {location}: {error.strerror or error}") from None
    if durations is not None:
        raise ConfigError(
            f"--durations {durations} applies only to a table or a text log, which "
            f"{location} is not; leave it out"
        )
    return trace


def _load_recording(path: AnyPath) -> Trace | None:
    """Reads any source but a table or a text log, for which it returns None."""
    if path.is_dir():
        return _load_folder(path)
    if path.name.endswith(PROFILE_SUFFIX):
        return _load_profiles([path])
    if fnmatch.fnmatch(path.name, EVENTS_PATTERN):
        return _load_events([path])
    return _load_step_log(path.parent) if _is_step_log(path) else None


def _load_folder(folder: AnyPath) -> Trace:
    has_metrics = (folder / METRICS_FILE).is_file()
    for depth in range(4):
        files = folder.glob("*/" * depth + step_log.FILE_PATTERN)
        logs = sorted({str(file.parent) for file in files})
        if len(logs) > 1:
            raise UserError(
                f"{folder} holds {len(logs)} step logs; name one, such as {logs[-1]}"
            )
        if logs:
            return _load_step_log(as_path(logs[0]))
        if has_metrics and depth >= 2:
            return _load_text(folder / METRICS_FILE)
    profiles = sorted(folder.rglob("*" + PROFILE_SUFFIX), key=str)
    events = sorted(folder.rglob(EVENTS_PATTERN), key=str)
    if events and not profiles:
        return _load_events(events)
    if not profiles:
        raise UserError(
            f"{folder} has no step times ({step_log.FILE_PATTERN}, {METRICS_FILE}, "
            f"*{PROFILE_SUFFIX} or {EVENTS_PATTERN}); name a run's folder or a log file"
        )
    # The profiler names each session's folder by its time, with one file per host.
    newest = max((file.parent for file in profiles), key=lambda parent: parent.name)
    session = [file for file in profiles if file.parent.name == newest.name]
    trace = _load_profiles(session)
    notes = trace.ledger.notes
    if session != profiles:
        notes.append(f"there are several profiles; this is the newest, {newest}")
    if events:
        notes.append(f"this is the profile; for the whole run, name {events[-1]}")
    return trace


def _load_profiles(files: list[AnyPath]) -> Trace:
    from jaxlab.health.offline.profiles import read_profiles  # imports JAX

    times, notes = read_profiles(files)
    return Trace(times, Ledger(str(files[0]), notes=[*notes]), is_profile=True)


def _load_text(
    path: AnyPath, pattern: str | None = None, durations: str | None = None
) -> Trace:
    file = TextFile(path)
    ledger = Ledger(str(path))
    if pattern is None:
        rows, reading = _read_any_format(file, ledger)
    else:
        rows, reading = text_logs.read_with_pattern(file, pattern, ledger)
    if ledger.total is None:
        ledger.total = file.line_count
    times = to_step_times(rows, reading._replace(requested=durations), ledger)
    return Trace(times, ledger)


def _read_any_format(file: TextFile, ledger: Ledger) -> tuple[Rows, Reading]:
    """Reads a JSON document, JSON Lines, a CSV file or a text log, in that order."""
    if document := json_logs.read_document(file, ledger):
        rows, columns = document
        return rows, Reading(columns)
    schema = json_logs.sample_schema(file)
    # A single object among other lines is a config above a table or a log.
    is_json = schema.records > 1 or file.line_count <= 2
    if is_json and choose_columns([*schema.paths]):
        rows, columns = json_logs.read_json_lines(file, schema, ledger)
        return rows, Reading(columns, meaning=_find_table_meaning(rows))
    if header := step_csv.find_header(file):
        rows, columns = step_csv.read_csv(file, header, ledger)
        return rows, Reading(columns, meaning=_find_table_meaning(rows))
    if layout := text_logs.find_layout(file):
        return text_logs.read_text_log(file, layout, ledger)
    fields = [*schema.paths] if is_json else []
    fields = fields or step_csv.list_columns(file) or text_logs.list_fields(file)
    raise explain_missing_times(ledger.name, fields)


def _find_table_meaning(rows: Rows) -> str | None:
    return "mean" if rows.keys() & {"waited", "rate"} else None


def _is_step_log(path: AnyPath) -> bool:
    if not fnmatch.fnmatch(path.name, step_log.FILE_PATTERN):
        return False
    with path.open("rb") as file:
        return b'{"format":' in file.read(2**24)


def _load_step_log(folder: AnyPath) -> Trace:
    """Reads a monitor's log, and counts the lines that a crash has torn."""
    times = step_log.read_times(folder)
    is_torn = []
    for path in sorted(folder.glob(step_log.FILE_PATTERN), key=str):
        with path.open("rb") as file:
            is_torn += [not re.search(rb"(null|\])\}\s*$", x[-16:]) for x in file]
    ledger = Ledger(str(folder), total=len(is_torn))
    ledger.skip("torn by a crash", 1 + np.flatnonzero(is_torn))
    return Trace(times, ledger)


def _load_events(files: list[AnyPath]) -> Trace:
    """Reads the wall times of the scalar that one run logged most often."""
    runs: dict[str, dict[str, list]] = {}
    for file in files:
        for tag, *point in read_scalars(file):
            runs.setdefault(str(file.parent), {}).setdefault(tag, []).append(point)
    names = [x for x in runs if not _EVALUATION.match(os.path.basename(x))] or [*runs]
    if not names:
        raise UserError(f"{files[0]} has no step times, because it has no scalars")
    if len(names) > 1:
        raise UserError(f"there are {len(names)} runs; name one, such as {names[-1]}")
    series = {tag: np.array(sorted(points)) for tag, points in runs[names[0]].items()}

    def rank_tag(tag: str) -> tuple:
        # Megatron also logs each scalar against the number of samples.
        steps = np.unique(series[tag][:, 1])
        is_evaluation = bool(_EVALUATION_TAG.search(tag))
        return is_evaluation, -len(steps), _rank_loss_tag(tag), steps[-1]

    tag = min(series, key=rank_tag)
    clock, step, _ = series[tag].T
    rows: Rows = {"line": 1.0 + np.arange(len(step)), "step": step, "clock": clock}
    ledger = Ledger(names[0], total=len(step), noun="record")
    losses = [x for x in series if _rank_loss_tag(x) < 2 and not rank_tag(x)[0]]
    if losses:
        loss_tag = min(losses, key=rank_tag)
        rows["loss"] = _align_losses(series[loss_tag], clock, step)
        if loss_tag != tag:
            ledger.notes.append(f"{loss_tag} is read as the loss")
    reading = Reading({"clock": f"the wall time of {tag} in {names[0]}"})
    return Trace(to_step_times(rows, reading, ledger), ledger)


def _rank_loss_tag(tag: str) -> int:
    """Returns 0 for a usual name of the loss, 1 for another loss, and otherwise 2."""
    role, _ = find_role(normalize_name(tag)) or ("", 0)
    if role == "loss":
        return 0
    return 1 if re.search(r"loss$|^loss(es)?/", tag.lower()) else 2


def _align_losses(
    points: np.ndarray, clock: np.ndarray, step: np.ndarray
) -> np.ndarray:
    """Returns a loss for each row that has one of its step next to it in time."""
    loss_clock, loss_step, value = points.T
    value = np.where(np.isfinite(value), value, np.inf)
    loss = np.full(len(step), np.nan)
    # Rows may share a time stamp, so ties are ordered by the step.
    later = np.searchsorted(clock + 1j * step, loss_clock + 1j * loss_step)
    for row in (later - 1, later):
        row = row.clip(0, len(step) - 1)
        fits = step[row] == loss_step
        loss[row[fits]] = value[fits]
    return loss
