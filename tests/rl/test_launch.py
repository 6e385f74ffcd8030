"""End-to-end RL runs with all processes, the Pix environment and a tiny policy."""

import dataclasses
import json
import os
import signal
from pathlib import Path

import chex
import jax
import jax.numpy as jnp
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from benchmarks.rl.support.audit import group_counts
from jaxlab import config
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl import launch
from jaxlab.rl.config import Cloning, Curation, Envs, Objective, Rollout
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster.host import SLOT_STATES
from jaxlab.rl.rollout_service.weight_store import load_weights
from jaxlab.training import metrics
from tests.rl.support.runs import (
    CONSTANT,
    check_store,
    killer,
    synchronous,
    tiny,
    train_forked,
)

ONE_WORKER = Rollout(max_lag=0, buckets=(1,), workers=1)


@pytest.mark.slow
def test_zero_staleness_matches_synchronous_grpo_despite_kills(tmp_path):
    run, lines = tiny(tmp_path / "run"), []
    watch = killer("host0", "worker1", "worker0")
    train_forked(run, lines.append, watch)
    assert not watch.left, lines
    versions, counts = check_store(run)
    assert [v[0] for v in versions] == [0, 1, 2, 3]
    assert counts["USED"] == 6
    expected = synchronous(run, tmp_path / "alone")
    with Store(run.out) as store:
        newest = queries.latest_version(store.database)
    got = load_weights(f"{run.out}/{newest.path}", newest.sha256, expected[-1])
    chex.assert_trees_all_equal(got, expected[-1])
    change = jax.tree.map(lambda a, b: jnp.abs(a - b).max(), expected[0], expected[-1])
    assert max(jax.tree.leaves(change)) > 1e-3  # the weights did change

    rows = metrics.read_jsonl(f"{run.out}/metrics.jsonl")
    assert [row["step"] for row in rows] == [1, 2, 3]
    assert all(row["rl/lag_max"] == 0 for row in rows)
    assert sum(rows[-1][f"rl/env_{state}"] for state in SLOT_STATES) == pytest.approx(1)
    assert config.load(f"{run.out}/config.json") == run


@pytest.mark.campaign
@pytest.mark.slow
def test_killed_trainer_resumes_without_reusing_groups(tmp_path):
    """Has one trainer, and stale rollouts.

    CI kills a trainer in multi/rl/test_trainers.py, and resumes a finished run in the
    next test.
    """
    run = tiny(
        tmp_path / "run",
        steps=4,
        rollout=Rollout(max_lag=1, buckets=(1,), workers=1),
        envs=Envs(tasks=("color", "click"), hosts=1, slots=4, max_steps=3),
    )
    watch = killer("learner")
    launch.train(run, print, watch)
    assert not watch.left
    versions, _ = check_store(run)
    steps = [step for _, step, _ in versions]
    assert steps[-1] == 4 and len(versions) > 5  # it republished the restored state
    rows = metrics.read_jsonl(f"{run.out}/metrics.jsonl")
    assert [row["step"] for row in rows] == sorted({row["step"] for row in rows})

    # A finished run resumes when `steps` is raised.
    longer = tiny(run.out, steps=5, rollout=run.rollout, envs=run.envs)
    launch.train(longer)
    check_store(longer)


@pytest.mark.slow
def test_cloning_metrics_are_logged_at_negative_steps(tmp_path):
    again = ("color", "color")
    fields = {
        "cloning": Cloning(
            50,
            8,
            20,
            oversample_tasks=again,
            optimizer=CONSTANT,
            tasks=("color", "click"),
        ),
        "envs": Envs(tasks=("color", "click", "open"), hosts=1, slots=3, max_steps=3),
        "curation": Curation(n_max=4, keep_uninformative=True, per_task=20),
        "rollout": ONE_WORKER,
    }
    run = tiny(tmp_path / "run", steps=0, **fields)
    train_forked(run)
    with Store(run.out) as store:  # the pool holds exactly the demonstrations
        assert [len(store.experience(task)) for task in run.envs.tasks] == [15, 5, 0]
        assert not group_counts(store.database)
    rows = metrics.read_jsonl(f"{run.out}/metrics.jsonl")
    assert [row["step"] for row in rows] == [-31, -11, -1]
    assert rows[0]["imitation/loss"] > rows[2]["imitation/loss"]

    # Cloning is not repeated. An update takes 8 to 24 environment steps.
    longer, saved = tiny(run.out, steps=99, max_env_steps=49, **fields), []

    def read_config_once(*_):
        saved[:] = saved or [config.load(f"{run.out}/config.json")]

    train_forked(longer, print, read_config_once)
    assert saved == [run]  # kept until the trainer has accepted the new one
    assert config.load(f"{run.out}/config.json") == longer
    with Store(run.out) as store:
        assert 49 <= queries.count_env_steps(store.database) < 49 + 2 * 24
        last = queries.latest_version(store.database).step
    assert metrics.read_jsonl(f"{run.out}/metrics.jsonl")[:3] == rows
    events = EventAccumulator(run.out).Reload()
    assert [x.step for x in events.Scalars("imitation/loss")] == [-31, -11, -1]
    assert [x.step for x in events.Scalars("rl/loss")] == [1, 2, *range(3, last + 1)]


