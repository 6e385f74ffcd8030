"""Tests the event log, status file and goodput by reading them back."""

import contextlib
import io
import json
import math
import time

import hypothesis.strategies as st
import numpy as np
import pytest
from hypothesis import given
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from jaxlab.health.steer import Job, Slot
from jaxlab.health.supervisor.reporting import event_log
from jaxlab.health.supervisor.reporting.event_log import (
    Downtime,
    EventLog,
    Goodput,
    format_status,
    render_heatmap,
)
from jaxlab.health.types import Diagnosis, JobStatus, Kind, Phase, Window
from jaxlab.training.metrics import open_writer, read_jsonl

NOW = 500.0
CLOCK = time.strftime("%H:%M:%S", time.localtime(1000.0))


def window(number, step, local=None, wait=None):
    number, step = np.array(number, np.int64), np.array(step, float)
    blank = np.tile(step[:, None] / 2, 2)
    local = blank if local is None else np.array(local, float)
    wait = blank if wait is None else np.array(wait, float)
    return Window(local, wait, np.nanmin(wait, axis=1), step, number)


def board(n, phase=Phase.STEP):
    return JobStatus(
        alive=np.ones(n, bool),
        stopped=np.zeros(n, bool),
        heartbeat=np.full(n, NOW),
        progress=NOW - np.arange(n),
        enter_seq=np.arange(n),
        exit_seq=np.arange(n),
        phase=np.full(n, phase),
        step=np.arange(n) + 10,
    )


def reader(folder):
    everything = {"scalars": 0, "tensors": 0, "images": 0}
    return EventAccumulator(str(folder), size_guidance=everything).Reload()


def events(folder):
    return [json.loads(x) for x in (folder / "events.jsonl").read_text().splitlines()]


def points(accumulator, tag):
    return [(event.step, event.value) for event in accumulator.Scalars(tag)]


@pytest.fixture
def logged():
    return []


@pytest.fixture
def log(tmp_path, logged):
    with open_writer(tmp_path, None) as writer:
        with contextlib.closing(
            EventLog(tmp_path, writer, logged.append, wall_clock=lambda: 1000.0)
        ) as opened:
            yield opened


def test_event_goes_to_jsonl_tensorboard_and_the_log(log, tmp_path, logged):
    diagnosis = Diagnosis(Kind.COMM_SLOW, (1, 2), ((1, 2),), "row", "why", 0.75)
    log.record("quiet", 3, pids=[1])
    log.record(
        "diagnosis",
        7,
        str(diagnosis),
        kind=diagnosis.kind,
        ranks=diagnosis.ranks,
        links=diagnosis.links,
    )
    rows = events(tmp_path)
    quiet = {"time": 1000.0, "event": "quiet", "step": 3, "text": "", "pids": [1]}
    assert rows[0] == quiet
    assert rows[1]["kind"] == "comm_slow" and rows[1]["links"] == [[1, 2]]
    line = "COMM_SLOW row of ranks 1, 2, link 1->2 (75%): why"
    assert rows[1]["text"] == line and logged == [f"{CLOCK} [diagnosis] {line}"]
    accumulator = reader(tmp_path)
    assert accumulator.Tags()["tensors"] == ["health/diagnosis"]
    (text,) = accumulator.Tensors("health/diagnosis")
    assert text.step == 7 and text.tensor_proto.string_val[0].decode() == line


def test_second_event_log_appends(log, tmp_path):
    log.record("one")
    with contextlib.closing(EventLog(tmp_path, None, print)) as later:
        later.record("two")
    rows = events(tmp_path)
    assert [row["event"] for row in rows] == ["one", "two"]


def test_full_disk_drops_writes_and_warns_once(tmp_path, logged):
    (tmp_path / "events.jsonl").symlink_to("/dev/full")
    delivered = []
    with open_writer(tmp_path, None) as writer:
        log = EventLog(tmp_path, writer, logged.append, on_event=delivered.append)
        log.record("one", text="first")
        log.record("two", text="second")
        log.write_file("no/such/status.json", "{}")
        log.close()
    assert [event["event"] for event in delivered] == ["one", "two"]
    assert (
        len(logged) == 3 and "No space left on device; the job continues" in logged[0]
    )
    assert [line.partition("] ")[2] for line in logged[1:]] == ["first", "second"]


