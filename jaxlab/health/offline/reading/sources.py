"""Finds and reads the step times at a path, in any of the supported formats."""

import fnmatch
import re
from dataclasses import replace

from jaxlab.errors import ConfigError, UserError
from jaxlab.health.detectors.step_times import step_log
from jaxlab.health.offline.reading.columns import explain_missing_times
from jaxlab.health.offline.reading.formats import bars, event_logs, tables, text_logs
from jaxlab.health.offline.reading.formats.lines import MAX_LINE_BYTES, TextFile
from jaxlab.health.offline.reading.ledger import Ledger
from jaxlab.health.offline.reading.rows import Meaning
from jaxlab.health.offline.reading.steps.losses import count_losses
from jaxlab.health.offline.reading.steps.trace import make_trace
from jaxlab.health.offline.records import Trace
from jaxlab.storage import AnyPath, as_path

PROFILE_SUFFIX = ".xplane.pb"
METRICS_FILE = "metrics.jsonl"
EVENTS_PATTERN = "*tfevents*"
LOG_DEPTH = 3  # folders below the given one, in which a step log is searched for


def load_trace(
    location: str | AnyPath,
    pattern: str | None = None,
    durations: Meaning | None = None,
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
    except RecursionError:
        raise UserError(f"{location} nests JSON too deeply; write flat rows") from None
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
    for depth in range(LOG_DEPTH + 1):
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
    notes = [*trace.notes]
    if session != profiles:
        notes.append(f"there are several profiles; this is the newest, {newest}")
    if events:
        notes.append(f"this is the profile; for the whole run, name {events[-1]}")
    return replace(trace, notes=tuple(notes))


def _load_profiles(files: list[AnyPath]) -> Trace:
    from jaxlab.health.offline.reading.formats import profiles  # imports JAX

    return profiles.read_profiles(files)


def _load_text(
    path: AnyPath, pattern: str | None = None, durations: Meaning | None = None
) -> Trace:
    file = TextFile(path)
    if pattern is not None:
        rows = text_logs.read_with_pattern(file, pattern)
        return make_trace(rows, durations, file.ledger)
    readers = tables.read_json, tables.read_csv, text_logs.read_trainer, bars.read_bars
    for read in readers:
        if (rows := read(file)) is not None:
            return make_trace(rows, durations, file.ledger)
    raise explain_missing_times(str(path), [])


def _is_step_log(path: AnyPath) -> bool:
    if not fnmatch.fnmatch(path.name, step_log.FILE_PATTERN):
        return False
    with path.open("rb") as file:
        return b'{"format":' in file.read(MAX_LINE_BYTES)


def _load_step_log(folder: AnyPath) -> Trace:
    """Reads a monitor's log, and counts the lines that a crash has torn."""
    times = step_log.read_times(folder)
    ledger = Ledger(str(folder))
    for path in sorted(folder.glob(step_log.FILE_PATTERN), key=str):
        with path.open("rb") as file:
            for line in file:
                ledger.total += 1
                if not re.search(rb"(null|\])\}\s*$", line[-16:]):
                    ledger.skip("torn by a crash", ledger.total)
    losses = count_losses(times.loss, times.steps)
    return Trace(times, losses=losses, lines=ledger.count_lines())


def _load_events(files: list[AnyPath]) -> Trace:
    folder, series = event_logs.read_run(files)
    ledger = Ledger(folder, "record")
    return make_trace(event_logs.choose_rows(series, ledger), None, ledger)
