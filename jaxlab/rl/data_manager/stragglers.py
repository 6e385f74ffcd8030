"""Keeps the staleness bound from dropping a slow task's rollouts.

The trainer takes whichever groups are ready, so a task that takes longer than `max_lag`
updates would never be trained on. Each task may therefore lose only a small fraction of
its rollouts as stale. Beyond that, the trainer waits for the task's unfinished groups.
"""

from jaxlab.rl.data_manager.database import Database

MAX_STALE_FRACTION = 0.1
WINDOW = 256
"""Recent rollouts of a task over which its stale fraction is taken."""


def must_wait(tx: Database, batch: int, version: int, max_lag: int) -> bool:
    """Returns whether the trainer should wait for a slow task's unfinished groups.

    It should if an update now, at `version`, would make more than `MAX_STALE_FRACTION`
    of some task's recent rollouts stale.

    The unfinished groups can be trained on at the earliest in the following updates,
    oldest first and `batch` groups at a time. A group is at risk if its update would
    come more than `max_lag` versions after the version at which the group started. None
    of a group's actions is older than that version.
    """
    unfinished = tx.query(
        "SELECT task, version, size FROM grouping WHERE state = 'OPEN'"
        " AND version >= ? ORDER BY id",
        version - max_lag,
    )
    at_risk: dict[str, int] = {}
    for position, (task, started, size) in enumerate(unfinished):
        if version + 1 + position // batch > started + max_lag:
            at_risk[task] = at_risk.get(task, 0) + size
    for task, count in at_risk.items():
        recent = tx.query(
            "SELECT trajectory.stale, grouping.state, grouping.version FROM rollout"
            " JOIN grouping ON grouping.id = rollout.grouping"
            " LEFT JOIN trajectory ON trajectory.rollout = rollout.id"
            " WHERE rollout.task = ? ORDER BY rollout.id DESC LIMIT ?",
            *(task, WINDOW),
        )
        lost = sum(
            bool(stale) or (state in ("OPEN", "READY") and started < version - max_lag)
            for stale, state, started in recent
        )
        if lost + count > MAX_STALE_FRACTION * len(recent):
            return True
    return False
