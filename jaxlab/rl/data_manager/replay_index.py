"""The store's list of successes for replay, which protects their blobs from pruning.

A success is listed in the transaction that stores it, and only the trainer removes
entries. So a blob is never deleted between being listed and being read.
"""

from collections.abc import Sequence

from jaxlab.rl.data_manager.database import with_retry
from jaxlab.rl.data_manager.schema import IS_SUCCESS, ReplayEntry
from jaxlab.rl.data_manager.store import Store

_INSERT = "INSERT INTO replay (task, source, path, sha256)"


@with_retry
def add_stored_successes(store: Store) -> None:
    """Lists the successes that a run stored while replay was off."""
    with store.database.transaction() as tx:
        tx.execute(
            f"{_INSERT} SELECT task, source, path, sha256 FROM experience"
            " WHERE source != 'self' ORDER BY id ON CONFLICT DO NOTHING"
        )
        # Otherwise the successes that are not listed are those that were evicted.
        if not tx.fetch_all("SELECT id FROM replay WHERE source = 'self' LIMIT 1"):
            tx.execute(
                f"{_INSERT} SELECT task,"
                " CASE WHEN v_min < 0 THEN 'human' ELSE 'self' END, path, sha256"
                f" FROM trajectory WHERE {IS_SUCCESS} AND path IS NOT NULL"
                " ORDER BY rollout ON CONFLICT DO NOTHING"
            )


def list_entries(store: Store) -> list[ReplayEntry]:
    """Returns the listed successes, newest first."""
    rows = store.database.query(
        "SELECT task, source, path, sha256 FROM replay ORDER BY id DESC"
    )
    return [ReplayEntry(*row) for row in rows]


def has_entries(store: Store) -> bool:
    """Returns whether any success is listed."""
    return bool(store.database.query("SELECT id FROM replay LIMIT 1"))


@with_retry
def remove_entries(store: Store, entries: Sequence[ReplayEntry]) -> None:
    """Removes successes from the list, so that their blobs may be pruned."""
    with store.database.transaction() as tx:
        tx.execute_many(
            "DELETE FROM replay WHERE sha256 = ?", [(x.sha256,) for x in entries]
        )
