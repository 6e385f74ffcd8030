"""The trajectory store: rollouts, their results, and the updates that used them.

    rollout     QUEUED -> RUNNING -> DONE | FAILED      (crashed: QUEUED again)
    group       OPEN -> READY -> LEASED -> TRAINED -> USED
                              -> STALE | REJECTED       OPEN -> FAILED
    checkpoint  published, and later marked as saved

A group is READY when all its rollouts have ended. The trainer leases groups, trains on
them and publishes new weights (TRAINED). Once that state is checkpointed, a single
transaction marks them USED. If the trainer dies in between, it resumes from the last
checkpoint and `release` makes later groups READY again, so the final model has seen
each trajectory at most once. Only leases without published weights expire by timeout.

A blob is synced to disk before its row is written, so a kill may leave it unlisted.
Every step is stamped with an integer version, which never repeats, even on resume.
"""

import functools
import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from jaxlab.rl.data_manager import stragglers
from jaxlab.rl.data_manager.database import Database, connect, with_retry
from jaxlab.rl.data_manager.identity import find_run_id
from jaxlab.rl.data_manager.schema import (
    TABLES,
    GroupDecision,
    Lease,
    PoolEntry,
    RolloutRequest,
    TrajectoryRef,
)
from jaxlab.rl.data_manager.trajectory import (
    Trajectory,
    decode,
    encode,
    read_blob,
    write_blob,
)
from jaxlab.rl.envs.elements import hash_problem
from jaxlab.system.files import require_local

GroupFilter = Callable[
    [int, str, Sequence[float], Callable[[], list[PoolEntry]]], GroupDecision
]
_INSERT_TASK = "INSERT INTO task (task) VALUES (?) ON CONFLICT DO NOTHING"


