"""Deletes trajectory blobs that a run no longer needs."""

from jaxlab.rl.data_manager.database import with_retry
from jaxlab.rl.data_manager.store import Store


def delete_orphan_blobs(store: Store) -> int:
    """Deletes blobs without a database row, as a kill leaves; returns their count.

    Call it only at the start of a run, while nothing else is writing.
    """
    referenced = {
        row[0]
        for table in ("trajectory", "experience", "replay")
        for row in store.database.query(f"SELECT path FROM {table}")
    }
    deleted = 0
    for path in (store.folder / "blobs").rglob("*"):
        if path.is_file() and str(path.relative_to(store.folder)) not in referenced:
            path.unlink()
            deleted += 1
    return deleted


@with_retry
def prune_blobs(store: Store, keep: int, limit: int = 500) -> int:
    """Deletes up to `limit` blobs of used or dropped trajectories; returns the count.

    Rows stay, as do the blobs of the experience pool, of replay, and of the latest
    `keep` rollouts.
    """
    with store.database.transaction() as tx:
        rows = tx.fetch_all(
            "SELECT rollout, path FROM trajectory JOIN grouping"
            " ON grouping.id = trajectory.grouping WHERE path IS NOT NULL"
            " AND rollout <= (SELECT MAX(rollout) FROM trajectory) - ?"
            " AND grouping.state IN ('USED', 'STALE', 'REJECTED')"
            " AND path NOT IN (SELECT path FROM experience)"
            " AND path NOT IN (SELECT path FROM replay)"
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
