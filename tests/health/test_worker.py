"""Tests `monitor()` with and without a supervisor."""

import contextlib
import copy
import gc
import inspect
import json
import os
import pickle
import signal
import subprocess
import sys
import textwrap
import threading
import time

import jax
import numpy as np
import pytest

from jaxlab.errors import UserError
from jaxlab.health.measurement import on_demand
from jaxlab.health.measurement.pause_file import read_pauses
from jaxlab.health.measurement.status_file import read_status_file
from jaxlab.health.types import Phase
from jaxlab.health.worker import monitor
from tests.support import ROOT, forked


@pytest.fixture
def no_supervisor(monkeypatch):
    monkeypatch.delenv("JAXLAB_HEALTH_BOARD", raising=False)


@pytest.fixture
def status_path(monkeypatch, tmp_path):
    """Sets up a supervised rank 2, and returns the path of its status file."""
    path = tmp_path / "board"
    monkeypatch.setenv("JAXLAB_HEALTH_BOARD", str(path))
    monkeypatch.setenv("JAX_PROCESS_ID", "2")
    return path


def test_monitor_without_logdir_leaves_nothing(no_supervisor, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    threads, callbacks = set(threading.enumerate()), [*gc.callbacks]
    with monitor() as health:
        step_fn = health.wrap(lambda x: x)
        assert step_fn(1) == 1
        with health.timed(2):
            pass
        health.step(3)
        with health.pause("checkpoint"):
            pass
    assert step_fn(2) == 2
    assert set(threading.enumerate()) <= threads and gc.callbacks == callbacks
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["no_supervisor", "status_path"])
def test_any_step_function_is_accepted(setup, request, caplog):
    request.getfixturevalue(setup)
    donate, x = jax.jit(lambda x: x + 1, donate_argnums=0), jax.numpy.zeros(3)
    outputs = None, (), "text", {1: 2, "a": 3}, (x + 1, None), jax.random.key(0)
    with monitor() as health:
        identity, step_fn = health.wrap(lambda x: x), health.wrap(donate)
        for output in outputs * 2:
            assert identity(output) is output
        for _ in range(50):
            x = step_fn(x)
        assert jax.jit(identity)(1.0) == jax.grad(identity)(1.0) == 1.0

        class Model:
            method = health.wrap(lambda self, x: x)

        assert Model().method(3) == 3
        assert pickle.loads(pickle.dumps(health.wrap(abs)))(-1) == 1
    assert x.tolist() == [50.0] * 3 and "cannot" not in caplog.text


def test_sigterm_requests_a_save_only_if_the_loop_asks(no_supervisor):
    received = []
    before = signal.signal(signal.SIGTERM, own := lambda *_: received.append(1))
    try:
        with monitor() as health:
            assert signal.getsignal(signal.SIGTERM) is own
            assert not health.should_save()
            signal.raise_signal(signal.SIGTERM)
            assert health.should_save() and health.should_save() and received == [1]
        assert signal.getsignal(signal.SIGTERM) is own
    finally:
        signal.signal(signal.SIGTERM, before)


def test_exceptions_propagate(no_supervisor):
    with pytest.raises(ZeroDivisionError), monitor():
        raise ZeroDivisionError


def test_unwritable_status_file_is_reported(status_path, monkeypatch):
    monkeypatch.setenv("JAXLAB_HEALTH_BOARD", str(status_path / "no" / "folder"))
    with pytest.raises(UserError, match="cannot write the status file"), monitor():
        pass


def test_phases_are_written_to_status_file(status_path):
    def phase():
        return Phase(read_status_file(status_path).phase)

    with monitor() as health:
        state = read_status_file(status_path)
        assert (state.rank, state.pid) == (2, os.getpid())
        assert phase() == Phase.STARTING
        health.step(7)
        assert (phase(), read_status_file(status_path).step) == (Phase.STEP, 7)
        for name, expected in (
            ("checkpoint", Phase.CHECKPOINT),
            ("evaluation", Phase.EVALUATION),
            ("tidying up", Phase.OTHER),
        ):
            with health.pause(name):
                assert phase() == expected
            assert phase() == Phase.STEP
        with health.pause("evaluation"), health.pause("checkpoint"):
            assert phase() == Phase.CHECKPOINT
    assert phase() == Phase.DONE