@pytest.mark.slow
def test_unknown_task_or_env_is_reported(tmp_path):
    with pytest.raises(ConfigError, match="no task 'colour'"):
        launch.train(tiny(tmp_path, envs=Envs(tasks=("colour",))))
    with pytest.raises(ConfigError, match="envs.id jaxlab/Pics-v0"):
        launch.train(tiny(tmp_path, envs=Envs(id="jaxlab/Pics-v0")))
    with pytest.raises(ConfigError, match="envs.id nowhere:Red-v0.*PYTHONPATH="):
        launch.train(tiny(tmp_path, envs=Envs(id="nowhere:Red-v0")))


@pytest.mark.slow
def test_run_stops_when_no_rollout_fails(tmp_path):
    envs = Envs("tests.rl.support.envs:Easy", ("easy",), hosts=1, max_steps=1)
    curation, lines = Curation(n_max=2, max_rejected=4), []
    run = tiny(tmp_path, groups=32, envs=envs, curation=curation, rollout=ONE_WORKER)
    train_forked(run, lines.append)
    assert any(line.startswith("stopping after update 0: no rollout") for line in lines)


@pytest.mark.slow
def test_replay_trains_a_run_whose_rollouts_all_succeed(tmp_path, monkeypatch):
    run = tiny(
        tmp_path,
        steps=3,
        envs=Envs("tests.rl.support.envs:Easy", ("easy",), hosts=1, max_steps=1),
        rollout=Rollout(buckets=(1,), workers=1),
        curation=Curation(n_max=2),
        objective=Objective(replay=4),
        cloning=Cloning(batch_size=4),
        checkpoint=config.Checkpoint(every=1000),
    )
    train_forked(run)
    rows = metrics.read_jsonl(f"{run.out}/metrics.jsonl")
    assert [row["rl/trajectories"] for row in rows] == [0, 0, 0]
    with Store(run.out) as store:
        hashes = store.database.query("SELECT DISTINCT sha256 FROM checkpoint")
    assert len(hashes) == 4  # the initial weights, and each update changed them

    # However soon the rollouts use up the budget, an update learns from them.
    with Store(run.out) as store:
        budget = queries.count_env_steps(store.database) + 1
    train_forked(dataclasses.replace(run, steps=1000, max_env_steps=budget))
    updates = len(metrics.read_jsonl(f"{run.out}/metrics.jsonl"))
    with Store(run.out) as store:
        sql = "SELECT step, saved FROM checkpoint ORDER BY version"
        assert store.database.query(sql)[-1] == (updates, 1) and updates > 3
        budget = queries.count_env_steps(store.database)

    # That also holds if the last action was taken before the trainer had loaded.
    add_processes = launch.add_processes
    monkeypatch.setattr(
        launch, "add_processes", lambda *args: add_processes(*args[:-1], budget - 1)
    )
    train_forked(dataclasses.replace(run, steps=1000, max_env_steps=budget))
    assert len(metrics.read_jsonl(f"{run.out}/metrics.jsonl")) == updates + 1


@pytest.mark.slow
def test_signal_to_all_processes_saves_the_latest_update(tmp_path):
    rarely, pids = config.Checkpoint(every=10**6), []
    run = tiny(tmp_path, steps=10**6, rollout=ONE_WORKER, checkpoint=rarely)

    def preempt(coordinator, backend):
        if coordinator.version >= 2 and not pids:
            pids.extend([*map(backend.pid, backend.processes), os.getpid()])
            for pid in pids:
                os.kill(pid, signal.SIGTERM)

    with pytest.raises(UserError, match="stopped by SIGTERM after update") as caught:
        launch.train(run, print, preempt)
    assert caught.value.exit_code == 143
    with Store(run.out) as store:
        steps = queries.latest_version(store.database).step
    check_store(dataclasses.replace(run, steps=steps))
    last_row = Path(run.out, "metrics.jsonl").read_text().splitlines()[-1]
    assert json.loads(last_row)["step"] == steps
