"""A run's progress bar, and its progress and status lines."""

import contextlib
import contextvars
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator

import jax
from tqdm import tqdm

from jaxlab.system import logs

logger = logs.get_logger(__name__)

STATUS_DELAY_S = 2.0
"""Seconds after which `log_while_busy` logs its first line."""
STATUS_INTERVAL_S = 15.0


def ignore_write_errors(sink: Callable[[str], object]) -> Callable[[str], None]:
    """Wraps a log sink so that a full disk or closed terminal cannot stop training."""

    def write(line: str) -> None:
        with contextlib.suppress(OSError, ValueError):
            sink(line)

    return write


def progress_bar(start: int, steps: int) -> tqdm:
    """Opens a progress bar, which shows only on a terminal and on process 0."""
    disable = True if jax.process_index() else None
    return tqdm(total=steps, initial=start, unit="step", disable=disable)


@contextlib.contextmanager
def log_while_busy(activity: str) -> Iterator[None]:
    """Logs `activity` and its duration at intervals, unless the block ends quickly."""
    begin = time.monotonic()
    done = threading.Event()

    def report() -> None:
        delay = STATUS_DELAY_S
        while not done.wait(delay):
            line = f"{activity} ({time.monotonic() - begin:.0f} s so far)"
            with tqdm.external_write_mode():
                logger.info(line, extra={"status": True})
            delay = STATUS_INTERVAL_S

    context = contextvars.copy_context()  # has the log sink
    thread = threading.Thread(target=context.run, args=(report,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def log_progress(step: int, steps: int, loss: float, tokens_per_second: float) -> None:
    """Logs the line that stands in for the progress bar when there is no terminal."""
    logger.info(
        f"step {step}/{steps}: loss {loss:.4f}, {tokens_per_second:.0f} tokens/s",
        extra={"final": step == steps},
    )


@contextlib.contextmanager
def throttle_progress(
    seconds: float, clock: Callable[[], float] = time.monotonic
) -> Iterator[None]:
    """Limits progress lines to one every `seconds`; the final one always passes."""
    last = -math.inf

    def is_due(record: logging.LogRecord) -> bool:
        nonlocal last
        if "status" in vars(record):
            return True
        if not vars(record)["final"] and clock() - last < seconds:
            return False
        last = clock()
        return True

    logger.logger.addFilter(is_due)
    try:
        yield
    finally:
        logger.logger.removeFilter(is_due)
