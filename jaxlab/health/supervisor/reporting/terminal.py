"""Non-blocking terminal output, so that a stalled terminal cannot stall the job."""

import contextlib
import os
import queue
import sys
import threading
from collections.abc import Callable, Iterator

QUEUE_SIZE = 4000
"""Maximum number of queued writes; further output appears only in the log files."""
DRAIN_TIMEOUT_S = 5.0


@contextlib.contextmanager
def open_terminal(
    write: Callable[[str], object] | None = None,
) -> Iterator[Callable[[str], None]]:
    """Yields a non-blocking function that queues text for `write` (default: stdout)."""
    write = write or _write
    texts: queue.Queue[str | None] = queue.Queue(QUEUE_SIZE)

    def run() -> None:
        for text in iter(texts.get, None):
            with contextlib.suppress(OSError, ValueError):  # the terminal is closed
                write(text)

    def show(text: str) -> None:
        with contextlib.suppress(queue.Full):
            texts.put_nowait(text)

    thread = threading.Thread(target=run, name="jaxlab-terminal", daemon=True)
    thread.start()
    try:
        yield show
    finally:
        with contextlib.suppress(queue.Full):
            texts.put(None, timeout=DRAIN_TIMEOUT_S)
        remaining = QUEUE_SIZE + 1
        while thread.is_alive() and texts.qsize() < remaining:  # a slow one gets it all
            remaining = texts.qsize()
            thread.join(DRAIN_TIMEOUT_S)


def share_terminal(
    show: Callable[[str], None],
) -> tuple[Callable[[str], None], Callable[[str], None]]:
    """Returns functions that show a program's output, and a line of the supervisor."""
    is_mid_line = False

    def show_output(text: str) -> None:
        nonlocal is_mid_line
        is_mid_line = not text.endswith("\n")
        show(text)

    def log(line: str) -> None:
        if is_mid_line:  # as after a progress bar
            line = f"\n{line}"
        show_output(f"{line}\n")

    return show_output, log


def _write(text: str) -> None:
    """Writes to stdout unbuffered: a held buffer lock would block the exit."""
    try:
        fd = sys.stdout.fileno()
    except OSError, ValueError:  # not a real file, for example under pytest
        sys.stdout.write(text)
        sys.stdout.flush()
        return
    data = text.encode(errors="surrogateescape")
    while data:
        data = data[os.write(fd, data) :]
