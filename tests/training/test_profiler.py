"""Tests the trace of `--profile`."""

import contextlib
import subprocess
import sys

import jax
import pytest

from jaxlab.health.measurement.profiler import _event_stats
from jaxlab.system import logs
from jaxlab.training.loop.profiler import StepProfiler


@pytest.mark.parametrize(
    ("steps", "taken", "traced"),
    [(20, 20, "105-108"), (6, 6, "103-106"), (1, 1, "101-101"), (20, 6, "105-106")],
)
def test_trace_is_written_however_early_a_run_ends(steps, taken, traced, tmp_path):
    lines = []
    profiler = StepProfiler(str(tmp_path), steps, contextlib.nullcontext)
    with logs.forward_to(lines.append), contextlib.closing(profiler):
        for step in range(101, 101 + taken):
            assert profiler.run_step(step, lambda: jax.numpy.ones(())) == 1
    (path,) = tmp_path.rglob("*.xplane.pb")
    assert path.parent == tmp_path / f"profile/plugins/profile/steps_{traced}"
    (line,) = lines
    assert f"are in {tmp_path}/profile;" in line
    events = [
        event
        for plane in jax.profiler.ProfileData.from_file(str(path)).planes
        for row in plane.lines
        for event in row.events
        if event.name == "train"
    ]
    numbers = [_event_stats(event)["step_num"] for event in events]
    assert f"{min(numbers)}-{max(numbers)}" == traced


@pytest.mark.slow
def test_events_are_read_without_a_warning_after_a_garbage_collection():
    """If warnings are errors, that one aborts the process."""
    program = """
import gc, warnings, jax
from jaxlab.health.measurement.profiler import _event_stats
warnings.simplefilter("error")
text = '''planes { event_metadata { key: 1 value { id: 1 name: "a" } }
    lines { events { metadata_id: 1 } } }'''
(plane,) = jax.profiler.ProfileData.from_text_proto(text).planes
(line,) = plane.lines
for _ in range(3):
    assert [_event_stats(event) for event in line.events] == [{}]
    gc.collect()
"""
    subprocess.run([sys.executable, "-c", program], check=True)
