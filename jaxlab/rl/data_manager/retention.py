"""Deletes trajectory blobs that a run no longer needs."""

from jaxlab.rl.data_manager.database import with_retry
from jaxlab.rl.data_manager.store import Store


def delete_orphan_blobs(store: Store) -> int:
    """Deletes unfinished writes and pruned blobs that a kill left; returns their count.

    A blob that the store merely does not list is kept, since the store may be the
    wrong one. Call it only at the start of a run, while nothing else is writing.
    """
    rows = store.database.query(
        "SELECT rollout, sha256 FROM trajectory WHERE path IS NULL"
    )
    pruned = {f"{rollout}-{sha256[:16]}.trajectory" for rollout, sha256 in rows}
    deleted = 0
    for path in (store.folder / "blobs").rglob("*"):
        if path.name in pruned or path.match(".*.trajectory.*"):
            path.unlink()
            deleted += 1
    return deleted


@with_retry
def prune_blobs(store: Store, keep: int, limit: int = 500) -> int:
    """Deletes up to `limit` blobs of used or dropped trajectories; returns the count.

    Rows stay, as do the blobs of the experience pool and of the latest `keep` rollouts.
    """
    with store.database.transaction() as tx:
        rows = tx.query(
            "SELECT rollout, path FROM trajectory JOIN grouping"
            " ON grouping.id = trajectory.grouping WHERE path IS NOT NULL"
            " AND rollout <= (SELECT MAX(rollout) FROM trajectory) - ?"
            " AND grouping.state IN ('USED', 'STALE', 'REJECTED')"
            " AND path NOT IN (SELECT path FROM experience)"
            " ORDER BY rollout LIMIT ?",
            *(keep, limit),
        )
        tx.execute_many(
            "UPDATE trajectory SET path = NULL WHERE rollout = ?",
            [row[:1] for row in rows],
        )
    for _, path in rows:
        (store.folder / path).unlink(missing_ok=True)
    return len(rows)
