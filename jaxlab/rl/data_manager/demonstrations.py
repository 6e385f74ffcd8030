"""A user's successes in the store: recordings, and episodes from the dashboard.

They join the experience pool whatever the run's settings, and are never evicted.
"""

from collections.abc import Sequence

from jaxlab.rl.data_manager import pool
from jaxlab.rl.data_manager.database import with_retry
from jaxlab.rl.data_manager.schema import PoolEntry
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory

_RECORDING_STEM = "blobs/experience/recording"


def list_human(store: Store, tasks: Sequence[str]) -> list[PoolEntry]:
    """Returns a user's successes of these tasks, in an order that is reproducible."""
    return [entry for entry in _list_all(store) if entry.task in tasks]


def _list_all(store: Store) -> list[PoolEntry]:
    pool.merge_replay_table(store)  # an older store has some of them only there
    entries = [x for x in pool.list_entries(store) if x.source == "human"]
    return sorted(entries, key=lambda entry: (entry.task, entry.path))


def is_recording(entry: PoolEntry) -> bool:
    """Returns whether a success is a copy from the folder of recordings."""
    return entry.path.startswith(_RECORDING_STEM)


def count_recordings(store: Store) -> int:
    """Returns the number of recordings that the store has copies of."""
    return sum(map(is_recording, _list_all(store)))


@with_retry
def replace_recordings(store: Store, recordings: Sequence[Trajectory]) -> int:
    """Replaces the copies of recordings; returns how many were added or removed.

    Call it at the start of a run, while no trainer reads the copies.
    """
    blobs = [store.write_success(x, _RECORDING_STEM) for x in recordings]
    new = {sha256 for _, sha256 in blobs}
    old = [entry for entry in _list_all(store) if is_recording(entry)]
    with store.database.transaction():
        pool.remove_entries(store, [x for x in old if x.sha256 not in new])
        for recording, blob in zip(recordings, blobs, strict=True):
            store.record_success(recording, *blob, per_task=None)
    return len({entry.sha256 for entry in old} ^ new)
