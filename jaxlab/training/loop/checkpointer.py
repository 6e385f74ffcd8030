"""Saves checkpoints and snapshots, after checking the state for corruption."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import jax

from jaxlab import checkpoint
from jaxlab.checkpoint.manager import record_metrics
from jaxlab.checkpoint.snapshot import Snapshots
from jaxlab.core.state import State
from jaxlab.parallel.multihost import all_gather_text
from jaxlab.training.loop.silent_corruption import ReplicaConsistencyCheck
from jaxlab.training.loop.snapshot_schedule import SnapshotSchedule
from jaxlab.training.throughput import StepTimer


@dataclass(frozen=True)
class Checkpointer:
    """Writes a run's checkpoints and snapshots in the background."""

    checkpoints: checkpoint.Checkpoints
    snapshots: Snapshots
    description: dict[str, Any]
    sdc: ReplicaConsistencyCheck
    timer: StepTimer
    before_commit: Callable[[], object] | None = None
    """Runs in the background before a checkpoint or snapshot counts."""
    schedule: SnapshotSchedule | None = None
    """Replaces `snapshots.due`."""

    def has_checkpoint(self, step: int) -> bool:
        """Returns whether a step's checkpoint exists or is being written."""
        return step in checkpoint.list_steps(self.checkpoints)

    def save(
        self,
        step: int,
        state: State,
        wait: bool = False,
        scores: dict[str, float] | None = None,
    ) -> None:
        """Starts a checkpoint, and with `wait` blocks until it is on disk."""
        # Wait inside the timer's block: the supervisor allows a save more time.
        with self.timer("checkpoint"):
            verified = self.sdc.verify_for_saving(state)
            checkpoint.save(
                self.checkpoints,
                step,
                verified,
                self.description,
                scores,
                before_commit=self.before_commit,
            )
            if wait:
                self.checkpoints.wait()
        if self.schedule is not None:
            self.schedule.record_save()

    def secure(self, step: int, state: State) -> None:
        """Writes a snapshot, and blocks until that of every process is on disk."""
        with self.timer("checkpoint"):
            verified = self.sdc.verify_for_saving(state)
            self.checkpoints.wait()
            self.snapshots.wait()  # a host-local snapshot is skipped during another
            self.snapshots.delete_superseded()
            self.snapshots.save(step, verified, self.description, self.before_commit)
            self.snapshots.wait()
            all_gather_text("")
        if self.schedule is not None:
            self.schedule.record_save()

    def record_scores(self, step: int, scores: dict[str, float]) -> None:
        """Adds an evaluation's scores to the step's checkpoint."""
        with self.timer("checkpoint"):
            record_metrics(self.checkpoints, step, scores)

    def may_snapshot(self, step: int) -> bool:
        """Returns whether to call `snapshot` after this step; call it once per step."""
        return self.schedule.count_step() if self.schedule else self.snapshots.due(step)

    def snapshot(self, step: int, state: State) -> None:
        """Starts a snapshot, unless the schedule finds that it is too early."""
        schedule = self.schedule
        snapshots = self.snapshots
        # On CPU, the writer thread takes its time from the steps.
        background = snapshots.write_cpu_seconds * (jax.default_backend() == "cpu")
        if schedule and not schedule.agree(snapshots.busy.is_set(), background):
            return
        start = time.monotonic()
        with self.timer("checkpoint"):
            verified = self.sdc.verify_for_saving(state)
            snapshots.save(step, verified, self.description, self.before_commit)
        if schedule is not None:
            schedule.cost = time.monotonic() - start
            schedule.record_save()
