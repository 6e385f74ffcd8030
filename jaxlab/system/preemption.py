"""Polls JAX's preemption service, which takes SIGTERM under `jax.distributed`.

The service has one counter for the whole process. After a notice it announces the
highest count of any process plus one, and only a poll with exactly that count returns
true. So all of jaxlab's polls share one count, which rises by one with each of them.
"""

import dataclasses

from jax.experimental import multihost_utils


@dataclasses.dataclass
class _Progress:
    count: int | None = None
    is_reached: bool = False


_progress = _Progress()


def is_preempted(step: int) -> bool:
    """Returns whether a process of the job has received SIGTERM.

    All processes poll in the same order. The result turns true at the same poll in all
    of them, and stays so. It is always false outside `jax.distributed`.

    Args:
        step: the current step. The count starts there, so that it equals that of an
            orbax manager, which polls with its step numbers.

    Raises:
        RuntimeError: `jax_enable_preemption_service` is off.
    """
    if _progress.count is None:
        _progress.count = step
    elif not _progress.is_reached:
        _progress.count += 1
    _progress.is_reached = multihost_utils.reached_preemption_sync_point(
        _progress.count
    )
    return _progress.is_reached
