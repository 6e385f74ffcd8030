"""Tests of the trajectory store on SQLite and on a real PostgreSQL server."""

import collections
import importlib.util
import multiprocessing
import os
import shutil
import signal
import time

import numpy as np
import pytest

from benchmarks.rl.support.audit import max_staleness
from jaxlab.errors import UserError
from jaxlab.rl.algorithm.curation import Experience, PoolState, Source, pool_add
from jaxlab.rl.data_manager import demonstrations, identity, pool, queries
from jaxlab.rl.data_manager.released_schemas import schema_name
from jaxlab.rl.data_manager.retention import delete_orphan_blobs, prune_blobs
from jaxlab.rl.data_manager.schema import GroupDecision, TrajectoryRef
from jaxlab.rl.data_manager.store import Store
from tests.rl.support.store import (
    Clock,
    add,
    add_done,
    counts,
    example,
    finish,
    lease,
    same,
)
from tests.support.fork_server import start_forked
from tests.support.postgres import find_binaries, pooler, server


@pytest.fixture(scope="module")
def postgres():
    if find_binaries() is None:
        pytest.skip("no PostgreSQL server (apt-get install postgresql)")
    if importlib.util.find_spec("psycopg") is None:
        pytest.skip("psycopg not installed (extra `cluster`)")
    with server() as address:
        yield address


@pytest.fixture(scope="module")
def pgbouncer(postgres):
    if shutil.which("pgbouncer") is None:
        pytest.skip("no PgBouncer (apt-get install pgbouncer)")
    with pooler(postgres) as address:
        yield address


ON_SERVER = [pytest.mark.slow, pytest.mark.requires("psycopg")]
SERVERS = [pytest.param(name, marks=ON_SERVER) for name in ("postgres", "pgbouncer")]


@pytest.fixture(params=["sqlite", *SERVERS])
def address(request):
    return None if request.param == "sqlite" else request.getfixturevalue(request.param)


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def store(address, tmp_path, clock):
    with Store(tmp_path / "run", address, clock) as store:
        yield store


@pytest.mark.slow
def test_group_lifecycle(store):
    requests = add(store)
    assert store.queued() == requests
    store.start(requests[0].rollout, "0/1")
    assert store.queued() == requests[1:]
    stored = [finish(store, request)[0] for request in requests]
    assert counts(store) == {"READY": 1}
    leased = lease(store)
    assert lease(store) is None and counts(store) == {"LEASED": 1}
    assert all(
        same(traj, store.load(member))
        for traj, member in zip(stored, leased.groups[0], strict=True)
    )
    store.publish(1, 1, "weights/1", "00", leased.id)
    assert counts(store) == {"TRAINED": 1}
    assert store.acknowledge(1, "a") == 1
    assert counts(store) == {"USED": 1}
    assert queries.latest_version(store.database).version == 1
    assert max_staleness(store.database) == 0


def test_put_is_idempotent(store):
    requests = add(store)
    traj, new = finish(store, requests[0])
    assert new and not store.put(traj)
    assert not store.put(traj._replace(reward=0.0))  # and the first one stays
    assert counts(store) == {"OPEN": 1}
    finish(store, requests[1])
    assert [m.reward for m in lease(store).groups[0]] == [1.0, 1.0]
    assert delete_orphan_blobs(store) == 0  # the duplicate's blob was removed


def test_crashed_rollout_is_retried_then_failed(store):
    first, second = add(store)
    for retried in (True, True, False):
        store.start(first.rollout, "0/0")
        assert store.fail(first.rollout, "renderer died", 3) == retried
    assert not store.fail(first.rollout, "late", 3)
    finish(store, second)
    assert counts(store) == {"READY": 1}
    assert lease(store, smallest=1).groups[0][0].rollout == second.rollout
    rewards = store.database.query("SELECT reward FROM trajectory")
    assert rewards == [(1.0,)]  # a crash is not stored as reward 0
    for request in add(store):
        for _ in range(3):
            store.start(request.rollout, "0/0")
            store.fail(request.rollout, "gone", 3)
    assert counts(store)["FAILED"] == 1


