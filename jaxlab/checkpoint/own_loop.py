"""The shortest way to make a training loop resumable."""

import contextlib
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple, SupportsIndex

import jax

from jaxlab.checkpoint import layout, leaves, manager, ranking, records
from jaxlab.checkpoint.records import BEST_METRIC
from jaxlab.errors import CheckpointError, ConfigError
from jaxlab.parallel.multihost import broadcast_from_process_0, create_on_process_0
from jaxlab.storage import AnyPath, locked_folder
from jaxlab.system import pauses, preemption
from jaxlab.system.logs import Sink, get_logger

logger = get_logger(__name__)
_MAX_NAMES = 5
"""The number of ignored files that a warning names."""


class _Lock:
    """A folder's lock, which is released once no `Saver` of this process needs it."""

    def __init__(self, root: AnyPath) -> None:
        stack = contextlib.ExitStack()
        stack.enter_context(locked_folder(root))
        weakref.finalize(self, stack.close)


_locks: weakref.WeakValueDictionary[AnyPath, _Lock] = weakref.WeakValueDictionary()


def _take_lock(root: AnyPath) -> _Lock:
    lock = _locks[root] = _locks.get(root) or _Lock(root)
    return lock


class Resumed(NamedTuple):
    """The result of `resume`."""

    state: Any
    step: int
    """The step of the restored checkpoint, or 0."""
    save: Saver


class Saver:
    """Saves a checkpoint whenever the step has reached another multiple of `every`.

    It also saves any step whose `eval/loss` is among the `keep_best` lowest. Under
    `jax.distributed`, all processes save one step after any has received SIGTERM, and
    then continue, as with orbax's manager.

    The first save locks the folder against other jobs, for as long as this exists.

    Attributes:
        checkpoints: the open folder.
    """

    def __init__(self, checkpoints: manager.Checkpoints, every: int, step: int) -> None:
        self.checkpoints = checkpoints
        self._every = every
        self._last = step
        self._awaits_preemption = True
        self._is_locked = False
        self._lock: _Lock | None = None  # only process 0 has it

    def __call__(
        self,
        step: SupportsIndex,
        state: Any,
        metrics: Mapping[str, Any] | None = None,
        force: bool = False,
        custom_metadata: Mapping[str, Any] | None = None,
    ) -> bool:
        """Starts a save if one is due or with `force`, and returns whether it did.

        If the step has been saved already, `metrics` are added to its checkpoint.
        `custom_metadata` is stored with a new one, as by `checkpoint.save`.

        Raises:
            UserError: the previous save has failed; a due one is still started.
        """
        step = manager.check_step(step)
        is_preempted = self._poll_preemption(step)
        is_multiple = step // self._every != self._last // self._every
        is_due = force or is_preempted or is_multiple
        steps = manager.list_steps(self.checkpoints) if metrics else []
        adds_metrics = step in steps and step in self.checkpoints.lineage
        if not (is_due or adds_metrics or self._is_among_best(metrics)):
            self.checkpoints.check()
            return False
        if step < self._last and not adds_metrics:
            raise ConfigError(
                f"cannot save step {step}, as {self.checkpoints.folder} is at step "
                f"{self._last}; count on from the step that `resume` returned"
            )
        with pauses.pause("checkpoint"):
            if not self._is_locked:
                root = self.checkpoints.root
                self._lock = create_on_process_0(lambda: _take_lock(root))
                self._is_locked = True
            try:
                started = manager.save(
                    self.checkpoints,
                    step,
                    state,
                    metrics=metrics,
                    custom_metadata=custom_metadata,
                )
            finally:  # it may have started this save, and raised for the previous one
                self._last = max(self._last, self.checkpoints.writing)
        self._last = max(self._last, step)
        return started

    def _poll_preemption(self, step: int) -> bool:
        """Returns True once: for the first new step after a notice of preemption."""
        if not self._awaits_preemption or step <= self._last:
            return False
        try:
            is_preempted = preemption.is_preempted(step)
        except RuntimeError:  # the service is off, so SIGTERM has its usual effect
            return False
        self._awaits_preemption = not is_preempted
        return is_preempted

    def _is_among_best(self, metrics: Mapping[str, Any] | None) -> bool:
        keep = self.checkpoints.keep
        if not (keep.best and metrics and BEST_METRIC in metrics):
            return False
        loss = records.find_loss(records.encode_metrics(metrics))
        return broadcast_from_process_0(
            lambda: loss is not None and keep.would_keep(loss)
        )

    def wait(self) -> None:
        """Blocks until the pending save is stored; raises UserError if it failed."""
        self.checkpoints.wait()


