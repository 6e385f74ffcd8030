"""Serves a supervised job's metrics to Prometheus; needs the `metrics` extra.

Each scrape reads the job's `health` folder, so no state is duplicated and any process
can serve the metrics.
"""

import contextlib
import json
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.health.types import Kind, Phase

ADDRESS = "127.0.0.1"
PREFIX = "jaxlab_health_"
_GAUGES = {
    "step": "The highest completed training step.",
    "goodput": "Fraction of the time spent on steps that ran for the first time.",
    "generation": "Restarts of the job so far.",
}


class DiagnosisCounter:
    """Counts the diagnoses in a growing `events.jsonl`, reading each line once."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._counts = Counter({str(kind): 0 for kind in Kind})
        self._lock = threading.Lock()

    def read(self) -> dict[str, int]:
        """Returns the counts by kind, ignoring a partially written last line."""
        with self._lock, contextlib.suppress(FileNotFoundError):
            with open(self._path, "rb") as file:
                file.seek(self._offset)
                for line in file:
                    if not line.endswith(b"\n"):
                        break
                    self._offset += len(line)
                    with contextlib.suppress(ValueError, KeyError, TypeError):
                        row = json.loads(line)
                        if row["event"] == "diagnosis":
                            self._counts[str(Kind(row["kind"]))] += 1
        return dict(self._counts)


def build_metrics(
    status: Mapping[str, Any] | None, diagnoses: Mapping[str, int], now: float
) -> list[Any]:
    """Builds the metric families from `status.json` (or None) and diagnosis counts.

    A malformed status raises KeyError, TypeError or ValueError.
    """
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    count = CounterMetricFamily(
        PREFIX + "diagnoses", "Diagnoses by kind.", labels=["kind"]
    )
    for kind, number in diagnoses.items():
        count.add_metric([kind], number)
    if status is None:
        return [count]
    metrics: list[Any] = [count]
    for name, description in _GAUGES.items():
        metrics.append(
            GaugeMetricFamily(PREFIX + name, description, float(status[name]))
        )
    age = GaugeMetricFamily(
        PREFIX + "status_age_seconds",
        "Seconds since the supervisor last wrote its status; a few while it runs.",
        now - float(status["time"]),
    )
    slots = GaugeMetricFamily(
        PREFIX + "slots", "Process slots, by use.", labels=["use"]
    )
    for use in ("ranks", "spares", "evicted"):
        slots.add_metric([use], len(status[use]))
    downtime = CounterMetricFamily(
        PREFIX + "downtime_seconds", "Time without progress, by cause.", labels=["row"]
    )
    for row, seconds in status["downtime"].items():
        downtime.add_metric([row], float(seconds))
    labels = ["rank", "slot"]
    step = GaugeMetricFamily(PREFIX + "rank_step", "The step of a rank.", labels=labels)
    progress_age = GaugeMetricFamily(
        PREFIX + "rank_progress_age_seconds",
        "Seconds since a rank last made progress.",
        labels=labels,
    )
    phase = GaugeMetricFamily(
        PREFIX + "rank_phase",
        "1 for the phase that a rank is in now.",
        labels=[*labels, "phase"],
    )
    for row in status["ranks"]:
        name = [str(row["rank"]), str(row["slot"])]
        step.add_metric(name, int(row["step"]))
        progress_age.add_metric(name, float(row["progress"]))
        phase.add_metric([*name, Phase(row["phase"]).name.lower()], 1)
    return [*metrics, age, slots, downtime, step, progress_age, phase]


class _Collector:
    def __init__(self, folder: Path, wall_clock: Callable[[], float]) -> None:
        self._status = folder / "status.json"
        self._wall_clock = wall_clock
        self._counter = DiagnosisCounter(folder / "events.jsonl")

    def collect(self) -> Iterable[Any]:
        """Returns the current metrics."""
        diagnoses = self._counter.read()
        now = self._wall_clock()
        try:
            return build_metrics(json.loads(self._status.read_text()), diagnoses, now)
        except OSError, KeyError, TypeError, ValueError:  # missing, or another version
            return build_metrics(None, diagnoses, now)


@contextlib.contextmanager
def serve(
    folder: str | Path, port: int = 0, *, wall_clock: Callable[[], float] = time.time
) -> Iterator[tuple[str, int]]:
    """Serves a `health` folder at /metrics on loopback; yields the address and port.

    Port 0 picks a free one. This is plain HTTP without a login, so other hosts need a
    TLS proxy in front.

    Raises:
        UserError: the extra is not installed, or the port cannot be bound.
    """
    try:
        from prometheus_client import CollectorRegistry, start_http_server
    except ImportError:
        raise UserError(format_missing_extra("Prometheus", "metrics")) from None
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(Path(folder), wall_clock))  # pyright: ignore
    try:
        server, thread = start_http_server(port, ADDRESS, registry)
    except (OSError, OverflowError) as error:
        raise UserError(f"cannot serve at {ADDRESS}:{port}: {error}") from error
    try:
        yield ADDRESS, server.server_port
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