def test_running_rollouts_are_requeued_after_coordinator_restart(store):
    first, second = add(store)
    store.start(first.rollout, "0/0")
    assert store.requeue() == [first.rollout]
    assert store.queued() == [first, second]
    assert finish(store, first)[1]  # resubmitted from its host's spool
    assert store.queued() == [second]


def test_lease_accepts_fewer_groups_with_least(store):
    for rewards in ((1.0, 1.0), (0.0, 1.0), (1.0, 1.0)):
        for request, reward in zip(add(store), rewards, strict=True):
            finish(store, request, reward=reward)

    def differ(group, task, rewards, pool):
        return GroupDecision(len(set(rewards)) > 1)

    assert lease(store, 2, choose=differ) is None
    assert counts(store) == {"READY": 1, "REJECTED": 2}
    assert lease(store, 2, choose=differ, least=2) is None
    leased = lease(store, 2, choose=differ, least=1)
    assert [m.reward for m in leased.groups[0]] == [0.0, 1.0]
    assert lease(store, 2, choose=differ, least=1) is None


def test_stale_groups_are_not_leased(store):
    add_done(store, version=3)
    mixed = add(store)
    finish(store, mixed[0], version=3)
    finish(store, mixed[1], version=5)
    add_done(store, version=5)
    leased = lease(store, version=6, max_lag=2, smallest=2)
    assert counts(store) == {"STALE": 2, "LEASED": 1}
    assert max_staleness(store.database) == 1
    assert len(leased.groups[0]) == 2


def test_stale_trajectory_is_dropped_from_its_group(store):
    requests = add(store, size=3)
    for request, version in zip(requests, (1, 4, 5), strict=True):
        finish(store, request, version=version)
    leased = lease(store, version=5, max_lag=1)
    assert [m.rollout for m in leased.groups[0]] == [
        txn.rollout for txn in requests[1:]
    ]
    assert max_staleness(store.database) == 1


def test_lease_is_all_or_nothing(store):
    add_done(store)
    assert lease(store, 2) is None and counts(store) == {"READY": 1}
    add_done(store)
    assert len(lease(store, 2).groups) == 2


def test_uninformative_group_is_rejected(store):
    add_done(store, rewards=(1.0, 1.0))
    add_done(store, rewards=(1.0, 0.0))
    leased = lease(
        store, choose=lambda group, task, r, pool: GroupDecision(min(r) < max(r))
    )
    assert [m.reward for m in leased.groups[0]] == [1.0, 0.0]
    assert counts(store) == {"REJECTED": 1, "LEASED": 1}


def test_expired_lease_frees_its_groups(store, clock):
    add_done(store)
    leased = lease(store, seconds=60.0)
    clock.now += 50
    store.renew("a", 60.0)
    clock.now += 50
    assert store.expire() == 0
    clock.now += 61
    retried = lease(store, consumer="b")
    assert retried.groups == leased.groups
    with pytest.raises(KeyError, match="expired"):
        store.publish(1, 1, "weights/1", "00", leased.id)
    assert queries.latest_version(store.database) is None  # fully rolled back


def test_release_frees_trained_but_unsaved_groups(store):
    add_done(store)
    add_done(store)
    store.publish(1, 1, "weights/1", "00", lease(store).id)
    store.acknowledge(1, "a")
    store.publish(2, 2, "weights/2", "00", lease(store, version=1).id)
    assert store.release("a") == 1
    assert counts(store) == {"USED": 1, "READY": 1}


def test_acknowledge_covers_only_earlier_versions(store):
    add_done(store)
    add_done(store)
    store.publish(1, 1, "weights/1", "00", lease(store, version=0).id)
    store.publish(2, 2, "weights/2", "00", lease(store, version=1).id)
    assert store.acknowledge(1, "a") == 1
    assert counts(store) == {"USED": 1, "TRAINED": 1}


