"""Records the evaluation in progress, so that a resumed run can repeat it.

It is repeated once only: one that always kills the process must not stop the training.
"""

import contextlib
from collections.abc import Iterator

import jax

from jaxlab import storage
from jaxlab.parallel.multihost import broadcast_from_process_0

FILENAME = "evaluating"


@contextlib.contextmanager
def record_pending(out: str, step: int) -> Iterator[None]:
    """Records in the run folder `out` that the evaluation of `step` is in progress.

    The record is removed when the block completes. It stays if the block raises or the
    process dies, and `take_pending` then finds it.
    """
    path = storage.as_path(out) / FILENAME
    if jax.process_index() == 0:
        with contextlib.suppress(OSError):  # the save that follows reports a full disk
            storage.write_text(path, f"{step}\n")
    yield
    if jax.process_index() == 0:
        with contextlib.suppress(OSError):
            path.unlink(missing_ok=True)


def take_pending(out: str, step: int) -> bool:
    """Returns whether the evaluation of `step` was interrupted, and removes the record.

    The record is the one that `record_pending` wrote. All processes must call this
    together, and get the same result.
    """
    path = storage.as_path(out) / FILENAME

    def take() -> bool:
        try:
            text = path.read_bytes()
            path.unlink()
        except OSError:
            return False
        return text == f"{step}\n".encode()

    return broadcast_from_process_0(take)
