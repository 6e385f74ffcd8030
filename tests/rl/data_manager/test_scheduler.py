"""Tests of rollout scheduling and group filtering, pure or on SQLite."""

import contextlib
import os
from random import Random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.rl.support.audit import max_staleness
from jaxlab.rl.config import Curation, Envs, RLRun, Rollout
from jaxlab.rl.data_manager.scheduler import (
    PendingGroups,
    RolloutScheduler,
    count_free_slots,
    group_capacity,
    group_seeds,
    make_group_filter,
    plan_group,
)
from jaxlab.rl.data_manager.schema import PoolEntry, TaskStats
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.seeds import FIRST_EVAL_SEED
from tests.rl.support.store import add, add_done, finish, lease
from tests.support.cases import campaign

small = st.integers(0, 12)


@given(
    st.builds(PendingGroups, small, small, small), st.integers(1, 6), st.integers(1, 4)
)
def test_capacity_respects_staleness_bound(pending, batch, max_lag):
    """The last group to start is trained after all others, `batch` per version."""
    free = group_capacity("rollout", pending, batch, max_lag)
    if free:
        ahead = pending.total + free - 1
        assert ahead // batch <= max_lag
    if pending.total < batch:
        assert free > 0  # the trainer never waits for groups that cannot start


@pytest.mark.parametrize("mode", ["batch", "lockstep"])
def test_batch_mode_waits_for_previous_batch(mode):
    assert group_capacity(mode, PendingGroups(), 4, 2) == 4
    assert group_capacity(mode, PendingGroups(open=1), 4, 2) == 0
    assert group_capacity(mode, PendingGroups(ready=4), 4, 2) == 0
    assert group_capacity(mode, PendingGroups(leased=4), 4, 2) == 0
    assert group_capacity(mode, PendingGroups(ready=3), 4, 2) == 1  # one was rejected


def test_zero_max_lag_is_synchronous():
    assert group_capacity("rollout", PendingGroups(leased=4), 4, 0) == 0
    assert group_capacity("rollout", PendingGroups(open=2), 4, 0) == 0
    assert group_capacity("rollout", PendingGroups(), 4, 0) == 4


def test_task_mode_holds_slots_until_group_ends():
    assert count_free_slots("rollout", 8, 3, 0, 8) == 5
    assert count_free_slots("task", 8, 3, 0, 8) == 0


def test_plan_group_for_new_and_solved_task():
    rng = Random(0)
    plan = plan_group(Curation(), TaskStats([], None), 10, rng)
    assert len(plan) == 8 and {cap for cap, _ in plan} == {10}
    solved = TaskStats([1.0] * 16, 3)
    plan = plan_group(Curation(probe_share=0.0), solved, 10, rng)
    assert plan == [(6, False)] * 2
    off = Curation(dynamic_rollouts=False, dynamic_length=False)
    assert plan_group(off, solved, 10, rng) == [(10, False)] * 8
    probes = plan_group(Curation(probe_share=1.0, n_min=8), solved, 10, rng)
    assert probes == [(10, True)] * 8


def pool():
    return [PoolEntry(5, "click", "oracle", -1, 0, 3, "p", "s")]


def test_group_filter_keeps_rejects_and_injects():
    choose = make_group_filter(Curation(), 3, 0)
    assert choose(1, "click", [1.0, 0.0], pool) == (True, None)
    assert choose(1, "click", [1.0, 1.0], pool) == (False, None)
    assert choose(1, "click", [0.0, 0.0], list) == (False, None)
    assert choose(1, "click", [0.0, 0.0], pool) == (True, pool()[0])
    off = make_group_filter(Curation(experience=False), 3, 0)
    assert off(1, "click", [0.0, 0.0], pool) == (False, None)
    keep = make_group_filter(Curation(keep_uninformative=True), 3, 0)
    assert keep(1, "click", [1.0, 1.0], pool) == (True, None)


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch):
    """Skips fsync, since these tests need no durability."""
    monkeypatch.setattr(os, "fsync", lambda handle: None)


