"""Serves a supervised job's metrics to Prometheus; needs the `metrics` extra.

Each scrape reads the job's `health` folder, so no state is duplicated and any process
can serve the metrics.
"""

import contextlib
import hmac
import ipaddress
import json
import socket
import socketserver
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any
from wsgiref import simple_server

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.health.types import Kind, Phase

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


def _read_status(path: Path) -> Mapping[str, Any] | None:
    with contextlib.suppress(OSError, ValueError):
        status = json.loads(path.read_text())
        return status if isinstance(status, dict) else None
    return None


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
            return build_metrics(_read_status(self._status), diagnoses, now)
        except KeyError, TypeError, ValueError:  # written by another jaxlab version
            return build_metrics(None, diagnoses, now)


class _Server(socketserver.ThreadingMixIn, simple_server.WSGIServer):
    daemon_threads = True


class _Handler(simple_server.WSGIRequestHandler):
    timeout = 10  # seconds for a request

    def log_message(self, format: str, *args: object) -> None:
        """Disables the access log, since Prometheus scrapes every few seconds."""


def _require_token(app: Callable[..., Any], token: str) -> Callable[..., Any]:
    expected = f"Bearer {token}".encode("latin-1", "replace")

    def checked(environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        received = environ.get("HTTP_AUTHORIZATION", "").encode("latin-1", "replace")
        if token and not hmac.compare_digest(received, expected):
            start_response("401 Unauthorized", [("WWW-Authenticate", "Bearer")])
            return [b"the token is missing or wrong\n"]
        return app(environ, start_response)

    return checked


@contextlib.contextmanager
def serve(
    folder: str | Path,
    port: int = 0,
    *,
    address: str = "127.0.0.1",
    token: str = "",
    wall_clock: Callable[[], float] = time.time,
) -> Iterator[tuple[str, int]]:
    """Serves a `health` folder over HTTP at /metrics; yields the address and port.

    Port 0 picks a free one. Any address but loopback requires a `token`, which clients
    send as `Authorization: Bearer TOKEN`. This is plain HTTP, so it is unencrypted: on
    an untrusted network, keep the default address and put a TLS proxy in front.

    Raises:
        UserError: the extra is not installed, a required token is missing, or the
            address cannot be bound.
    """
    try:
        from prometheus_client import CollectorRegistry, make_wsgi_app
    except ImportError:
        raise UserError(format_missing_extra("Prometheus", "metrics")) from None
    if not (_is_loopback(address) or token):
        raise UserError(
            f"{address} is not a loopback address: give a token, or use 127.0.0.1"
        )
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(Path(folder), wall_clock))  # pyright: ignore
    # Compressing the response would cost more than computing it.
    app = _require_token(make_wsgi_app(registry, disable_compression=True), token)

    class Server(_Server):
        address_family = socket.AF_INET6 if ":" in address else socket.AF_INET

    try:
        server = simple_server.make_server(address, port, app, Server, _Handler)
    except (OSError, OverflowError) as error:
        raise UserError(f"cannot serve at {address}:{port}: {error}") from error
    thread = threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True)
    thread.start()
    try:
        yield str(server.server_address[0]), server.server_port
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def _is_loopback(address: str) -> bool:
    if address == "localhost":
        return True
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(address).is_loopback
    return False