def test_metrics_are_means_over_the_window(log, tmp_path):
    local = [[0.1, 0.3], [0.3, np.nan]]
    wait = [[0.4, 0.2], [0.2, np.nan]]
    down = Downtime(1.0, 2.0, 3.0, 4.0)
    goodput = Goodput(NOW - 100, 25.0, 8, down)
    log.write_metrics(window([8, 9], [0.5, 0.7], local, wait), goodput, NOW)
    log.write_metrics(Window(*np.zeros((4, 0, 2))), goodput, NOW)
    expected = {
        "health/step_time": 0.6,
        "health/pure_comm": 0.2,
        "health/goodput": 0.25,
        "health/local/rank_0": 0.2,
        "health/local/rank_1": 0.3,
        "health/wait/rank_0": 0.3,
        "health/wait/rank_1": 0.2,
        "health/downtime/lost_work": 1.0,
        "health/downtime/detection": 2.0,
        "health/downtime/isolation": 3.0,
        "health/downtime/reinit": 4.0,
    }
    accumulator = reader(tmp_path)
    assert set(accumulator.Tags()["scalars"]) == set(expected)
    for tag, value in expected.items():
        assert points(accumulator, tag) == [(9, pytest.approx(value, rel=1e-6))]
    (row,) = read_jsonl(tmp_path / "metrics.jsonl")
    assert {tag: row[tag] for tag in expected} == pytest.approx(expected)


def test_absent_rank_gives_nan_without_a_warning(log, tmp_path):
    absent = [[0.1, np.nan]]
    log.write_metrics(window([1], [0.2], absent, absent), Goodput(0.0), NOW)
    (row,) = read_jsonl(tmp_path / "metrics.jsonl")
    assert math.isnan(row["health/local/rank_1"]) and row["health/local/rank_0"] == 0.1


def test_delays_are_written_as_event_and_image(log, tmp_path):
    from PIL import Image

    delay = np.array([[np.nan, 1e-3, 1.0], [1e-3, np.nan, np.inf], [np.nan, 2e-3, 0]])
    log.write_delays(5, delay)
    (row,) = events(tmp_path)
    assert row["seconds"][0] == [None, 1e-3, 1.0] and row["step"] == 5
    (image,) = reader(tmp_path).Images("health/delay")
    assert (image.step, image.width, image.height) == (5, 48, 48)
    pixels = np.asarray(Image.open(io.BytesIO(image.encoded_image_string)))
    np.testing.assert_array_equal(pixels, render_heatmap(delay))


def test_status_file_and_its_table(log, tmp_path):
    suspicion = (Diagnosis(Kind.FROZEN, (1,)), NOW, 1)
    slots = Slot("a", 0), Slot("b", 0)
    job = Job(slots, (Slot("c", 1),), 4, ((Slot("d", 0), 9.0),), suspicion=suspicion)
    goodput = Goodput(NOW - 10, 5.0, 11, Downtime(0, 1.5, 0, 0))
    pids = {0: 70, 1: None}
    log.write_status(
        job, board(2, Phase.CHECKPOINT), pids, goodput, "FROZEN rank 1", NOW
    )
    status = json.loads((tmp_path / "status.json").read_text())
    assert [row["pid"] for row in status["ranks"]] == [70, None]
    assert status["ranks"][1] == {
        "rank": 1,
        "slot": "b:0",
        "phase": Phase.CHECKPOINT,
        "step": 11,
        "progress": 1.0,
        "pid": None,
    }
    log.record("diagnosis", 11, "FROZEN rank 1")
    log.write_metrics(window([3], [0.2]), goodput, NOW)
    log.write_status(
        job, board(2, Phase.CHECKPOINT), pids, goodput, "FROZEN rank 1", NOW
    )
    status = json.loads((tmp_path / "status.json").read_text())
    text = format_status(status, 1003.0)
    assert text.splitlines()[0] == (
        "suspicious, generation 4, step 11, goodput 50.0%, 3 s ago"
    )
    for part in ("checkpoint", "spares c:1", "evicted d:0", "detection 1.5 s"):
        assert part in text
    assert text.splitlines()[-1] == f"  {CLOCK} [diagnosis] FROZEN rank 1"
    assert text.splitlines()[2].split()[:4] == ["0", "a:0", "70", "checkpoint"]
    assert "ms" in text.splitlines()[3]
    log.write_status(Job(slots), board(2), pids, goodput, "", NOW)
    text = format_status(json.loads((tmp_path / "status.json").read_text()), 1000.0)
    assert text.startswith("running")
    assert "spares none" in text and "evicted none" in text
    status = json.loads((tmp_path / "status.json").read_text())
    assert format_status(status, 2000.0).startswith("no supervisor (last state: run")
    log.write_status(Job(slots), board(2), pids, goodput, "", NOW, "failed", [None, 3])
    text = format_status(json.loads((tmp_path / "status.json").read_text()), 2000.0)
    assert text.startswith("failed") and text.splitlines()[3].endswith("exit code 3")