def resume(
    folder: str | AnyPath,
    state: Any,
    *,
    every: int = 1,
    keep_last: int = 2,
    keep_best: int = 1,
    log: Sink = print,
    donate: bool = False,
    keep_every: int = 0,
    orbax_layout: bool = False,
) -> Resumed:
    """Restores a loop's latest valid checkpoint, if it has one.

    Args:
        folder: a folder, or an s3:// or gs:// URL, used only for checkpoints. Those
            of orbax's `CheckpointManager` or `flax.training.checkpoints` are restored
            too, and never changed; new ones then get their layout. A warning names
            anything else in it.
        state: the initial state, as for `restore`. NNX objects in it are updated in
            place. A leaf whose dtype or shape changes in training comes back as it was
            saved, and so do new items of dicts and lists. `save` warns of any change
            that a restart would reject.
        every: number of steps between checkpoints.
        keep_last: number of most recent checkpoints to keep.
        keep_best: number with the lowest `eval/loss` in their metrics to keep as well.
        log: called on process 0 with the step from which the loop starts, and for a
            corrupt checkpoint.
        donate: if there is a checkpoint, delete the JAX arrays of `state` before it is
            read, so that the devices never hold both.
        keep_every: also keep each checkpoint whose step is a multiple of this; 0: none.
        orbax_layout: begin an empty folder in the default layout of orbax's
            `CheckpointManager`, whose `restore(step)` then returns the state.

    Returns:
        The state, its step, and a function `save(step, state, metrics=None,
        force=False, custom_metadata=None)` to call after each step. At the first start
        these are `state` itself and step 0. A pending save is finished when the program
        exits; if it fails, the exit code is 1.

    Examples:
        >>> from jaxlab.checkpoint import resume
        >>> state, start, save = resume("resumed", {"total": 0}, every=2)
        no checkpoint in resumed; starting from step 0
        >>> for step in range(start, 5):
        ...     state = {"total": state["total"] + step}
        ...     _ = save(step + 1, state)
        >>> save.wait()
        >>> resume("resumed", {"total": 0})[:2]
        resumed from step 4 in resumed
        ({'total': 6}, 4)
    """
    if every < 1:
        raise ConfigError(f"every is {every}, but must be at least 1")
    leaves.flatten(state)  # rejects a leaf now, rather than at the first save
    checkpoints = manager.open_checkpoints(
        folder,
        keep_last=keep_last,
        keep_best=keep_best,
        keep_every=keep_every,
        orbax_layout=orbax_layout,
    )
    if checkpoints.ignored:
        _report_ignored(checkpoints)
    manager.set_initial_state(checkpoints, state)
    restored = manager.restore(
        checkpoints, state, log=log, in_place=True, donate=donate
    )
    if restored is None:
        step = 0
        message = f"no checkpoint in {checkpoints.folder}; starting from step 0"
    else:
        state, step = restored
        message = f"resumed from step {step} in {checkpoints.folder}"
    if jax.process_index() == 0:
        log(message)
        if tags := manager.list_tags(checkpoints):
            logger.warning(ranking.describe(checkpoints.folder, tags, keep_best > 0))
    return Resumed(state, step, Saver(checkpoints, every, step))


def _report_ignored(checkpoints: manager.Checkpoints) -> None:
    """Warns of the folder's other contents; raises if they are a checkpoint's files."""
    folder = checkpoints.folder
    ignored = checkpoints.ignored
    is_checkpoint = layout.ORBAX_MARKER in ignored or layout.TREE_METADATA in ignored
    has_progress = any(checkpoints.steps)  # the loop itself may have saved step 0
    if is_checkpoint and not has_progress:
        raise CheckpointError(
            f"{folder} is itself a checkpoint, or a part of one; pass the folder that "
            "holds the checkpoints of all steps"
        )
    names = ", ".join(ignored[:_MAX_NAMES])
    if len(ignored) > _MAX_NAMES:
        names += f" and {len(ignored) - _MAX_NAMES} more"
    message = f"{folder} holds {names}, which `resume` does not read"
    if not has_progress:
        message += (
            "; to continue an earlier run, pass the folder that directly holds its "
            "checkpoints, whose names end with their steps"
        )
    if jax.process_index() == 0:
        logger.warning(message)
