"""Read-only queries on the trajectory store."""

from jaxlab.rl.data_manager.database import Database
from jaxlab.rl.data_manager.schema import IS_SUCCESS, ModelVersion, TaskStats

DROP_REASONS = ("stale", "equal_rewards", "crashed", "group_too_small")
BY_POLICY = "trajectory.v_min >= 0"
"""Whether the policy took all actions of a trajectory; a user's have version -1."""


def latest_version(database: Database) -> ModelVersion | None:
    """Returns the most recently published weights, if any."""
    rows = database.query(
        "SELECT version, step, path, sha256 FROM checkpoint"
        " ORDER BY version DESC LIMIT 1"
    )
    return ModelVersion(*rows[0]) if rows else None


def task_stats(database: Database, task: str, window: int = 64) -> TaskStats:
    """Returns a task's recent rewards and the length of its longest success."""
    results = recent_results(database, task, window)
    rewards = [1.0 if is_success else reward for reward, is_success in results]
    longest = database.query("SELECT longest FROM task WHERE task = ?", task)
    return TaskStats(rewards, longest[0][0] if longest else None)


def group_successes(database: Database, group: int) -> list[bool]:
    """Returns whether each rollout of a group succeeded, except the stale ones."""
    rows = database.query(
        f"SELECT {IS_SUCCESS} FROM trajectory WHERE grouping = ? AND stale = 0"
        " ORDER BY rollout",
        group,
    )
    return [bool(is_success) for (is_success,) in rows]


def curation_shares(database: Database, n_max: int) -> dict[str, float]:
    """Returns the fractions of all groups or rollouts that curation has changed.

    Those are the groups of fewer than `n_max` rollouts, the groups that were trained on
    with a pooled success, and the rollouts that the dynamic length cap truncated.
    """
    [(groups, shrunk, injected, rollouts, capped)] = database.query(
        "SELECT (SELECT COUNT(*) FROM grouping),"
        " (SELECT COUNT(*) FROM grouping WHERE size < ?),"
        " (SELECT COUNT(DISTINCT grouping) FROM injection),"
        " (SELECT COUNT(*) FROM trajectory),"
        " (SELECT COUNT(*) FROM trajectory WHERE cap_truncated = 1)",
        n_max,
    )
    return {
        "shrunk_groups": shrunk / max(groups, 1),
        "injected_groups": injected / max(groups, 1),
        "capped_rollouts": capped / max(rollouts, 1),
    }


def count_env_steps(database: Database) -> int:
    """Returns the number of actions in all finished rollouts."""
    return int(database.query("SELECT SUM(steps) FROM trajectory")[0][0] or 0)


def recent_results(
    database: Database, task: str, window: int
) -> list[tuple[float, bool]]:
    """Returns (reward, is success) for a task's latest rollouts, oldest first."""
    rows = database.query(
        f"SELECT reward, {IS_SUCCESS} FROM trajectory WHERE task = ? AND {BY_POLICY}"
        " ORDER BY rollout DESC LIMIT ?",
        *(task, window),
    )
    return [(reward, bool(is_success)) for reward, is_success in reversed(rows)]


def success_history(database: Database, task: str) -> list[tuple[int, float]]:
    """Returns (update at its start, success rate) for a task's finished groups."""
    rows = database.query(
        f"SELECT checkpoint.step, AVG(CASE WHEN {IS_SUCCESS} THEN 1.0 ELSE 0.0 END)"
        " FROM trajectory JOIN grouping ON grouping.id = trajectory.grouping"
        " JOIN checkpoint ON checkpoint.version = grouping.version"
        f" WHERE trajectory.task = ? AND grouping.state <> 'OPEN' AND {BY_POLICY}"
        " GROUP BY grouping.id, checkpoint.step ORDER BY grouping.id",
        task,
    )
    return [(update, float(rate)) for update, rate in rows]


def dropped_rollouts(database: Database) -> dict[tuple[str, str], int]:
    """Counts the rollouts that will never be trained on, by reason and task.

    A group is too small if the others of its rollouts were stale or crashed.
    """
    rows = database.query(
        "SELECT CASE WHEN rollout.state = 'FAILED' THEN 'crashed'"
        " WHEN trajectory.stale = 1 THEN 'stale'"
        " WHEN grouping.state = 'REJECTED' THEN 'equal_rewards'"
        " WHEN grouping.state = 'STALE' THEN 'group_too_small' END,"
        " rollout.task, COUNT(*) FROM rollout"
        " JOIN grouping ON grouping.id = rollout.grouping"
        " LEFT JOIN trajectory ON trajectory.rollout = rollout.id GROUP BY 1, 2"
    )
    return {(reason, task): count for reason, task, count in rows if reason}


def pending_groups(database: Database) -> list[tuple[str, str, int, int]]:
    """Returns (task, state, groups, rollouts) for groups that await training."""
    return database.query(
        "SELECT task, state, COUNT(*), CAST(SUM(size) AS BIGINT) FROM grouping"
        " WHERE state IN ('OPEN', 'READY', 'LEASED') GROUP BY task, state"
    )


def started_group_counts(database: Database) -> dict[str, int]:
    """Returns the number of groups per task, least recently started task first."""
    rows = database.query(
        "SELECT task, COUNT(*) FROM grouping GROUP BY task ORDER BY MAX(id)"
    )
    return dict(rows)


def recent_group_outcomes(database: Database, limit: int) -> list[tuple[str, bool]]:
    """Returns (task, kept) for the latest groups that the trainer kept or rejected."""
    rows = database.query(
        "SELECT task, state FROM grouping"
        " WHERE state NOT IN ('OPEN', 'READY', 'STALE', 'FAILED')"
        " ORDER BY id DESC LIMIT ?",
        limit,
    )
    return [(task, state != "REJECTED") for task, state in rows]


def paused_tasks(database: Database) -> set[str]:
    """Returns the tasks that the user has paused."""
    return {row[0] for row in database.query("SELECT task FROM task WHERE paused = 1")}
