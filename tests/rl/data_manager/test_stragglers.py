"""Tests that slow tasks get their share of updates, and that drops are counted."""

import os
from collections import Counter

import pytest

from benchmarks.rl.support.audit import max_staleness
from jaxlab.rl.config import Curation, Envs, RLRun, Rollout
from jaxlab.rl.dashboard.metrics import format_dropped
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.scheduler import RolloutScheduler, make_group_filter
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.stragglers import must_wait
from tests.rl.support.store import add, add_done, finish, lease


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda handle: None)
    with Store(tmp_path) as store:
        store.database.query("PRAGMA synchronous = OFF")
        yield store


@pytest.mark.slow
@pytest.mark.parametrize(
    "slow, max_lag, wait", [("d", 2, False), ("d", 2, True), ("bcd", 1, True)]
)
def test_slow_tasks_get_their_share(store, slow, max_lag, wait):
    """An update takes one tick, a rollout none or, in a slow task, ten."""
    run = RLRun(
        groups=2,
        envs=Envs(tasks=tuple("abcd")),
        rollout=Rollout(max_lag=max_lag),
        curation=Curation(n_max=2),
    )
    scheduler, version, running = RolloutScheduler(run, store), 0, []
    store.publish(0, 0, "weights/0", "00")
    for tick in range(1000):
        for request in scheduler.plan(64, len(running), 0):
            running.append((tick + 10 * (request.task in slow), request, version))
        for _, request, started in (x for x in running if x[0] <= tick):
            finish(store, request, version=started, steps=1)
        running = [x for x in running if x[0] > tick]
        if leased := lease(store, 2, version, max_lag, wait_for_stragglers=wait):
            version += 1
            store.publish(version, version, f"weights/{version}", "00", leased.id)
        if version == 16:
            break
    rows = store.database.query("SELECT task FROM grouping WHERE state = 'TRAINED'")
    trained = Counter(task for (task,) in rows)
    assert trained.total() == 32 and max_staleness(store.database) <= max_lag
    if wait:
        assert min(trained[task] for task in slow) >= 0.7 * trained["a"]
    else:
        assert trained["d"] < trained["a"] / 4


def test_a_rare_straggler_does_not_block_the_trainer(store):
    add(store)
    add_done(store)
    assert lease(store, version=2, wait_for_stragglers=True) is None  # 2 of 4 rollouts
    for _ in range(9):
        add_done(store)
    assert lease(store, version=2, wait_for_stragglers=True)  # 2 of 22


@pytest.mark.parametrize(("unfinished", "waits"), [(2, False), (3, True)])
def test_trainer_waits_only_for_groups_that_the_next_updates_cannot_take(
    store, unfinished, waits
):
    """With a lag of 1, only the next update can take them, and it takes two groups."""
    for _ in range(unfinished):
        add(store)
    with store.database.transaction() as tx:
        assert must_wait(tx, batch=2, version=0, max_lag=1) == waits


def test_dropped_rollouts_are_counted_by_reason_and_task(store):
    old, fresh = add(store, "a")
    finish(store, old, version=0)
    finish(store, fresh, version=5)
    add_done(store, (1.0, 1.0, 1.0), version=5, task="b")
    crashing, *others = add(store, "b", size=3)
    store.start(crashing.rollout, "0/0")
    store.fail(crashing.rollout, "gone", 1)
    for request, reward in zip(others, (0.0, 1.0), strict=True):
        finish(store, request, reward, version=5)
    assert lease(store, version=5, choose=make_group_filter(Curation(), 5, 0))
    assert format_dropped(queries.dropped_rollouts(store.database)) == (
        "1 stale (a 1); 3 equal rewards (b 3); 1 crashed (b 1); 1 group too small (a 1)"
    )
