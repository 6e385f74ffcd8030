"""Finds and reads the step times at a path, in any of the supported formats."""

import fnmatch
import os
import re
from typing import NamedTuple

import numpy as np

from jaxlab.errors import UserError
from jaxlab.health.detectors.step_times import step_log
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.rows import to_step_times
from jaxlab.health.offline.step_csv import decode_text, parse_csv
from jaxlab.health.offline.text_logs import parse_log
from jaxlab.storage import AnyPath, as_path
from jaxlab.storage.event_files import read_scalars

PROFILE_SUFFIX = ".xplane.pb"
METRICS_FILE = "metrics.jsonl"
EVENTS_PATTERN = "*tfevents*"
_EVALUATION = re.compile(r"(eval(uation)?|val(id|idation)?|test)(?![a-z])", re.I)


class Trace(NamedTuple):
    """Step times, and what the user should know about how they were read."""

    times: StepTimes
    notes: tuple[str, ...] = ()
    is_profile: bool = False


def load_trace(location: str | AnyPath, pattern: str | None = None) -> Trace:
    """Reads a file, or a folder's step log, else its metrics, profile or event files.

    With a `pattern`, the file is a text log; see `parse_log`.

    Raises:
        UserError: there are no step times, or they cannot be read.
    """
    path = as_path(os.path.expanduser(str(location)))
    try:
        if pattern is not None:
            return _load_text(path, pattern)
        if path.is_dir():
            return _load_folder(path)
        if path.name.endswith(PROFILE_SUFFIX):
            return _load_profiles([path])
        if fnmatch.fnmatch(path.name, EVENTS_PATTERN):
            return _load_events([path])
        if _is_step_log(path):
            return Trace(step_log.read_times(path.parent))
        return _load_text(path)
    except FileNotFoundError:
        raise UserError(f"{location} does not exist") from None
    except OSError as error:
        raise UserError(f"cannot read {location}: {error.strerror or error}") from None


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
            return Trace(step_log.read_times(logs[0]))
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
    note = f"there are several profiles; this is the newest, {newest}"
    notes = (note,) * (session != profiles)
    if events:
        notes += (f"this is the profile; for the whole run, name {events[-1]}",)
    return trace._replace(notes=notes + trace.notes)


def _load_profiles(files: list[AnyPath]) -> Trace:
    from jaxlab.health.offline.profiles import read_profiles  # imports JAX

    return Trace(*read_profiles(files), is_profile=True)


def _load_text(path: AnyPath, pattern: str | None = None) -> Trace:
    content = path.read_bytes()
    name = str(path)
    log = parse_log(decode_text(content, name), name, pattern)
    return Trace(*(log or parse_csv(content, name)))


def _is_step_log(path: AnyPath) -> bool:
    has_name = fnmatch.fnmatch(path.name, step_log.FILE_PATTERN)
    return has_name and b'{"format":' in path.read_bytes()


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
        is_loss = tag.lower().endswith("loss")
        return bool(_EVALUATION.match(tag)), -len(steps), not is_loss, steps[-1]

    tag = min(series, key=rank_tag)
    keys = ["clock", "step"] + ["loss"] * tag.lower().endswith("loss")
    times, notes = to_step_times(dict(zip(keys, series[tag].T, strict=False)), names[0])
    return Trace(times, (f"times are the wall times of {tag} in {names[0]}", *notes))
