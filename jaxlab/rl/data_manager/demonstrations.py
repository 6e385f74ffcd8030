"""A user's successes in the store: recordings, and episodes from the dashboard.

These successes are listed for replay even if replay is off, so they are never evicted.
"""

from collections.abc import Sequence

from jaxlab.rl.data_manager.database import with_retry
from jaxlab.rl.data_manager.schema import ReplayEntry
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory

_RECORDING_STEM = "blobs/experience/recording"


def list_human(store: Store, tasks: Sequence[str]) -> list[ReplayEntry]:
    """Returns a user's successes of these tasks, in an order that is reproducible."""
    return [entry for entry in _list_all(store) if entry.task in tasks]


def _list_all(store: Store) -> list[ReplayEntry]:
    # Older releases kept them in the experience pool only.
    select = "SELECT task, source, path, sha256 FROM {} WHERE source = 'human'"
    rows = store.database.query(
        f"{select.format('replay')} UNION {select.format('experience')}"
    )
    return sorted(ReplayEntry(*row) for row in rows)


def is_recording(entry: ReplayEntry) -> bool:
    """Returns whether a success is a copy from the folder of recordings."""
    return entry.path.startswith(_RECORDING_STEM)


def count_recordings(store: Store) -> int:
    """Returns the number of recordings that the store has copies of."""
    return sum(map(is_recording, _list_all(store)))


@with_retry
def replace_recordings(
    store: Store, recordings: Sequence[Trajectory], per_task: int | None
) -> int:
    """Replaces the copies of recordings; returns how many were added or removed.

    `per_task` is the capacity of the experience pool, or None without a pool. Call this
    function at the start of a run, while no trainer reads the copies.
    """
    blobs = [store.write_success(x, _RECORDING_STEM) for x in recordings]
    new = {sha256 for _, sha256 in blobs}
    old = {entry.sha256 for entry in _list_all(store) if is_recording(entry)}
    with store.database.transaction() as tx:
        for table in "replay", "experience":
            removed = [(sha256,) for sha256 in old - new]
            tx.execute_many(f"DELETE FROM {table} WHERE sha256 = ?", removed)
        for recording, blob in zip(recordings, blobs, strict=True):
            store.record_success(recording, *blob, per_task)
    return len(old ^ new)
