"""Verified orbax checkpoints in folders and buckets, and frequent snapshots."""

from jaxlab.checkpoint.manager import (
    Checkpoints,
    latest_description,
    list_steps,
    open_checkpoints,
    restore,
    save,
)
from jaxlab.checkpoint.own_loop import resume
from jaxlab.checkpoint.records import BEST_METRIC
from jaxlab.checkpoint.snapshot import (
    Snapshots,
    latest_snapshot,
    open_snapshots,
    restore_snapshot,
)

__all__ = [
    "BEST_METRIC",
    "Checkpoints",
    "Snapshots",
    "latest_description",
    "latest_snapshot",
    "list_steps",
    "open_checkpoints",
    "open_snapshots",
    "restore",
    "restore_snapshot",
    "resume",
    "save",
]