def test_version_cannot_be_published_twice(store):
    store.publish(1, 1, "weights/1", "00")
    with pytest.raises(Exception, match="(?i)unique|duplicate"):
        store.publish(1, 1, "weights/1", "00")


@pytest.mark.slow
def test_pool_eviction_matches_pool_add(store):
    rng, expected = np.random.default_rng(0), PoolState()
    for i in range(30):
        source = rng.choice(["self", "self", "oracle"])
        version = -1 if source != "self" else int(rng.integers(0, 9))
        traj = example(2, i, source=str(source), reward=1.0, task="click")
        traj = traj._replace(version=np.full(2, version, np.int32))
        assert store.add_experience(traj, 5)
        experience = Experience("click", str(i), Source(source), version)
        expected = pool_add(expected, experience, 5)
        kept = [(x.source, x.version) for x in store.experience("click")]
        assert kept == [(x.source.value, x.version) for x in expected.items]
    assert same(store.load(store.experience("click")[-1]), traj) or len(kept) == 5
    with pytest.raises(ValueError, match="reward is 0.0; it must be positive"):
        store.add_experience(traj._replace(reward=0.0))
    assert store.add_experience(traj._replace(task="shaped", reward=0.9))
    assert store.load(store.experience("shaped")[0]).is_success


def test_partial_reward_is_no_success_unless_flagged(store):
    rollouts = [(1.0, 2, False), (0.14, 9, False), (0.8, 3, True), (0.99, 8, False)]
    for request, (reward, steps, flag) in zip(
        add(store, size=4), rollouts, strict=True
    ):
        traj = example(steps, id=request.rollout, reward=reward, flagged_success=flag)
        store.put(traj, experience=2)
    pooled = [store.load(entry) for entry in store.experience("click")]
    assert [(x.reward, x.is_success) for x in pooled] == [(1.0, True), (0.8, True)]
    assert queries.task_stats(store.database, "click").longest == 3


def test_pool_lists_older_successes_and_the_current_recordings(store):
    add_done(store, rewards=(1.0, 0.5), version=9)
    store.add_experience(example(2, 1, source="oracle", reward=1.0))
    old, new = (example(2, seed, source="human", reward=1.0) for seed in (2, 3))
    assert demonstrations.replace_recordings(store, [old]) == 1
    assert demonstrations.replace_recordings(store, [new]) == 2
    for _ in range(2):
        pool.add_stored_successes(store)
    own, *others = pool.list_entries(store)
    assert [x.source for x in (own, *others)] == ["self", "human", "oracle"]
    [recording] = demonstrations.list_human(store, ["click"])
    assert same(store.load(recording), new)
    pool.remove_entries(store, [own])
    assert pool.list_entries(store) == others


def test_a_users_episodes_are_never_evicted(store):
    for seed, source in enumerate(["human", "human", "human", "self", "oracle"]):
        store.add_experience(example(2, seed, source=source, reward=1.0), per_task=1)
    assert [x.source for x in store.experience("click")] == 3 * ["human"] + ["oracle"]


def test_successes_that_a_release_listed_for_replay_join_the_pool(store):
    [request] = add(store, size=1)
    finish(store, request, version=7, steps=3)
    [own] = store.database.query("SELECT path, sha256 FROM trajectory")
    demo = example(2, 1, source="oracle", reward=1.0)
    store.add_experience(demo)
    pooled = store.experience("click")[0][-2:]
    listed = store.write_success(demo._replace(seed=1), "blobs/experience/oracle")
    with store.database.transaction() as tx:
        tx.execute_many(
            "INSERT INTO replay (task, source, path, sha256) VALUES ('click', ?, ?, ?)",
            [("oracle", *pooled), ("oracle", *listed), ("self", *own)],
        )
    pool.merge_replay_table(store)
    entries = store.experience("click")
    assert [x[-2:] for x in entries] == [pooled, listed, own]
    assert (entries[-1].version, entries[-1].steps) == (7, 3)
    pool.remove_entries(store, entries[-1:])
    pool.merge_replay_table(store)  # it must not bring an evicted success back
    assert store.experience("click") == entries[:-1]