def test_empty_window_leaves_goodput_unchanged():
    before = Goodput(1.0, 2.0, 3)
    assert before.add_steps(Window(*np.zeros((4, 0, 2)))) == before
    unnumbered = window([1], [1.0])._replace(number=None)
    assert before.add_steps(unnumbered) == before


SECONDS = st.floats(1e-3, 100.0)


@st.composite
def histories(draw):
    """Draws windows of ascending steps; a restart returns to an earlier step."""
    step, out = 0, []
    for _ in range(draw(st.integers(0, 8))):
        if draw(st.booleans()):
            step = draw(st.integers(0, step))
        numbers = []
        for _ in range(draw(st.integers(0, 6))):
            step += draw(st.integers(1, 3))
            numbers.append(step)
        times = draw(st.lists(SECONDS, min_size=len(numbers), max_size=len(numbers)))
        out.append((numbers, times))
    return out


@given(histories(), st.floats(0, 1e4))
def test_goodput_matches_a_naive_sum(history, idle):
    """A step's first run is useful time, and every repetition is lost work."""
    goodput, furthest, useful, lost = Goodput(0.0), 0, [], []
    for numbers, times in history:
        goodput = goodput.add_steps(window(numbers, times))
        for number, seconds in zip(numbers, times, strict=True):
            (useful if number > furthest else lost).append(seconds)
            furthest = max(furthest, number)
    assert goodput.step == furthest
    assert goodput.useful == pytest.approx(math.fsum(useful))
    assert goodput.downtime.lost_work == pytest.approx(math.fsum(lost))
    assert goodput.downtime[1:] == (0.0, 0.0, 0.0)
    spent = math.fsum(useful + lost) + idle
    if spent:
        fraction = math.fsum(useful) / spent
        assert goodput.fraction(spent) == pytest.approx(fraction)
        assert 0 <= goodput.fraction(spent) <= 1 + 1e-9


@pytest.mark.slow
@given(st.lists(st.tuples(SECONDS, SECONDS, SECONDS, SECONDS), max_size=5))
def test_downtime_adds_field_by_field(rows):
    total = Downtime()
    for row in rows:
        total = total.plus(Downtime(*row))
    expected = [math.fsum(column) for column in zip(*rows, strict=True)] or [0.0] * 4
    np.testing.assert_allclose(total, expected)


DELAYS = st.integers(1, 70).flatmap(
    lambda n: st.tuples(st.just(n), st.integers(0, 2**32 - 1))
)


@pytest.mark.slow
@given(DELAYS)
def test_heatmap_is_monotonic_and_marks_missing_delays(draw):
    n, seed = draw
    rng = np.random.default_rng(seed)
    delay = 10 ** rng.uniform(-5, 1, (n, n))
    delay[rng.random((n, n)) < 0.1] = np.nan
    delay[rng.random((n, n)) < 0.1] = np.inf
    delay[rng.random((n, n)) < 0.05] = 0.0
    pixels = render_heatmap(delay)
    cell = len(pixels) // n
    assert pixels.dtype == np.uint8 and pixels.shape == (n * cell, n * cell, 3)
    assert 1 <= cell <= 16 and len(pixels) <= 1120
    small = pixels[::cell, ::cell]
    np.testing.assert_array_equal(small.repeat(cell, 0).repeat(cell, 1), pixels)
    assert (small[np.isnan(delay)] == 128).all()
    assert (small[np.isinf(delay)] == (255, 0, 0)).all()
    order = np.argsort(delay[np.isfinite(delay)])
    bright = small[np.isfinite(delay)].astype(int).sum(-1)[order]
    assert (np.diff(bright) >= 0).all()


def test_heatmap_of_uniform_delays_is_dark():
    """Small differences between links are not exaggerated."""
    assert render_heatmap(np.full((2, 2), 1e-3)).max() < 70
    nearly = render_heatmap(np.array([[1.0, 1.1], [1.05, 1.0]]))[..., 0]
    assert nearly.max() < 30


def test_metrics_writer_implements_the_protocol(tmp_path):
    with open_writer(tmp_path, None) as writer:
        assert isinstance(writer, event_log.Writer)
