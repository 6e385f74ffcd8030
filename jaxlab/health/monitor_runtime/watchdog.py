"""Reports a loop that has stopped advancing, with the line at which it waits."""

import contextlib
import re
import sys
import threading
import traceback
from collections.abc import Callable, Iterator

import jax

from jaxlab.health.detectors.step_times.times import Finding
from jaxlab.health.monitor_runtime._compat import get_job
from jaxlab.health.monitor_runtime.exchange import Mailbox
from jaxlab.health.monitor_runtime.timeline import Timeline
from jaxlab.system.durations import format_seconds

HANG_S = 20.0
PAUSED_HANG_S = 300.0  # in the first two steps, in pauses, and while compiling
CULPRIT_FIRST_S = 5.0  # that ranks which wait for others leave those to report a hang
CLAIM_TIMEOUT_S = 3.0  # after which a rank logs its hang without an answer
_TICK_S = 1.0  # between checks, and thus the resolution of a reported wait
_JAX = re.compile(r"/jax(lib)?/(_src|experimental)/")
_LIBRARY = re.compile(r"^<frozen|/lib(64)?/python3(?!.*/jaxlab/)")


def find_hangs(timeline: Timeline, sleep: Callable[[float], bool]) -> Iterator[Finding]:
    """Yields each hang once, until `sleep(seconds)` returns True.

    A wait that ends raises the limit to twice its length. Time is counted in sleeps,
    so that a process that was suspended does not seem to have hung.
    """
    limits = {False: HANG_S, True: PAUSED_HANG_S}
    progress = timeline.progress
    waited = 0.0
    is_paused = True
    is_reported = False
    while not sleep(_TICK_S):
        if progress != timeline.progress:
            limits[is_paused] = max(limits[is_paused], 2 * waited)
            progress = timeline.progress
            waited = 0.0
            is_reported = False
            continue
        waited += _TICK_S
        is_paused = timeline.is_paused or not timeline.finished_count
        if waited < limits[is_paused or timeline.finished_count < 2] or is_reported:
            continue
        is_reported = True
        (_, rank, size) = get_job()
        step = timeline.step_number
        message = (
            f"{f'rank {rank}' if size > 1 else 'the job'} has made no progress for "
            f"{format_seconds(waited)} at step {step:,}; it waits in "
            f"{_format_location(timeline.training_thread)}"
        )
        if timeline.finished_count < timeline.call_count:
            message += ", while a step is unfinished on the devices"
        yield Finding("hang", (), step, step, waited, message)


def claim_hang(
    timeline: Timeline, mailbox: Mailbox, sleep: Callable[[float], bool]
) -> bool:
    """Returns whether this rank should log its hang.

    One hung rank stops all the other ranks too, and not all of them should log. A rank
    stays silent if another rank has reported a hang at the same line. It also stays
    silent if it only waits for its peers, and another rank has already reported. If the
    job's key-value store cannot be reached, every rank logs.
    """
    (client, _, size) = get_job()
    if client is None or size == 1:
        return True
    steps = timeline.finished_count
    thread = timeline.training_thread
    place = _format_location(thread)
    in_step = steps < timeline.call_count or thread in timeline.dispatches
    if in_step or _JAX.search(place):
        place = None
        sleep(CULPRIT_FIRST_S)
    answers = []

    def ask() -> None:
        with contextlib.suppress(jax.errors.JaxRuntimeError):
            answers.append(mailbox.claim_hang(client, steps, place))

    # The call blocks if the process that serves the keys is the one that is frozen.
    asker = threading.Thread(target=ask, name="jaxlab-monitor", daemon=True)
    asker.start()
    asker.join(CLAIM_TIMEOUT_S)
    return all(answers)


def _format_location(thread: int) -> str:
    """Formats a thread's innermost frame outside libraries, and the innermost one."""
    frames = sys._current_frames()
    top = frames.get(thread) or frames.get(threading.main_thread().ident or 0)
    stack = [(frame.f_code, line) for frame, line in traceback.walk_stack(top)]
    stack = [x for x in stack if not re.search("jaxlab.health.", x[0].co_filename)]
    own = [x for x in stack if not _LIBRARY.search(x[0].co_filename)]
    return ", in ".join(
        f"{code.co_name} ({code.co_filename}:{line})"
        for code, line in dict.fromkeys(own[:1] + stack[:1])
    )