def test_injected_success_is_leased_and_counted(store):
    demonstration = example(2, 5, source="oracle", reward=1.0, task="click")
    assert store.add_experience(demonstration)
    assert not store.add_experience(demonstration)  # it is there already
    add_done(store, rewards=(0.0, 0.0))
    leased = lease(
        store, choose=lambda group, task, r, pool: GroupDecision(True, pool()[0])
    )
    *members, extra = leased.groups[0]
    assert len(members) == 2 and same(store.load(extra), demonstration)
    assert store.experience("click")[0].injected == 1
    assert queries.task_stats(store.database, "click").longest == 2


def test_policy_successes_enter_the_pool(store):
    request, other = add(store)
    traj, _ = finish(store, request)
    store.put(traj, 4)  # a duplicate does not enter the pool
    assert store.experience("click") == []
    traj, _ = finish(store, add(store)[0], reward=0.0)
    request = add(store)[0]
    store.put(traj._replace(id=request.rollout, reward=1.0), experience=4)
    assert [x.source for x in store.experience("click")] == ["self"]


def test_only_pruned_and_unfinished_blobs_are_deleted(store):
    add_done(store)
    store.publish(1, 1, "weights/1", "00", lease(store).id)
    store.acknowledge(1, "a")
    pruned = list(store.folder.glob("blobs/*/*"))
    prune_blobs(store, keep=0)
    add_done(store)
    assert not store.put(example(id=99))  # a rollout that this store does not know
    kept = set(store.folder.glob("blobs/*/*"))
    for path in *pruned, store.folder / "blobs/00000/.9-beef.trajectory.01ab":
        path.write_bytes(b"left by a kill")
    assert delete_orphan_blobs(store) == 3
    assert set(store.folder.glob("blobs/*/*")) == kept and len(kept) == 3
    member = lease(store).groups[0][0]
    store.load(member)
    (store.folder / member.path).write_bytes(b"flipped")
    with pytest.raises(ValueError, match="corrupt"):
        store.load(member)


def test_prune_deletes_blobs_but_keeps_rows(store):
    for _ in range(3):
        add_done(store)
    store.publish(1, 1, "weights/1", "00", lease(store, 2).id)
    store.acknowledge(1, "a")
    kept = store.put(finish(store, add(store)[0])[0])  # its group is still open
    assert not kept and prune_blobs(store, 5, limit=1) == 1
    assert prune_blobs(store, 5) == 1 and prune_blobs(store, 5) == 0
    assert prune_blobs(store, 0) == 2  # of the four used ones; READY and OPEN stay
    rows = store.database.query("SELECT path FROM trajectory ORDER BY rollout")
    assert [row[0] is None for row in rows] == [True] * 4 + [False] * 3
    assert len(list((store.folder / "blobs").rglob("*.trajectory"))) == 3


def test_prune_spares_the_experience_pool(store):
    for request in add(store):
        store.put(example(2, id=request.rollout, reward=1.0), experience=1)
    store.publish(1, 1, "weights/1", "00", lease(store).id)
    store.acknowledge(1, "a")
    assert prune_blobs(store, 0) == 1
    [pooled] = store.experience("click")
    assert store.load(pooled).is_success


def test_flagged_success_counts_in_every_query(store):
    flagged, partial = add(store)
    finish(store, flagged, 0.8, flagged_success=True)
    finish(store, partial, 0.5)
    assert queries.task_stats(store.database, "click").rewards == [1.0, 0.5]
    assert queries.group_successes(store.database, flagged.group) == [True, False]
    pool.add_stored_successes(store)
    [entry] = pool.list_entries(store)
    assert store.load(entry).id == flagged.rollout


