"""Finds the fatal error at the end of a rank's log.

When one rank fails, its peers fail too, as their connections close. The error messages
show which rank failed first; the order of the exits does not.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from jaxlab.health.supervisor.diagnostics.stacks import MAX_NAME_LENGTH, Frame

TAIL_BYTES = 2**16
"""Bytes at the end of a log that are searched."""
MAX_LINES = 30
MAX_TRAILING_LINES = 10
"""Maximum number of lines after a traceback for it to count as fatal."""
_ANSI_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_NATIVE_LOG = re.compile(r"^[IWE]\d{4} [\d:.]+ +\d+ ")
"""A non-fatal log line from JAX's native code."""
_FATAL = re.compile(r"^(F\d{4} [\d:.]+ +\d+ \S+\] |Fatal Python error: )")
_FRAME = re.compile(r'^ +File "(.*)", line (\d+)(?:,? in (.*))?$')
_JAX_FOOTER = "For simplicity, JAX has removed its internal frames"
_PEER_LOST = re.compile(
    r"connection (was )?(closed|reset|refused|aborted)|socket closed|broken pipe"
    r"|coordination.?service|distributed service|shutdown barrier|heartbeat"
    r"|remote process exited|ncclRemoteError|ncclSystemError|gloo .*(failed|timeout)"
    r"|peer (closed|failure|is gone)|unhealthy|another (task|process|rank) ",
    re.IGNORECASE,
)
_DEVICE_ERROR = re.compile(
    r"CUDA_ERROR_(?!OUT_OF_MEMORY)|\bECC\b|\bNCCL\b|Unable to initialize backend"
)


class LogTail(NamedTuple):
    """The fatal error at the end of a log, or else its last lines."""

    error: str = ""
    """The error message, or the last line."""
    stack: tuple[Frame, ...] = ()
    """The error's frames, innermost call first; empty if unknown."""
    lines: tuple[str, ...] = ()
    """The traceback, or the last lines."""
    is_fatal: bool = False
    """Whether a traceback or fatal error was found."""


def parse_log_tail(output: str) -> LogTail:
    """Extracts the error that terminated a program from its output."""
    lines = [
        _ANSI_ESCAPE.sub("", line).rstrip().rpartition("\r")[2]
        for line in output.split("\n")
        if line.strip()
    ]
    start = max((i for i, x in enumerate(lines) if _starts_error(x)), default=None)
    if start is not None:
        error = _FATAL.sub("", lines[start]) if _FATAL.match(lines[start]) else ""
        end = start + 1
        while end < len(lines) and (lines[end].startswith(" ") or error):
            end += 1
        rest = [line for line in lines[end + 1 :] if not _NATIVE_LOG.match(line)]
        if any(line.startswith(_JAX_FOOTER) for line in rest[-MAX_TRAILING_LINES:]):
            rest = []  # the lines before it are the rest of the message
        if error or (end < len(lines) and len(rest) <= MAX_TRAILING_LINES):
            excerpt = lines[start : end + 1]
            frames = [_FRAME.match(line) for line in excerpt]
            stack = [Frame(f[3] or "", f[1], int(f[2])) for f in frames if f]
            if not error:  # a Python traceback lists the innermost call last
                stack.reverse()
            error = (error or lines[end])[:MAX_NAME_LENGTH]
            return LogTail(error, tuple(stack), _truncate(excerpt), True)
    relevant = [line for line in lines if not _NATIVE_LOG.match(line)] or lines
    last = relevant[-1][:MAX_NAME_LENGTH] if relevant else ""
    return LogTail(last, (), _truncate(relevant[-10:]))


def _starts_error(line: str) -> bool:
    return line.startswith("Traceback (most recent") or bool(_FATAL.match(line))


def _truncate(lines: list[str]) -> tuple[str, ...]:
    if len(lines) > MAX_LINES:
        lines = [*lines[:5], "  ...", *lines[6 - MAX_LINES :]]
    return tuple(line[: 2 * MAX_NAME_LENGTH] for line in lines)


def find_primary_failures(tails: Mapping[int, LogTail]) -> tuple[int, ...]:
    """Returns the failed ranks whose errors were not caused by the loss of a peer.

    Returns () if all or none of the logs show a lost peer, since that is inconclusive.
    """
    primary = [r for r, t in tails.items() if t.error and not is_peer_lost_error(t)]
    return tuple(sorted(primary)) if len(primary) < len(tails) else ()


def is_device_error(tail: LogTail) -> bool:
    """Returns whether an error may be due to one device, rather than to the program."""
    return bool(_DEVICE_ERROR.search(tail.error))


def is_peer_lost_error(tail: LogTail) -> bool:
    """Returns whether an error is a typical consequence of a peer's exit."""
    return bool(_PEER_LOST.search(tail.error))
