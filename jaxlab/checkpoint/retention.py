"""Decides which checkpoints have expired, and removes them."""

import contextlib
import copy
import dataclasses
import itertools
from collections.abc import Iterable, Iterator, Mapping

from jaxlab.checkpoint import layout, manifest, records
from jaxlab.errors import UserError
from jaxlab.storage import AnyPath
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)
Remaining = dict[str, float | None]
"""The loss of each checkpoint that is left, by step; it is sent as JSON."""


@dataclasses.dataclass
class RetentionPolicy:
    """Keeps the `last` latest and the `best` lowest-loss steps.

    Attributes:
        losses: `eval/loss` by step, where it is finite.
        ranked: the steps that an orbax manager ranks. All are kept unless `best` is 0,
            since its rule is unknown; see `ranking`.
        every: unless it is 0, the multiples of this step are kept too.
    """

    last: int
    best: int
    losses: dict[int, float] = dataclasses.field(default_factory=dict)
    ranked: set[int] = dataclasses.field(default_factory=set)
    every: int = 0

    def set_loss(self, step: int, loss: float | None) -> None:
        """Records a step's evaluation loss; None removes it."""
        if loss is None:
            self.losses.pop(step, None)
        else:
            self.losses[step] = loss

    def set_ranked(self, step: int, is_ranked: bool) -> None:
        """Records whether an orbax manager ranks a step."""
        if is_ranked:
            self.ranked.add(step)
        else:
            self.ranked.discard(step)

    def would_keep(self, loss: float) -> bool:
        """Returns whether a new checkpoint with this loss would be among the best."""
        return sum(x <= loss for x in self.losses.values()) < self.best

    def select(self, steps: Iterable[int], current: int | None = None) -> set[int]:
        """Returns the steps to keep once `current`, by default the last, is saved.

        There are later steps if `current` has only got its metrics. They stay, and do
        not count as the latest, since the run may be about to roll them back.
        """
        steps = sorted(steps)
        later = [s for s in steps if current is not None and s > current]
        kept = {*steps[-self.last - len(later) :], *self.list_best(steps)}
        if self.best:
            kept.update(self.ranked.intersection(steps))
        if self.every:
            kept.update(s for s in steps if s % self.every == 0)
        return kept

    def list_best(self, steps: Iterable[int]) -> list[int]:
        """Returns those of the steps that are kept for their loss."""
        scored = [s for s in steps if s in self.losses]
        return sorted(scored, key=lambda s: (self.losses[s], -s))[: self.best]


def remove_expired(
    folders: Mapping[int, AnyPath], policy: RetentionPolicy, current: int
) -> Remaining:
    """Removes those of jaxlab's checkpoints that expire with the save of `current`.

    A failure is only logged: that checkpoint remains, and expires again next time.
    """
    policy = copy.deepcopy(policy)
    root = folders[current].parent
    remaining = set(folders)
    expired = remaining - policy.select(remaining, current)
    if expired:
        with _log_failure(f"the expired checkpoints in {root} were not removed"):
            # One that another process has removed cannot stand in for an older one.
            flags = layout.map_threads(layout.is_committed, folders.values())
            remaining = set(itertools.compress(folders, flags))
            for step in sorted(expired & remaining):
                with _log_failure(f"checkpoint {folders[step]} was not removed"):
                    if _remove_if_expired(folders, policy, remaining, step, current):
                        remaining.remove(step)
    return {str(step): policy.losses.get(step) for step in remaining}


def _remove_if_expired(
    folders: Mapping[int, AnyPath],
    policy: RetentionPolicy,
    steps: set[int],
    step: int,
    current: int,
) -> bool:
    """Removes one checkpoint if it has expired; returns whether it is now gone.

    Another process may have replaced a checkpoint or added metrics to it. So the losses
    that decide about this checkpoint are first read again, and updated in `policy`.

    Args:
        folders: the folder of each step.
        policy: the retention policy.
        steps: the steps that still have a checkpoint.
        step: the step that may have expired.
        current: the step that has just been saved.

    Raises:
        UserError: the checkpoint is not jaxlab's, or its added metrics are corrupt.
    """
    folder = folders[step]
    origin, loss, has_lost_metrics, is_ranked = records.inspect_folder(folder)
    if origin == records.Origin.ABSENT:
        return True
    if origin != records.Origin.JAXLAB:
        raise UserError("nothing in it shows that jaxlab wrote it")
    if has_lost_metrics:
        raise UserError(
            f"it may be the best, and its {layout.METRICS} is corrupt; delete that "
            "file to let it expire"
        )
    policy.set_loss(step, loss)
    policy.set_ranked(step, is_ranked)
    if loss is not None:
        for rival in set(policy.list_best(steps)) - {step, current}:
            policy.set_loss(rival, records.inspect_folder(folders[rival]).loss)
    if step in policy.select(steps, current) or _is_last_finite(folders, steps, step):
        return False
    layout.discard(folder)
    return True


def _is_last_finite(folders: Mapping[int, AnyPath], steps: set[int], step: int) -> bool:
    """Returns whether every later checkpoint has more arrays that are not finite.

    They are counted, because a sound state may have some, such as a mask.
    """
    later = sorted((x for x in steps if x > step), reverse=True)
    if not later or not manifest.count_nonfinite(folders[later[0]]):
        return False
    own = manifest.count_nonfinite(folders[step])
    if any(manifest.count_nonfinite(folders[x]) <= own for x in later):
        return False
    logger.warning(
        f"{folders[step]} is kept, as later checkpoints have NaN or infinity"
    )
    return True


@contextlib.contextmanager
def _log_failure(message: str) -> Iterator[None]:
    try:
        yield
    except (OSError, UserError) as error:
        logger.warning(f"{message}: {error}")