def test_curation_is_counted(store):
    store.add_experience(example(reward=1.0, source="oracle"))
    first, second = add(store)
    finish(store, first, 0.0, cap_truncated=True)
    finish(store, second, 0.0)
    add(store, size=3)
    lease(store, choose=lambda group, task, r, pool: GroupDecision(True, pool()[0]))
    assert queries.curation_shares(store.database, n_max=3) == {
        "shrunk_groups": 1 / 2,
        "injected_groups": 1 / 2,
        "capped_rollouts": 1 / 2,
    }


def test_task_stats(store):
    add_done(store, rewards=(0.0, 1.0, 0.0))
    stats = queries.task_stats(store.database, "click", 2)
    assert stats == ([1.0, 0.0], 2)
    assert queries.task_stats(store.database, "none") == ([], None)


def test_pause_and_resume_task(store):
    store.pause("click")
    assert queries.paused_tasks(store.database) == {"click"}
    store.pause("click", False)
    assert queries.paused_tasks(store.database) == set()


def test_events_and_steps_are_recorded(store):
    store.log_event("started", pid=3)
    [(request, *_)] = [add_done(store)]
    rows = store.database.query("SELECT kind, body FROM event")
    assert rows == [("started", '{"pid": 3}')]
    steps = store.database.query(
        "SELECT t, version, worker FROM step WHERE rollout = ? ORDER BY t",
        request.rollout,
    )
    assert steps == [(0, 0, 1), (1, 0, 1)]


# ------------------------------------------------------------- many processes


def _lease_all(folder, address, name, results, written):
    with Store(folder, address) as store:
        rollouts, idle = [], 0
        while idle < 20:
            leased = lease(store, 2, consumer=name)
            if leased is None:
                idle += written.is_set()
                time.sleep(0.02)
                continue
            rollouts += [m.rollout for group in leased.groups for m in group]
        results.put(rollouts)


def _submit(folder, address, rollouts):
    with Store(folder, address) as store:
        for request in store.queued():
            if request.rollout in rollouts:
                finish(store, request)


@pytest.mark.slow
def test_concurrent_trainers_lease_each_trajectory_once(address, tmp_path):
    folder = tmp_path / "run"
    with Store(folder, address) as store:
        _run_concurrently(store, folder, address)


def _run_concurrently(store, folder, address):
    requests = [request for _ in range(20) for request in add(store)]
    ids = [txn.rollout for txn in requests]
    context = multiprocessing.get_context("forkserver")
    results, written = context.Queue(), context.Event()
    # Two writers submit overlapping halves; two trainers compete for the groups.
    processes = [
        start_forked(_submit, folder, address, ids[:28]),
        start_forked(_submit, folder, address, ids[12:]),
        start_forked(_lease_all, folder, address, "a", results, written),
        start_forked(_lease_all, folder, address, "b", results, written),
    ]
    for process in processes[:2]:
        process.join(120)
    written.set()
    consumed = results.get(timeout=600) + results.get(timeout=600)
    for process in processes:
        process.join(60)
        assert process.exitcode == 0
    assert max(collections.Counter(consumed).values()) == 1
    stored = {r for (r,) in store.database.query("SELECT rollout FROM trajectory")}
    assert stored == set(ids)
    left = counts(store)
    assert left.get("READY", 0) * 2 + len(consumed) == len(ids)


def _die_with_a_lease(folder, address):
    with Store(folder, address) as store:
        with store.database.transaction() as txn:
            txn.execute("UPDATE grouping SET state = 'LEASED' WHERE state = 'READY'")
            os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(60)


@pytest.mark.slow
def test_killed_process_rolls_back_its_transaction(address, tmp_path):
    with Store(tmp_path, address) as store:
        add_done(store)
        process = start_forked(_die_with_a_lease, tmp_path, address)
        process.join(60)
        assert process.exitcode == -9
        assert counts(store) == {"READY": 1}
        assert lease(store) is not None