def test_failed_rank_is_not_marked_done(status_path):
    """Other ranks may be waiting for it until it exits."""
    with pytest.raises(ZeroDivisionError), monitor() as health:
        health.step(1)
        raise ZeroDivisionError
    assert Phase(read_status_file(status_path).phase) == Phase.STEP


def test_wrapped_step_forwards_jit_attributes(status_path):
    def double(x):
        """Twice as much."""
        return 2 * x

    step_fn = jax.jit(double)
    with monitor() as health:
        wrapped = health.wrap(step_fn)
        assert wrapped.lower(1.0).as_text() == step_fn.lower(1.0).as_text()
        assert wrapped.trace(1.0).jaxpr.in_avals == step_fn.trace(1.0).jaxpr.in_avals
        assert wrapped.eval_shape(1.0) == step_fn.eval_shape(1.0)
        assert (wrapped.__name__, wrapped.__doc__) == ("double", "Twice as much.")
        assert inspect.signature(wrapped) == inspect.signature(double)
        assert copy.copy(wrapped)(3.0) == 6.0
        with pytest.raises(AttributeError, match="no_such"):
            _ = wrapped.no_such


def test_retracing_is_reported_as_compilation(status_path):
    seen = []

    @jax.jit
    def step_fn(x):
        seen.append(Phase(read_status_file(status_path).phase))  # while it is traced
        return x.sum()

    with monitor() as health:
        wrapped = health.wrap(step_fn)
        for step, length in enumerate((3, 3, 5, 5)):
            health.step(step)
            wrapped(np.ones(length)).block_until_ready()
            assert Phase(read_status_file(status_path).phase) == Phase.STEP
    assert seen == [Phase.STARTING] * 2


def test_timed_block_is_recorded_as_step(status_path):
    add, inside = jax.jit(lambda x: x.sum()), []
    with monitor() as health:
        for step in range(5, 9):
            with health.timed(step):
                float(add(np.ones(3 if step < 8 else 4)))
                state = read_status_file(status_path)
                inside.append((state.step, state.enter_seq - state.exit_seq))
        samples = read_status_file(status_path, 0).samples
        with pytest.raises(ZeroDivisionError), health.timed(9):
            raise ZeroDivisionError
        state = read_status_file(status_path)
        assert state.enter_seq == state.exit_seq + 1  # others may wait for it
    assert inside == [(step, 1) for step in range(5, 9)]
    assert [(s.step, Phase(s.phase)) for s in samples] == [
        (5, Phase.STARTING),
        (6, Phase.STEP),
        (7, Phase.STEP),
        (8, Phase.OTHER),  # recompiled
    ]


# A training loop on 8 devices. Requests appear while it runs, as an agent writes them.
LOOP = """
    import json, os, sys
    from pathlib import Path

    import jax
    import jax.numpy as jnp
    from jax.sharding import AxisType, PartitionSpec as P

    jax.config.update("jax_num_cpu_devices", 8)

    from jaxlab.health.worker import monitor

    folder = Path(sys.argv[1])
    requests = {int(k): v for k, v in json.loads(sys.argv[2]).items()}
    collective = sys.argv[3] == "collective"

    def local(w, x):
        x = jnp.tanh(x @ w)
        mean = jax.lax.pmean(x.mean(), "data") if collective else x.mean()[None]
        return w * 0.999, mean

    with monitor() as health:
        mesh = jax.make_mesh((8,), ("data",), axis_types=(AxisType.Auto,))
        out = P() if collective else P("data")
        specs = dict(in_specs=(P(), P("data")), out_specs=(P(), out))
        step_fn = jax.jit(jax.shard_map(local, mesh=mesh, **specs))
        watched = health.wrap(step_fn)
        w, x, means = jnp.eye(64), jnp.ones((64, 64)), []
        for step in range(60):
            if step in requests:
                (folder / "request.json").write_text(requests[step])
            health.step(step)
            w, mean = watched(w, x)
            means.append(mean.block_until_ready())
            looked = folder / "looked.json"
            if looked.exists():
                looked.rename(folder / f"looked-{step}.json")
    w = jnp.eye(64)
    for mean in means:  # the results are the same without monitoring
        w, same = step_fn(w, x)
        assert (same == mean).all()
"""