class Store:
    """A connection to a run's trajectory store, and a context manager that closes it.

    Use one per thread. Any number may be open at once, in any process.

    Args:
        folder: the run folder, which holds `store.db` and `blobs/`.
        address: postgresql://..., or None for SQLite.
        clock: returns the Unix time.

    Examples:
        >>> from jaxlab.rl import Store
        >>> with Store("runs/demo") as store:
        ...     store.database.query("SELECT COUNT(*) FROM trajectory")
        [(0,)]
    """

    def __init__(
        self,
        folder: str | Path,
        address: str | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.folder = require_local(folder, "the folder of an RL run")
        self._clock = clock
        (self.folder / "blobs").mkdir(parents=True, exist_ok=True)
        is_postgres = address is not None and address.startswith("postgresql://")
        schema = find_run_id(self.folder, str(address)).id if is_postgres else ""
        self.database = connect(address or self.folder / "store.db", schema, TABLES)

    def close(self) -> None:
        """Closes the connection."""
        self.database.close()

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -------------------------------------------------------------- rollouts

    @with_retry
    def add_group(
        self,
        task: str,
        seed: int | Sequence[int],
        caps: Sequence[tuple[int, bool]],
        version: int,
    ) -> list[RolloutRequest]:
        """Creates a group of rollouts, queues them, and returns their requests.

        Args:
            task: the task's name.
            seed: the episode seed of all rollouts, or one seed for each.
            caps: for each rollout, its step limit and whether it is a probe, which is
                exempt from the dynamic length cap.
            version: the latest published version of the weights.
        """
        seeds = [seed] * len(caps) if isinstance(seed, int) else list(seed)
        with self.database.transaction() as tx:
            tx.execute(_INSERT_TASK, task)
            tx.execute("UPDATE task SET target = ? WHERE task = ?", len(caps), task)
            [(group,)] = tx.query(
                "INSERT INTO grouping (task, seed, size, open, state, version, created)"
                " VALUES (?, ?, ?, ?, 'OPEN', ?, ?) RETURNING id",
                *(task, seeds[0], len(caps), len(caps), version, self._clock()),
            )
            requests = []
            for (cap, probe), seed in zip(caps, seeds, strict=True):
                [(rollout,)] = tx.query(
                    "INSERT INTO rollout (grouping, task, seed, cap, probe, state)"
                    " VALUES (?, ?, ?, ?, ?, 'QUEUED') RETURNING id",
                    *(group, task, seed, cap, int(probe)),
                )
                requests.append(RolloutRequest(rollout, group, task, seed, cap, probe))
        return requests

    def queued(self) -> list[RolloutRequest]:
        """Returns the queued rollouts, oldest first."""
        rows = self.database.query(
            "SELECT id, grouping, task, seed, cap, probe FROM rollout"
            " WHERE state = 'QUEUED' ORDER BY id"
        )
        return [RolloutRequest(*row)._replace(probe=bool(row[5])) for row in rows]

    def start(self, rollout: int, slot: str) -> None:
        """Marks a rollout as running in an environment slot."""
        self.database.execute(
            "UPDATE rollout SET state = 'RUNNING', slot = ?, started = ?,"
            " attempts = attempts + 1 WHERE id = ? AND state = 'QUEUED'",
            *(slot, self._clock(), rollout),
        )

    def put(self, trajectory: Trajectory, experience: int | None = None) -> bool:
        """Stores the result of a queued rollout idempotently; True if it was new.

        `experience` is the pool's capacity per task; None: do not add it to the pool.
        """
        path, sha256 = self.write(encode(trajectory), trajectory.id)
        return self.record(trajectory, path, sha256, experience)

    def write(self, blob: bytes, rollout: int) -> tuple[str, str]:
        """Writes a blob (the first half of `put`) and returns its path and SHA-256."""
        stem = f"blobs/{rollout // 1000:05d}/{rollout}"
        return write_blob(self.folder, stem, blob)

    @with_retry
    def record(
        self,
        trajectory: Trajectory,
        path: str,
        sha256: str,
        experience: int | None,
        replay: bool = False,
    ) -> bool:
        """Writes a trajectory's rows (the second half of `put`).

        `experience` and `replay` are the `per_task` and `replay` of `add_experience`.
        """
        traj = trajectory
        rollout = trajectory.id
        steps = [
            (rollout, i, int(traj.version[i]), int(traj.worker[i]), int(mask.sum()))
            + (float(traj.logp[i][mask].sum()), float(traj.entropy[i][mask].mean()))
            for i, mask in enumerate(traj.mask)
        ]
        with self.database.transaction() as tx:
            updated = tx.query(
                "UPDATE rollout SET state = 'DONE', finished = ? WHERE id = ?"
                " AND state NOT IN ('DONE', 'FAILED') RETURNING grouping",
                *(self._clock(), rollout),
            )
            if updated:
                [(group,)] = updated
                tx.execute(
                    "INSERT INTO trajectory (rollout, grouping, task, seed, reward,"
                    " steps, v_min, v_max, cap_truncated, probe, path, sha256, created)"
                    " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                    *(rollout, group, traj.task, traj.seed, traj.reward, traj.length),
                    *(int(traj.version.min()), int(traj.version.max())),
                    *(int(traj.cap_truncated), int(traj.probe), path, sha256),
                    self._clock(),
                )
                tx.execute_many("INSERT INTO step VALUES (?, ?, ?, ?, ?, ?, ?)", steps)
                if traj.flagged_success:
                    tx.execute("INSERT INTO flagged_success VALUES (?)", rollout)
                self._finish_rollout(tx, group)
                if traj.is_success:
                    self.record_success(traj, path, sha256, experience, replay)
                else:
                    self.record_problems([traj])
                return True
            in_use = tx.query("SELECT path FROM trajectory WHERE path = ?", path)
            has_ended = tx.query("SELECT 1 FROM rollout WHERE id = ?", rollout)
            if not in_use:
                self.log_event("result_unused", rollout=rollout, path=path)
        if has_ended and not in_use:
            (self.folder / path).unlink(missing_ok=True)
        return False

    @with_retry
    def fail(self, rollout: int, error: str, attempts: int) -> bool:
        """Requeues a crashed rollout, or gives it up after `attempts` starts.

        Returns whether it was requeued. A rollout that has finished is unaffected.
        """
        with self.database.transaction() as tx:
            rows = tx.query(
                "UPDATE rollout SET error = ?, state = CASE WHEN attempts < ?"
                " THEN 'QUEUED' ELSE 'FAILED' END WHERE id = ? AND state = 'RUNNING'"
                " RETURNING grouping, state",
                *(error[:500], attempts, rollout),
            )
            if rows and rows[0][1] == "FAILED":
                self._finish_rollout(tx, rows[0][0])
            self.log_event("rollout_died", rollout=rollout, error=error[:500])
            return bool(rows) and rows[0][1] == "QUEUED"

    @with_retry
    def requeue(self) -> list[int]:
        """Requeues the rollouts that a previous coordinator left running."""
        with self.database.transaction() as tx:
            rows = tx.query(
                "UPDATE rollout SET state = 'QUEUED' WHERE state = 'RUNNING'"
                " RETURNING id"
            )
        return [row[0] for row in rows]

    def _finish_rollout(self, tx: Database, group: int) -> None:
        tx.execute(
            "UPDATE grouping SET open = open - 1 WHERE id = ? AND state = 'OPEN'", group
        )
        tx.execute(
            "UPDATE grouping SET state = CASE WHEN EXISTS (SELECT 1 FROM trajectory"
            " WHERE grouping = ?) THEN 'READY' ELSE 'FAILED' END"
            " WHERE id = ? AND state = 'OPEN' AND open = 0",
            *(group, group),
        )

    # -------------------------------------------------------------- trainer

    @with_retry
    def lease(
        self,
        count: int,
        version: int,
        max_lag: int,
        choose: GroupFilter,
        *,
        consumer: str,
        seconds: float = 60.0,
        smallest: int = 2,
        least: int | None = None,
        wait_for_stragglers: bool = False,
    ) -> Lease | None:
        """Reserves the oldest ready groups for training; returns None if too few.

        Args:
            count: number of groups to lease.
            version: the trainer's current version.
            max_lag: a step older than `version - max_lag` makes its trajectory stale.
            choose: decides on a group from its id, task, rewards and a function that
                returns the task's pool. It is called again if the lease is retried.
            consumer: the trainer's name.
            seconds: the lease expires after this long unless renewed or published.
            smallest: minimum number of non-stale trajectories in a group.
            least: minimum number of groups to accept; None: `count`.
            wait_for_stragglers: also return None while an update would make too many of
                a slow task's unfinished rollouts stale.
        """
        if least is None:
            least = count
        with self.database.transaction() as tx:
            self.expire()
            chosen = self._choose_groups(choose, count, version - max_lag, smallest)
            if len(chosen) < least:
                return None
            if wait_for_stragglers and stragglers.must_wait(
                tx, count, version, max_lag
            ):
                return None
            expires = self._clock() + seconds
            [(lease_id,)] = tx.query(
                "INSERT INTO lease (consumer, version, expires, state, created)"
                " VALUES (?, ?, ?, 'LEASED', ?) RETURNING id",
                consumer,
                version,
                expires,
                self._clock(),
            )
            for group, entries in chosen.items():
                _mark_leased(tx, lease_id, group, entries[-1])
        return Lease(id=lease_id, groups=tuple(chosen.values()))

    def _choose_groups(
        self, choose: GroupFilter, count: int, oldest: int, smallest: int
    ) -> dict[int, tuple[TrajectoryRef | PoolEntry, ...]]:
        """Returns up to `count` ready groups by id, and marks skipped ones as unusable.

        `oldest` is the oldest version that is not stale. See `lease` for the rest.
        """
        ready = self.database.query(
            "SELECT id, task FROM grouping WHERE state = 'READY' ORDER BY id"
            + self.database.skip_locked
        )
        set_state = "UPDATE grouping SET state = ? WHERE id = ?"
        chosen = {}
        for group, task in ready:
            members = _drop_stale_members(self.database, group, oldest)
            if len(members) < smallest:
                self.database.execute(set_state, "STALE", group)
                continue

            rewards = [member.reward for member in members]
            read_pool = functools.partial(self.experience, task)
            keep, injected = choose(group, task, rewards, read_pool)
            if not keep:
                self.database.execute(set_state, "REJECTED", group)
                continue

            chosen[group] = members if injected is None else (*members, injected)
            if len(chosen) == count:
                break
        return chosen

    @with_retry
    def publish(
        self, version: int, step: int, path: str, sha256: str, lease: int | None = None
    ) -> None:
        """Registers a weights file as a new version, and marks its lease as trained.

        Raises KeyError if the lease has expired, as another trainer may hold its
        groups.
        """
        with self.database.transaction() as tx:
            if lease is not None:
                held = tx.execute(
                    "UPDATE lease SET state = 'TRAINED' WHERE id = ?"
                    " AND state = 'LEASED'",
                    lease,
                )
                if not held:
                    raise KeyError(f"lease {lease} has expired")
                tx.execute(
                    "UPDATE grouping SET state = 'TRAINED' WHERE lease = ?", lease
                )
            tx.execute(
                "INSERT INTO checkpoint (version, step, path, sha256, created)"
                " VALUES (?, ?, ?, ?, ?)",
                *(version, step, path, sha256, self._clock()),
            )

    @with_retry
    def acknowledge(self, version: int, consumer: str) -> int:
        """Marks a version as saved and its groups as USED; returns their count."""
        with self.database.transaction() as tx:
            tx.execute("UPDATE checkpoint SET saved = 1 WHERE version = ?", version)
            leases = tx.query(
                "UPDATE lease SET state = 'USED' WHERE consumer = ?"
                " AND state = 'TRAINED' AND version < ? RETURNING id",
                *(consumer, version),
            )
            return tx.execute_many(
                "UPDATE grouping SET state = 'USED' WHERE lease = ?", leases
            )

    def renew(self, consumer: str, seconds: float = 60.0) -> None:
        """Extends a trainer's leases, skipping any that another transaction holds."""
        self.database.execute(
            "UPDATE lease SET expires = ? WHERE id IN (SELECT id FROM lease"
            f" WHERE consumer = ? AND state = 'LEASED'{self.database.skip_locked})",
            *(self._clock() + seconds, consumer),
        )

    @with_retry
    def release(self, consumer: str) -> int:
        """Frees a trainer's leased and unsaved groups; returns their count."""
        with self.database.transaction() as tx:
            return _release(
                tx, "state IN ('LEASED', 'TRAINED') AND consumer = ?", consumer
            )

    @with_retry
    def expire(self) -> int:
        """Frees the groups of expired leases; returns their count."""
        with self.database.transaction() as tx:
            return _release(tx, "state = 'LEASED' AND expires < ?", self._clock())

    # ---------------------------------------------------- blobs and experience

    def load(self, entry: TrajectoryRef | PoolEntry) -> Trajectory:
        """Loads a blob; raises ValueError if corrupt, FileNotFoundError if deleted."""
        return decode(read_blob(self.folder / entry.path, entry.sha256))

    @with_retry
    def add_experience(
        self, trajectory: Trajectory, per_task: int | None = 16, replay: bool = False
    ) -> bool:
        """Adds a demonstration or another run's success to the pool; True if new.

        Beyond `per_task` entries, it evicts as `pool_add` does, but never a user's
        episode; None: only such an episode is added. With `replay`, any success is
        added, and the trainer evicts. Any positive reward is taken for a success;
        raises ValueError if it is 0.
        """
        if 0 < trajectory.reward < 1:
            trajectory = trajectory._replace(flagged_success=True)
        blob = self.write_success(trajectory, f"blobs/experience/{trajectory.source}")
        return self.record_success(trajectory, *blob, per_task, replay)

    def write_success(self, trajectory: Trajectory, stem: str) -> tuple[str, str]:
        """Writes the blob of `add_experience`, and returns its path and SHA-256."""
        if not trajectory.is_success:
            raise ValueError(f"reward is {trajectory.reward}; it must be positive")
        return write_blob(self.folder, stem, encode(trajectory))

    def record_success(
        self,
        trajectory: Trajectory,
        path: str,
        sha256: str,
        per_task: int | None,
        replay: bool = False,
    ) -> bool:
        """Writes the rows of `add_experience`."""
        with self.database.transaction() as tx:
            tx.execute(_INSERT_TASK, trajectory.task)
            self.record_problems([trajectory])
            tx.execute(
                "UPDATE task SET longest = ? WHERE task = ?"
                " AND (longest IS NULL OR longest < ?)",
                *(trajectory.length, trajectory.task, trajectory.length),
            )
            if per_task is None and not replay and trajectory.source != "human":
                return False
            new = tx.execute(
                "INSERT INTO experience (task, source, version, steps, path, sha256,"
                " created) VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING",
                *(trajectory.task, trajectory.source, int(trajectory.version.min())),
                *(trajectory.length, path, sha256, self._clock()),
            )
            if per_task is not None and not replay:
                # As in `pool_add`, the policy's own go first, oldest first. A user's
                # episode cannot be made again, so it stays.
                tx.execute(
                    "DELETE FROM experience WHERE source != 'human' AND id IN (SELECT"
                    " id FROM experience WHERE task = ? ORDER BY source = 'self',"
                    " version DESC, id DESC LIMIT 1000000 OFFSET ?)",
                    *(trajectory.task, per_task),
                )
            return bool(new)

    def record_problems(self, trajectories: Sequence[Trajectory]) -> None:
        """Records that training saw the problems of these episodes."""
        self.database.execute_many(
            "INSERT INTO problem VALUES (?, ?, ?) ON CONFLICT DO NOTHING",
            [(x.task, x.seed, hash_problem(x.text, x.images[0])) for x in trajectories],
        )

    def experience(self, task: str) -> list[PoolEntry]:
        """Returns a task's experience pool, in insertion order."""
        rows = self.database.query(
            "SELECT id, task, source, version, injected, steps, path, sha256"
            " FROM experience WHERE task = ? ORDER BY id",
            task,
        )
        return [PoolEntry(*row) for row in rows]

    # ------------------------------------------------------ tasks and events

    @with_retry
    def pause(self, task: str, paused: bool = True) -> None:
        """Pauses or resumes a task; a paused task starts no new rollouts."""
        with self.database.transaction() as tx:
            tx.execute(_INSERT_TASK, task)
            tx.execute("UPDATE task SET paused = ? WHERE task = ?", int(paused), task)

    def log_event(self, kind: str, **body: object) -> None:
        """Appends an event to the event table."""
        self.database.execute(
            "INSERT INTO event (at, kind, body) VALUES (?, ?, ?)",
            *(self._clock(), kind, json.dumps(body)),
        )


def _drop_stale_members(
    tx: Database, group: int, oldest: int
) -> tuple[TrajectoryRef, ...]:
    """Marks a group's trajectories from before version `oldest`; returns the rest."""
    tx.execute(
        "UPDATE trajectory SET stale = 1 WHERE grouping = ? AND v_min < ?",
        group,
        oldest,
    )
    rows = tx.query(
        "SELECT rollout, reward, steps, path, sha256 FROM trajectory"
        " WHERE grouping = ? AND stale = 0 ORDER BY rollout",
        group,
    )
    return tuple(TrajectoryRef(*row) for row in rows)


def _mark_leased(
    tx: Database, lease: int, group: int, last: TrajectoryRef | PoolEntry
) -> None:
    """Assigns a group to a lease, and records its `last` entry if that is injected."""
    tx.execute(
        "UPDATE grouping SET state = 'LEASED', lease = ? WHERE id = ?", lease, group
    )
    if isinstance(last, PoolEntry):
        tx.execute("INSERT INTO injection VALUES (?, ?, ?)", lease, group, last.id)
        tx.execute(
            "UPDATE experience SET injected = injected + 1 WHERE id = ?", last.id
        )


def _release(tx: Database, condition: str, value: object) -> int:
    """Ends the matching leases and returns how many groups became READY.

    The leases are updated first, so that nobody can renew or publish them meanwhile.
    """
    ended = tx.query(
        f"UPDATE lease SET state = 'RELEASED' WHERE {condition} RETURNING id", value
    )
    return tx.execute_many(
        "UPDATE grouping SET state = 'READY', lease = NULL WHERE lease = ?", ended
    )
