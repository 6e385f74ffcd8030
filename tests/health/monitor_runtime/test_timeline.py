"""Tests the split of real steps, and the limits for hangs, on a controlled clock."""

import gc
import re
import threading

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from benchmarks.health import split
from jaxlab.health import monitor
from jaxlab.health.detectors.step_times.step_log import read_times
from jaxlab.health.monitor_runtime import timeline
from jaxlab.health.monitor_runtime.watchdog import find_hangs


class Clock:
    """Simulated time, in which the monitor sees each launch take `duration` seconds."""

    def __init__(self):
        self.now, self.duration, self.queue = 0.0, 0.0, []

    def monotonic(self):
        return self.now

    def is_ready(self, array):
        if array is None or 2 in array.shape or not self.duration:  # 2: a PRNG key
            return True
        self.queue.append((self.idle_at() + self.duration, lambda _: None))
        return False

    def idle_at(self):
        return self.queue[-1][0] if self.queue else self.now

    def when_ready(self, array, callback):
        self.queue.append((self.idle_at(), callback))
        self.sleep(0.0)

    def sleep(self, seconds):
        end = self.now + seconds
        while self.queue and self.queue[0][0] <= end:
            self.now, callback = self.queue.pop(0)
            callback(True)
        self.now = end

    def wait(self):
        self.sleep(self.idle_at() - self.now)


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(timeline, "time", clock)
    monkeypatch.setattr(timeline, "is_ready", clock.is_ready)
    monkeypatch.setattr(timeline.Timeline, "when_ready", clock.when_ready)
    monkeypatch.setattr(timeline.Timeline, "_on_gc", lambda *_: None)
    return clock


def read_last_step(folder):
    return {k: x[-1, 0] for k, x in read_times(folder).causes.items() if x[-1, 0]}


@pytest.mark.slow
@pytest.mark.parametrize(
    "build",
    [
        split.build_nnx,
        split.build_linen,
        split.build_method,
        pytest.param(
            split.build_equinox,
            marks=[pytest.mark.slow, pytest.mark.requires("equinox")],
        ),
    ],
)
def test_split_matches_the_injected_delays(build, clock, tmp_path):
    (step, _), x, clock.duration = build(), jnp.ones((1, split.WIDTH)), 4.0

    def train_step(waits):
        clock.sleep(2.0)
        out = step(x)
        clock.wait() if waits else clock.sleep(1.0)
        return out

    step(x), step(x)
    for loading, waits, expected in [
        (1.0, False, {"device": 4}),
        (5.0, False, {"input": 2, "host": 2, "device": 4}),
        (5.0, True, {"input": 5, "host": 2, "device": 4}),
    ]:
        with monitor(tmp_path) as health:
            step_fn = health.wrap(train_step)
            for _ in health.iterate(clock.sleep(loading) for _ in range(3)):
                step_fn(waits)
            clock.wait()
        assert read_last_step(tmp_path) == expected


def test_computation_inside_the_call_is_device_time(clock, tmp_path):
    @jax.jit
    def call_back(x):
        return jax.pure_callback(lambda x: clock.sleep(3.0) or x, x, x)

    with monitor(tmp_path) as health:
        step_fn = health.wrap(lambda: (call_back(1.0), clock.sleep(1.0)))
        for _ in range(3):
            step_fn()
    assert read_last_step(tmp_path) == {"device": 3, "host": 1}


def test_summary_of_a_loop_that_was_always_bound_by_the_host(clock, caplog):
    @jax.jit
    def cheap_step(x):
        return x + 1

    with monitor() as health:
        step_fn = health.wrap(lambda: clock.sleep(9.0) or cheap_step(1.0))
        for _ in health.iterate(clock.sleep(1.0) for _ in range(21)):
            step_fn()
    head, causes, advice = caplog.messages[-1].splitlines()
    assert head == "monitor: 20 steps after the first, 10 s each"
    assert causes == "  host 90 %, input 10 %" and "gain (host, 90 %)" in advice


def test_recompilation_names_its_function(clock, caplog):
    @jax.jit
    def pad_batch(x):
        clock.sleep(3.0)
        return x

    with monitor() as health:
        step_fn = health.wrap(clock.sleep)
        for length in range(20):
            pad_batch.trace(np.ones(length))
            step_fn(1.0)
    [finding] = health.findings
    assert finding.kind == "recompilation" and str(finding).endswith("to pad_batch")
    assert "static arguments of pad_batch fixed" in caplog.messages[-1]


def test_supervised_monitor_has_one_timer(tmp_path, monkeypatch):
    monkeypatch.setenv("JAXLAB_HEALTH_BOARD", str(tmp_path / "status"))
    before, callbacks = set(threading.enumerate()), len(gc.callbacks)
    with monitor() as health:
        health.wrap(abs)(health.wrap(abs)(1))
        names = sorted(x.name for x in set(threading.enumerate()) - before)
        assert names == [
            "jaxlab-heartbeat",
            "jaxlab-monitor",
            "jaxlab-outputs",
            "jaxlab-sampler",
        ]
        assert len(gc.callbacks) == callbacks + 1


def test_limits_for_hangs_follow_the_program(clock):
    loop = timeline.Timeline(None)

    def run():
        for seconds in (200, 5, 5, 45, 45, 500):  # a start, and undeclared evaluations
            yield from [False] * seconds
            loop.time_call(abs, 1)
        for seconds in (200, 900):
            with loop.section("checkpoint"):
                yield from [False] * seconds

    ticks = run()
    hangs = [*find_hangs(loop, lambda _: next(ticks, True))]
    loop.close(1.0)
    assert [(x.first_step, x.seconds_lost) for x in hangs] == [
        (2, 20),
        (4, 88),
        (5, 400),
    ]
    assert re.search(r"in test_limits\w+ \(.*test_timeline.py:\d+\)", str(hangs[0]))


def test_two_threads_can_read_a_recorded_loss():
    """A garbage collection inside JAX is where another thread would take over."""
    mesh = jax.make_mesh((4,), ("replica",))
    x = jax.device_put(np.arange(4.0), jax.NamedSharding(mesh, jax.P("replica")))
    thresholds, shard_counts = gc.get_threshold(), set()
    with monitor() as health:
        step_fn = health.wrap(jax.jit(lambda x: x + 1))
        for allocations in range(1, 40):
            health.record_loss(loss := step_fn(x))
            gc.collect(0)
            gc.callbacks.append(lambda *_, y=loss: shard_counts.add(len(y._arrays)))
            gc.set_threshold(allocations)
            try:
                np.asarray(loss)
            finally:
                gc.callbacks.pop()
                gc.set_threshold(*thresholds)
    assert shard_counts == {4}


@pytest.mark.parametrize(("backlog", "since"), [(1, 2.0), (10, 0.0)])
def test_loader_may_wait_once_it_uses_the_device(clock, backlog, since):
    preprocess = jax.jit(lambda x: x + 1)
    batch = preprocess(preprocess(jnp.ones(3)))
    line = timeline.Timeline(None)
    line.call_count = backlog
    with line.section("input"):
        clock.sleep(2.0)
        preprocess(batch)
        clock.sleep(1.0)
    with line.section("input"):
        clock.sleep(1.0)
    line.close(0.0)
    marks = [time for time, name, _ in line.events if name == timeline.MAY_WAIT]
    assert marks == [since, 3.0]
