"""The experience pool as a whole: the successes that a run injects and replays.

A success joins the pool in the transaction that stores it, which protects its blob from
pruning. With replay only the trainer evicts, so no blob is deleted before it is read.
"""

from collections.abc import Sequence

from jaxlab.rl.data_manager.database import with_retry
from jaxlab.rl.data_manager.schema import IS_SUCCESS, PoolEntry
from jaxlab.rl.data_manager.store import Store

_INSERT = "INSERT INTO experience (task, source, version, steps, path, sha256, created)"


def list_entries(store: Store) -> list[PoolEntry]:
    """Returns the successes of all tasks, newest first."""
    rows = store.database.query(
        "SELECT id, task, source, version, injected, steps, path, sha256"
        " FROM experience ORDER BY version DESC, id DESC"
    )
    return [PoolEntry(*row) for row in rows]


def has_entries(store: Store) -> bool:
    """Returns whether the pool has any success."""
    return bool(store.database.query("SELECT id FROM experience LIMIT 1"))


def remove_entries(store: Store, entries: Sequence[PoolEntry]) -> None:
    """Evicts successes, so that their blobs may be pruned."""
    store.database.execute_many(
        "DELETE FROM experience WHERE sha256 = ?", [(x.sha256,) for x in entries]
    )


def add_stored_successes(store: Store) -> None:
    """Adds every successful rollout that still has its blob, when replay begins."""
    store.database.execute(
        f"{_INSERT} SELECT task, CASE WHEN v_min < 0 THEN 'human' ELSE 'self' END,"
        " v_min, steps, path, sha256, created FROM trajectory"
        f" WHERE {IS_SUCCESS} AND path IS NOT NULL"
        " ORDER BY rollout ON CONFLICT DO NOTHING"
    )


@with_retry
def merge_replay_table(store: Store) -> None:
    """Moves the successes into the pool that releases up to 0.9 listed for replay.

    Their table had no lengths, so a demonstration gets the length 0.
    """
    with store.database.transaction() as tx:
        tx.execute(
            f"{_INSERT} SELECT replay.task, source, COALESCE(v_min, -1),"
            " COALESCE(steps, 0), replay.path, replay.sha256, COALESCE(created, 0)"
            " FROM replay LEFT JOIN trajectory ON trajectory.path = replay.path"
            " WHERE TRUE ORDER BY replay.id ON CONFLICT DO NOTHING"
        )
        tx.execute("DELETE FROM replay")