@pytest.fixture
def make_scheduler():
    """Yields a factory of (scheduler, store); the stores are closed afterwards."""
    with contextlib.ExitStack() as stack:

        def create(folder, **fields):
            fields = {"envs": Envs(tasks=("click", "color"))} | fields
            run = RLRun(out=str(folder), **fields)
            store = stack.enter_context(Store(folder))
            store.database.query("PRAGMA synchronous = OFF")
            return RolloutScheduler(run, store), store

        yield create


def test_nothing_starts_before_weights_are_published(make_scheduler, tmp_path):
    plan, store = make_scheduler(tmp_path)
    assert plan.plan(8, 0, 0) == []
    store.publish(0, 0, "weights/0", "00")
    requests = plan.plan(8, 0, 0)
    assert {t.task for t in requests} == {"click"} and len(requests) == 8
    assert len({t.seed for t in requests}) == 1
    assert 0 <= requests[0].seed < FIRST_EVAL_SEED
    assert plan.plan(8, 8, 0) == []
    assert {t.task for t in plan.plan(8, 7, 0)} == {"color"}


def test_batch_starts_at_once_and_deterministically(make_scheduler, tmp_path):
    runs = []
    for name in ("a", "b"):
        plan, store = make_scheduler(
            tmp_path / name, rollout=Rollout(mode="batch"), groups=3
        )
        store.publish(0, 0, "weights/0", "00")
        runs.append(plan.plan(4, 0, 0))
        assert plan.plan(4, 4, 20) == []
    assert runs[0] == runs[1] and len(runs[0]) == 24


def test_paused_task_is_not_scheduled(make_scheduler, tmp_path):
    plan, store = make_scheduler(tmp_path)
    store.publish(0, 0, "weights/0", "00")
    store.pause("click")
    assert {t.task for t in plan.plan(8, 0, 0)} == {"color"}
    store.pause("color")
    assert plan.plan(8, 0, 8) == [] == plan.plan(8, 0, 0)


def test_least_recently_started_task_goes_first(make_scheduler, tmp_path):
    plan, store = make_scheduler(tmp_path, rollout=Rollout(max_lag=4))
    store.publish(0, 0, "weights/0", "00")
    add_done(store, task="click")  # "click" now has the most recent group
    assert {t.task for t in plan.plan(8, 0, 0)} == {"color"}


@pytest.mark.parametrize(("own", "seeds"), [(False, 1), (True, 8)])
def test_own_seeds_gives_each_rollout_a_seed(make_scheduler, tmp_path, own, seeds):
    curation = Curation(own_seeds=own)
    plan, store = make_scheduler(tmp_path, curation=curation)
    store.publish(0, 0, "weights/0", "00")
    assert len({request.seed for request in plan.plan(8, 0, 0)}) == seeds
    assert max(group_seeds(curation, FIRST_EVAL_SEED - 1, 8)) < FIRST_EVAL_SEED


@pytest.mark.slow
def test_dynamic_tasks_favors_informative_tasks(make_scheduler, tmp_path):
    sampled = []
    for folder in ("a", "b"):
        curation = Curation(dynamic_tasks=True)
        plan, store = make_scheduler(
            tmp_path / folder,
            rollout=Rollout(mode="batch"),
            groups=20,
            curation=curation,
        )
        store.publish(0, 0, "weights/0", "00")
        for task, state in (("click", "REJECTED"), ("color", "USED")):
            for _ in range(12):
                add_done(store, task=task)
            with store.database.transaction() as t:
                t.execute("UPDATE grouping SET state = ? WHERE task = ?", state, task)
        sampled.append([t.task for t in plan.plan(8, 0, 0)])
    assert sampled[0] == sampled[1]
    assert sampled[0].count("click") < sampled[0].count("color") / 3


