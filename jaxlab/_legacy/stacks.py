"""The constants and the parser of stack dumps by signal, which could crash a rank."""

import re
import signal

from jaxlab.health.supervisor.diagnostics.stacks import (
    MAX_THREADS,
    Thread,
    _make_thread,
)

STACKS_SUFFIX = ".stacks"
DUMP_SIGNAL = signal.SIGRTMAX - 2
DUMP_START_S = 0.3
DUMP_QUIET_S = 0.04
_THREAD = re.compile(r"^(?:Current thread|Thread) 0x\w+(?: \[(.*)\])? \(most recent")
_FRAME = re.compile(r'^  File "(.*)", line (\d+|\?+) in (.*)$')


def parse_faulthandler(text: str) -> tuple[Thread, ...]:
    """Parses the output of `faulthandler`, which lists the main thread last."""
    threads: list[tuple[str, list[tuple[str, str, int]]]] = []
    for line in text.splitlines():
        if head := _THREAD.match(line):
            threads.append((head[1] or "", []))
        elif threads and (frame := _FRAME.match(line)):
            number = int(frame[2]) if frame[2].isdigit() else 0
            threads[-1][1].append((frame[3], frame[1], number))
    if threads and not threads[-1][0]:
        threads[-1] = ("MainThread", threads[-1][1])
    return tuple(_make_thread(*thread) for thread in threads[: -MAX_THREADS - 1 : -1])
