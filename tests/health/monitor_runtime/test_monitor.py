"""Tests `monitor()` without a supervisor. Sleeps give lower bounds of the times."""

import gc
import time

import jax
import numpy as np
import pytest
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from jaxlab import storage
from jaxlab.errors import UserError
from jaxlab.health import Finding, monitor
from jaxlab.health.detectors.step_times.step_log import read_times
from jaxlab.health.monitor_runtime.reporter import Reporter
from jaxlab.health.protocol import STATUS_FILE_ENV, WARNED_FILE
from tests.support.waiting import wait_until


def run_spiking_loop(logdir):
    with monitor(logdir) as health:
        step_fn = health.wrap(jax.jit(lambda x: x))
        for step in range(40):
            health.step(step % 25)
            health.record_loss(step_fn(np.float32(9.0 if step == 30 else 1.0)))
    return health


@pytest.mark.slow
def test_time_is_split_by_cause(tmp_path):
    def load():
        for length in (1, 1, 2, 2):
            time.sleep(0.02)
            yield np.ones(length)

    with monitor(tmp_path) as health:
        step_fn = health.wrap(jax.jit(lambda x: x.sum()))
        for batch in health.iterate(load()):
            loss = step_fn(batch)
            health.record_loss(loss)
            loss.block_until_ready()
            time.sleep(0.1)  # lets the monitor's thread see the result
            for context in health.section("plot"), health.pause("checkpoint"):
                with context:
                    time.sleep(0.01)
            gc.collect()
    times = read_times(tmp_path)
    causes = {name: x[:, 0] for name, x in times.causes.items()}
    assert times.steps.tolist() == [0, 1, 2, 3] and times.loss.tolist() == [1, 1, 2, 2]
    assert (causes["compilation"] > 0).tolist() == [True, False, True, False]
    for name in ("input", "plot", "checkpoint", "gc", "host", "device"):
        assert causes[name][1:].sum() > 0, name
    np.testing.assert_allclose(sum(causes.values()), times.seconds, atol=1e-5)
    events = EventAccumulator(str(tmp_path)).Reload()
    assert {f"monitor/{name}" for name in causes} < set(events.Tags()["scalars"])
    assert 0 < events.Scalars("monitor/goodput")[-1].value < 1


def test_finding_is_logged_once_and_written(tmp_path, caplog):
    (spike,) = (x for x in run_spiking_loop(tmp_path).findings if "loss" in x.kind)
    assert spike.first_step == 5 and caplog.text.count(str(spike)) == 1
    events = EventAccumulator(str(tmp_path)).Reload()
    texts = [x.tensor_proto.string_val[0] for x in events.Tensors("monitor/findings")]
    assert str(spike).encode() in b"".join(texts)
    assert events.Scalars("monitor/step_time")[-1].step == 39  # across the restart


@pytest.mark.parametrize(("first", "value"), [(0, np.nan), (33, np.nan), (39, -np.inf)])
def test_loss_that_is_not_finite_is_reported_once(first, value, caplog):
    with monitor() as health:
        for step in range(40):
            with health.timed(step):
                health.record_loss(value if step >= first else 1.0 + 8 * (step >= 30))
    assert [x.first_step for x in health.findings if "NaN" in str(x)] == [first]
    assert caplog.text.count("NaN") == 1


@pytest.mark.slow
def test_hang_is_reported_with_its_line(monkeypatch, caplog):
    monkeypatch.setattr("jaxlab.health.monitor_runtime.watchdog.HANG_S", 2.0)

    def load():
        yield from range(3)
        for _ in range(600):
            if not health.findings:
                time.sleep(0.1)

    with monitor() as health:
        [*map(health.wrap(abs), health.iterate(load()))]
    assert health.findings[0][:3] == ("hang", (), 2)
    assert caplog.text.count(f"at step 2; it waits in load ({__file__}:") == 1


def plant_findings(monkeypatch, *reports):
    """Makes the detectors return a list of findings in each of the next reports."""
    results = iter(reports)
    monkeypatch.setattr(
        "jaxlab.health.monitor_runtime.reporter.update_findings",
        lambda state, times, interval: (state, next(results, [])),
    )