def run_loop(folder, requests, program="collective"):
    """Runs the loop; returns the replies by the step after which they appeared."""
    env = os.environ | {"JAX_PLATFORMS": "cpu", "PYTHONPATH": str(ROOT)}
    env |= {"JAXLAB_HEALTH_BOARD": str(folder / "board")}
    argv = [str(folder), json.dumps(requests), program]
    run = forked.run(
        [sys.executable, "-c", textwrap.dedent(LOOP), *argv],
        env=env,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert run.returncode == 0, run.stderr

    def refuse(name):
        raise AssertionError(f"{name} is not JSON, so the agent could not send it")

    return {
        int(path.stem.partition("-")[2]): json.loads(
            path.read_text(), parse_constant=refuse
        )
        for path in folder.glob("looked-*.json")
    }


STEPS = 6


def make_request(kind, step, number):
    return json.dumps({"kind": kind, "step": step, "steps": STEPS, "id": number})


@pytest.mark.slow
def test_steps_are_recorded_and_requests_served(tmp_path):
    replies = run_loop(
        tmp_path,
        {
            5: make_request("learn", 10, 1),
            20: "{",  # a partially written request
            21: make_request("probe", 30, 2),
            35: make_request("profile", 3, 3),  # for a past step
            36: make_request("profile", 40, 4),
        },
    )
    learned, compared = (step + STEPS - 1 for step in (10, 40))
    assert {step: body["id"] for step, body in replies.items()} == {
        learned: 1,
        30: 2,
        compared: 4,
    }
    assert on_demand.parse_profile(replies[compared]).step.shape == (STEPS - 1, 1)
    times = on_demand.parse_profile(replies[learned])
    # One column per process, and there is one process.
    assert times.step.shape == (STEPS - 1, 1)
    assert (times.step > 0).all() and (times.pure_comm > 0).all()
    assert (times.local >= 0).all() and (times.local <= times.step).all()
    assert replies[30]["delay"] == [[None]]

    state = read_status_file(tmp_path / "board", 0)
    assert Phase(state.phase) == Phase.DONE and state.step == 59
    assert state.enter_seq == state.exit_seq == len(state.samples) == 60
    assert [sample.step for sample in state.samples] == [*range(60)]
    timed_steps = [s.step for s in state.samples if s.phase == Phase.STEP]
    # Only steps that include compilation or profiling are excluded.
    assert 0 not in timed_steps and set(range(1, 60)) - set(timed_steps) <= {
        1,
        10,
        30,
        40,
    }
    spent = np.array([s.t_exit - s.t_start for s in state.samples])
    assert (spent > 0).all()


@pytest.mark.slow
def test_profile_without_collectives_reports_failure(tmp_path):
    replies = run_loop(tmp_path, {5: make_request("profile", 10, 4)}, "none")
    (body,) = replies.values()
    assert body["id"] == 4 and "with collectives" in body["failed"]


@pytest.mark.slow
@pytest.mark.parametrize("ending, code", [("", 0), ("raise KeyError('mine')", 1)])
def test_started_monitor_reports_at_exit(tmp_path, ending, code):
    program = f"""
import jax
from jaxlab.health import start_monitor
step = start_monitor({str(tmp_path)!r}, first_step=100).wrap(jax.jit(lambda x: x + 1))
for _ in range(30):
    step(0.0).block_until_ready()
{ending}
"""
    command = [sys.executable, "-c", program]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == code
    assert result.stderr.count("Traceback") == code
    assert ("29 steps after the first" in result.stdout + result.stderr) == (code == 0)
    assert list(tmp_path.rglob("events.out.*"))
    (log,) = tmp_path.rglob("*.jsonl")
    lines = map(json.loads, log.read_text().splitlines())
    steps = [step for line in lines for step in line["steps"]]
    assert min(steps) >= 100
    assert max(steps) == 129 or code


def test_background_work_is_reported_until_the_last_block_ends(status_path):
    with monitor() as health:
        with health.background_work():
            with health.background_work():
                pass
            assert read_pauses(status_path)["is_busy"]
        assert not read_pauses(status_path)["is_busy"]


@pytest.mark.slow
@pytest.mark.parametrize("is_declared", [False, True])
def test_steps_beside_background_work_are_not_judged(is_declared, no_supervisor):
    with monitor(profile="never") as health:
        step_fn = health.wrap(lambda: None)
        with health.background_work() if is_declared else contextlib.nullcontext():
            for _ in health.iterate(time.sleep(0.1) for _ in range(35)):
                step_fn()
    assert bool(health.findings) != is_declared
