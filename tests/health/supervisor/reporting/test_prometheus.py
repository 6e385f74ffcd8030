"""Tests the Prometheus endpoint over HTTP, with the client library's parser."""

import contextlib
import json
import socket
import subprocess
import sys
import urllib.error
import urllib.request

import numpy as np
import pytest
from prometheus_client.parser import text_string_to_metric_families

from jaxlab.errors import UserError
from jaxlab.health.steer import Job, Slot
from jaxlab.health.supervisor.reporting import prometheus
from jaxlab.health.supervisor.reporting.event_log import Downtime, EventLog, Goodput
from jaxlab.health.types import JobStatus, Kind, Phase
from tests.support import ROOT
from tests.support.waiting import PATIENCE_S

DOWN = Downtime(1.5, 2.25, 0.5, 8.0)


def scrape(endpoint):
    host, port = endpoint
    url = f"http://{host}:{port}/metrics"
    with urllib.request.urlopen(url, timeout=PATIENCE_S) as response:
        text = response.read().decode()
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def value(samples, name, **labels):
    return samples["jaxlab_health_" + name, tuple(sorted(labels.items()))]


def job_folder(folder):
    """Writes a health folder with two ranks, a spare and three diagnoses."""
    job = Job((Slot("a", 0), Slot('b"\n', 1)), (Slot("c", 0),), generation=3)
    board = JobStatus(
        alive=np.ones(2, bool),
        stopped=np.zeros(2, bool),
        heartbeat=np.full(2, 100.0),
        progress=np.array([99.0, 97.5]),
        enter_seq=np.array([8, 8]),
        exit_seq=np.array([8, 7]),
        phase=np.array([Phase.STEP, Phase.CHECKPOINT]),
        step=np.array([41, 40]),
    )
    event_log = EventLog(folder, None, lambda line: None, wall_clock=lambda: 1000.0)
    with contextlib.closing(event_log):
        for kind in (Kind.CRASH, Kind.CRASH, Kind.COMM_SLOW):
            event_log.record("diagnosis", 7, str(kind), kind=kind, ranks=[1], links=[])
        event_log.record("start", 7, "started")
        event_log.write_status(
            job, board, {0: 1}, Goodput(0.0, 25.0, 41, DOWN), "", 100.0
        )
    return folder


def test_scrape_matches_the_event_log(tmp_path):
    job_folder(tmp_path)
    with prometheus.serve(tmp_path, wall_clock=lambda: 1004.0) as endpoint:
        samples = scrape(endpoint)
        assert endpoint[0] == "127.0.0.1"
    assert value(samples, "step") == 41 and value(samples, "generation") == 3
    assert value(samples, "goodput") == 0.25
    assert value(samples, "status_age_seconds") == 4.0
    uses = {use: value(samples, "slots", use=use) for use in ("ranks", "spares")}
    assert uses == {"ranks": 2, "spares": 1}
    for row, seconds in DOWN._asdict().items():
        assert value(samples, "downtime_seconds_total", row=row) == seconds
    count = {str(k): value(samples, "diagnoses_total", kind=str(k)) for k in Kind}
    assert count == {str(k): 0 for k in Kind} | {"crash": 2, "comm_slow": 1}
    assert value(samples, "rank_step", rank="0", slot="a:0") == 41
    escaped = {"rank": "1", "slot": 'b"\n:1'}
    assert value(samples, "rank_progress_age_seconds", **escaped) == 2.5
    assert value(samples, "rank_phase", **escaped, phase="checkpoint") == 1


def test_lines_count_once_and_only_when_complete(tmp_path):
    job_folder(tmp_path)
    events = tmp_path / "events.jsonl"
    line = json.dumps({"event": "diagnosis", "kind": "frozen"}).encode()
    with prometheus.serve(tmp_path) as endpoint, open(events, "ab", 0) as file:
        file.write(b"garbage\n[]\n" + line[:9])
        assert value(scrape(endpoint), "diagnoses_total", kind="frozen") == 0
        file.write(line[9:] + b"\n")
        for _ in range(2):
            samples = scrape(endpoint)
            assert value(samples, "diagnoses_total", kind="frozen") == 1
            assert value(samples, "diagnoses_total", kind="crash") == 2


@pytest.mark.slow
@pytest.mark.parametrize("status", [None, "{", "[]", '{"step": 1}', '{"step": "x"}'])
def test_diagnoses_are_served_without_a_valid_status(tmp_path, status):
    if status is not None:
        (tmp_path / "status.json").write_text(status)
    with prometheus.serve(tmp_path) as endpoint:
        samples = scrape(endpoint)
    assert {name for name, _ in samples} == {"jaxlab_health_diagnoses_total"}


def test_metrics_are_served_on_loopback_only(tmp_path):
    with prometheus.serve(tmp_path) as (host, _):
        assert host == "127.0.0.1"


def test_port_is_released_and_a_busy_one_is_reported(tmp_path):
    with prometheus.serve(tmp_path) as (host, port):
        with pytest.raises(UserError, match=f"cannot serve at 127.0.0.1:{port}"):
            with prometheus.serve(tmp_path, port):
                pass
    with socket.create_server((host, port)):
        pass


@pytest.mark.slow
def test_missing_extra_is_named_in_the_error(tmp_path):
    program = (
        "import sys; sys.modules['prometheus_client'] = None\n"
        "from jaxlab.health.supervisor.reporting import prometheus\n"
        "with prometheus.serve('.'): pass\n"
    )
    run = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True
    )
    assert run.returncode == 1
    assert "pip install '.[metrics]'" in run.stderr.splitlines()[-1]