@pytest.mark.parametrize("has_warned", [False, True])
@pytest.mark.parametrize(
    ("finding", "cause"),
    [
        (Finding("slowdown", (), 0, 9, 1.0, "", "input"), "slowdown is input time"),
        (Finding("garbage_collection", (1,), 0, 9, 1.0, "", "gc"), "gc time on rank 1"),
        (Finding("stall", (), 5, 5, 100.0, "", "host"), "that stall is host time"),
    ],
)
def test_supervisors_warning_is_not_repeated(
    has_warned, finding, cause, tmp_path, monkeypatch, caplog
):
    finding = finding._replace(message="steps are slow")
    plant_findings(monkeypatch, [finding])
    monkeypatch.setenv(STATUS_FILE_ENV, str(tmp_path / "status"))
    with monitor() as health:
        if has_warned:
            (tmp_path / WARNED_FILE).touch()
        [*map(health.wrap(abs), range(10))]
    assert health.findings == [finding]
    assert caplog.text.count("warning: steps are slow") == (not has_warned)
    assert caplog.text.count(cause) == has_warned


@pytest.mark.parametrize("is_located", [False, True])
def test_slow_device_gives_one_warning(is_located, monkeypatch, caplog):
    slowdown = Finding("slowdown", (), 0, 9, 1.0, "steps are slow", "device")
    straggler = Finding("straggler", (1,), 0, 9, 1.0, "rank 1 is slow", "device")
    reports = [[slowdown], [straggler]][: 1 + is_located]
    plant_findings(monkeypatch, *reports)
    monkeypatch.setattr("jaxlab.health.monitor_runtime.reporter.MIN_PERIOD_S", 0.02)
    # A profile in which no device stands out would release the first warning.
    monkeypatch.setattr(Reporter, "_serve_profile", lambda self, client: None)
    with monitor() as health:
        step_fn = health.wrap(jax.jit(abs))
        wait_until(lambda: step_fn(1) and len(health.findings) == len(reports))
    assert [x.message for x in caplog.records] == [f"warning: {reports[-1][0]}"]


@pytest.mark.parametrize(("error", "count"), [(UserError, 0), (ValueError, 1)])
def test_loss_that_stops_the_program_is_reported_once(error, count, caplog):
    with pytest.raises(error), monitor() as health:
        for step, loss in enumerate([1.0, 1.0, np.nan, np.nan]):
            with health.timed(step):
                health.record_loss(loss)
        raise error("the loss of step 2 is not finite")
    assert len(health.findings) == 1 and caplog.text.count("NaN") == count


def test_debug_nans_still_raises():
    with jax.debug_nans(True), monitor() as health:
        step_fn = health.wrap(jax.jit(lambda x: jax.numpy.log(x - 0.5)))
        step_fn(1.0)
        with pytest.raises(FloatingPointError):
            step_fn(0.0)


def test_unwritable_logdir_only_warns(tmp_path, caplog):
    (tmp_path / "file").touch()
    assert run_spiking_loop(tmp_path / "file/logs").findings
    assert caplog.text.count("the monitor cannot write in") == 1


@pytest.mark.slow
@pytest.mark.requires("weed", "obstore")
def test_logdir_in_a_bucket(bucket, monkeypatch):
    # The server's first writes are slow, and a monitor does not wait long for them.
    monkeypatch.setattr("jaxlab.health.monitor_runtime.reporter.CLOSE_TIMEOUT_S", 120.0)
    for _ in range(2):
        run_spiking_loop(bucket)
    assert len(read_times(bucket).steps) == 80
    assert len([*storage.as_path(bucket).glob("*tfevents*")]) >= 2


def test_invalid_profile_is_rejected():
    with pytest.raises((UserError, TypeError), match="profile"), monitor(profile="yes"):
        pass


@pytest.mark.slow
def test_slow_device_is_named_in_one_process():
    def work(x):
        time.sleep(float(x[0]))
        return x

    def local(x):
        return jax.lax.psum(jax.pure_callback(work, x, x).sum(), "d")

    mesh = Mesh(np.array(jax.devices()[:3]), ("d",))
    specs = dict(in_specs=P("d"), out_specs=P(), check_vma=False)
    train_step = jax.jit(jax.shard_map(local, mesh=mesh, **specs))
    with monitor(profile="start") as health:
        step_fn = health.wrap(train_step)

        def step_and_check():
            float(step_fn(np.array([0, 0.2, 0], np.float32)))
            return any("device 1 has been" in str(x) for x in health.findings)

        wait_until(step_and_check, explain=lambda: health.findings, interval=0)