def test_dynamic_tasks_needs_fewer_groups_per_update(make_scheduler, tmp_path):
    """Four of sixteen tasks are informative; the others give equal rewards."""
    tasks = tuple("abcdefghijklmnop")
    started = {}
    for dynamic in (False, True):
        plan, store = make_scheduler(
            tmp_path / str(dynamic),
            envs=Envs(tasks=tasks),
            curation=Curation(dynamic_tasks=dynamic),
        )
        store.publish(0, 0, "weights/0", "00")
        rng, kept = Random(0), 0
        while kept < 40:
            [task] = {request.task for request in plan.plan(8, 0, 0)}
            informative = rng.random() < (0.9 if task in "abcd" else 0.05)
            kept += informative
            ready = store.database.query(
                "SELECT COUNT(*) FROM grouping WHERE state = 'READY'"
            )
            with store.database.transaction() as t:
                state = "READY" if informative else "REJECTED"
                t.execute("UPDATE grouping SET state = ? WHERE state = 'OPEN'", state)
                if ready == [(7,)] and informative:  # an update
                    t.execute(
                        "UPDATE grouping SET state = 'USED' WHERE state = 'READY'"
                    )
        started[dynamic] = sum(plan.started.values())
    assert started[True] < 120 < started[False] < 180  # to get 40 informative groups


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "max_lag"),
    [
        ("rollout", 0),
        campaign("rollout", 1),
        ("rollout", 2),
        campaign("rollout", 4),
        ("task", 1),
        ("batch", 1),
    ],
)
def test_staleness_bound_holds_for_any_completion_order(
    make_scheduler, tmp_path, mode, max_lag
):
    """Rollouts finish in random order, with weights of random staleness."""
    plan, store = make_scheduler(
        tmp_path, rollout=Rollout(max_lag=max_lag, mode=mode), groups=2
    )
    rng = np.random.default_rng(max_lag)
    version, running = 0, []
    store.publish(0, 0, "weights/0", "00")
    for _ in range(40):
        started = [(t, version) for t in plan.plan(24, len(running), 0)]
        running += started
        rng.shuffle(running)
        number = int(rng.integers(0, len(running) + 1))
        for request, at in running[:number]:
            used = int(
                rng.integers(max(at, version - 1 if max_lag else at), version + 1)
            )
            finish(store, request, float(rng.integers(2)), version=used, steps=1)
        running = running[number:]
        leased = lease(store, 2, version=version, max_lag=max_lag)
        if leased is not None:
            version += 1
            store.publish(version, version, f"weights/{version}", "00", leased.id)
    assert version > 4
    staleness = max_staleness(store.database)
    assert staleness <= max_lag
    if mode == "rollout" and max_lag:
        assert staleness >= min(max_lag, 2)  # the bound is actually reached


def plan_after(make_scheduler, folder, results):
    """Returns the group that follows rollouts with these fields."""
    scheduler, store = make_scheduler(folder, envs=Envs(tasks=("click",)))
    store.publish(0, 0, "weights/0", "00")
    for request, fields in zip(add(store, size=len(results)), results, strict=True):
        finish(store, request, **fields)
    return scheduler.plan(1, 0, 0)


def test_capped_failures_keep_a_hard_task_at_full_size(make_scheduler, tmp_path):
    results = [{"reward": 1.0}] + 3 * [{"reward": 0.0, "cap_truncated": True}]
    assert len(plan_after(make_scheduler, tmp_path, results)) == 8


def test_flagged_successes_shrink_a_group(make_scheduler, tmp_path):
    results = 2 * [{"reward": 0.8, "flagged_success": True}]
    assert len(plan_after(make_scheduler, tmp_path / "a", results)) == 2
    assert len(plan_after(make_scheduler, tmp_path / "b", 2 * [{"reward": 0.8}])) == 8


def test_group_with_a_flagged_success_gets_no_injection():
    choose = make_group_filter(Curation(), 3, 0)
    assert choose(1, "click", [0.8, 0.3], pool, [True, False]) == (True, None)
    assert choose(1, "click", [0.8, 0.3], pool, [False, False]) == (True, pool()[0])
