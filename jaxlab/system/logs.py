"""Logging: one logger a module, the rank of this process, and `log_fn=` as a sink.

Modules log through `get_logger(__name__)`. An entry point with a `log_fn` argument runs
inside `forward_to(log_fn)`, so its messages reach that function, which is `print` by
default, however the application has configured `logging`. With `log_fn=None` they reach
the application's handlers instead.
"""

import contextlib
import contextvars
import logging
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from jaxlab.redaction import redact_tree

Sink = Callable[[str], object]
"""A function that receives one message at a time, such as `print`."""


class _Route(NamedTuple):
    """A sink, and the lowest level that goes to stderr instead."""

    sink: Sink
    stderr_level: int


_rank: int | None = None
_open_routes: list[_Route] = []
_current_route: contextvars.ContextVar[_Route] = contextvars.ContextVar("route")


def set_rank(rank: int | None) -> None:
    """Sets this process's rank in a multi-process job; None: it runs alone.

    Every rank logs warnings and errors, prefixed with its rank. Only rank 0 logs
    messages of lower levels, which all ranks would repeat.
    """
    global _rank
    _rank = rank


class _Logger(logging.LoggerAdapter):
    """Adds the rank to each record, and sends it to the current sink if one is open.

    URLs lose their passwords and tokens, unless a call passes `redact=False`.
    """

    def log(self, level: int, msg: object, *args: object, **options: Any) -> None:
        if _rank and level < logging.WARNING:
            return
        if options.pop("redact", True):
            msg, args = redact_tree((msg, args))
        if _rank is not None and level >= logging.WARNING:
            msg = f"[rank {_rank}] {msg}"
        extra = {"rank": _rank or 0, **options.pop("extra", {})}
        # A new thread inherits no context variable, so it uses the latest sink.
        route = _current_route.get(next(iter(_open_routes[-1:]), None))
        if route is None:
            self.logger.log(level, msg, *args, extra=extra, stacklevel=2, **options)
            return
        error = sys.exc_info() if options.get("exc_info") else None
        record = self.logger.makeRecord(
            self.name, level, "", 0, msg, args, error, extra=extra
        )
        if level < logging.INFO or not self.logger.filter(record):
            return
        message = logging.Formatter().format(record)
        if _rank or level >= route.stderr_level:
            with contextlib.suppress(OSError, ValueError):  # stderr may be closed
                print(message, file=sys.stderr, flush=True)
        else:
            route.sink(message)


def get_logger(name: str) -> logging.LoggerAdapter:
    """Returns a module's logger, whose records have the attribute `rank`."""
    return _Logger(logging.getLogger(name))


def has_sink() -> bool:
    """Returns whether a `forward_to` block is open."""
    return bool(_open_routes)


@contextlib.contextmanager
def forward_to(sink: Sink | None, *, stderr_level: int = sys.maxsize) -> Iterator[None]:
    """Sends jaxlab's log messages to `sink` in this block; None: changes nothing.

    Messages of `stderr_level` and above, and those of ranks other than 0, go to stderr
    instead. Calls in different threads each keep their own sink.
    """
    if sink is None:
        yield
        return
    route = _Route(sink, stderr_level)
    token = _current_route.set(route)
    _open_routes.append(route)
    try:
        yield
    finally:
        _open_routes.remove(route)
        _current_route.reset(token)