# ---------------------------------------------------------------- identity


def train_once(folder, address, seed=3):
    """Resumes a run for one group and version; returns the seeds of its episodes."""
    with Store(folder, address) as store:
        identity.claim_rows(folder, store.database)
        delete_orphan_blobs(store)
    with Store(folder, address) as store:
        version = len(store.database.query("SELECT 1 FROM checkpoint"))
        path = f"weights/{version}.safetensors"
        (folder / "weights").mkdir(exist_ok=True)
        (folder / path).touch()
        store.publish(version, version, path, "00")
        add_done(store, [1.0], seed=seed, task=folder.parent.name)
        rows = store.database.query(
            "SELECT rollout, reward, steps, path, sha256 FROM trajectory ORDER BY 1"
        )
        return [store.load(TrajectoryRef(*row)).seed for row in rows]


def remove_id(folder, address):
    """Leaves a PostgreSQL run as releases up to 0.6 stored it."""
    with Store(folder, address) as store, store.database.transaction() as tx:
        released = schema_name(folder)
        tx.execute(f"ALTER SCHEMA {store.database.schema} RENAME TO {released}")
    (folder / identity.ID_FILE).unlink()


@pytest.mark.parametrize("has_id", [True, False])
def test_episodes_follow_a_moved_or_copied_folder(address, tmp_path, has_id):
    first, moved, copy = (tmp_path / name for name in "abc")
    train_once(first, address, 1)
    if address and not has_id:
        remove_id(first, address)
    shutil.copytree(first, copy)
    assert train_once(copy, address, 2) == [1, 2]
    first.rename(moved)
    assert train_once(first, address, 3) == [3]  # a new run at the old path
    assert train_once(moved, address, 4) == [1, 4]
    assert train_once(copy, address, 5) == [1, 2, 5]


@pytest.mark.slow
def test_run_without_an_id_keeps_its_schema(postgres, tmp_path):
    folder = tmp_path / "run"
    train_once(folder, postgres, 1)
    remove_id(folder, postgres)
    assert train_once(folder, postgres, 2) == [1, 2]
    assert schema_name(folder) in (folder / identity.ID_FILE).read_text()


@pytest.mark.slow
def test_copy_whose_original_has_trained_on_is_rejected(postgres, tmp_path):
    train_once(tmp_path / "run", postgres, 1)
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    train_once(tmp_path / "run", postgres, 2)
    with pytest.raises(UserError, match="original has trained since"):
        train_once(tmp_path / "copy", postgres)
    assert train_once(tmp_path / "run", postgres, 3) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
def test_wrong_store_is_rejected_and_deletes_nothing(postgres, tmp_path, order):
    right, wrong = (postgres, None)[::order]
    train_once(tmp_path / "run", right, 1)
    with pytest.raises(UserError, match="does not know the episodes"):
        train_once(tmp_path / "run", wrong)
    assert train_once(tmp_path / "run", right, 2) == [1, 2]


# ------------------------------------------------------------------ errors


@pytest.mark.slow
@pytest.mark.requires("psycopg")
def test_connection_error_redacts_password(tmp_path):
    address = "postgresql://me:secret@127.0.0.1:1/db"
    with pytest.raises(UserError, match="me:\\.\\.\\.@127.0.0.1") as caught:
        Store(tmp_path, address)
    assert "secret" not in str(caught.value)


def test_corrupt_database_error_names_the_file(tmp_path):
    (tmp_path / "store.db").write_text("no database" * 1000)
    with pytest.raises(UserError, match="store.db"):
        Store(tmp_path)


@pytest.mark.slow
def test_an_older_store_gets_the_table_of_problems(store, address):
    with store.database.transaction() as tx:
        tx.execute("DROP TABLE problem")
    with Store(store.folder, address) as reopened:
        reopened.record_problems([example(), example()])
        assert reopened.database.query("SELECT COUNT(*) FROM problem") == [(1,)]
