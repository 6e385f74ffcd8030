"""Warnings whose cause recurs in every episode or step."""

import contextlib
import functools
from collections.abc import Iterator
from contextvars import ContextVar

from jaxlab.system import logs

logger = logs.get_logger(__name__)
_needed_tokens: ContextVar[list[int]] = ContextVar("needed_tokens")


@functools.cache
def warn_once(message: str) -> None:
    """Logs a warning, unless this process has already logged the same one."""
    logger.warning(message)


def report_truncation(message: str, needed: int) -> None:
    """Reports a text that would need `envs.tokens` to be `needed`.

    It never raises, since one long page must not end a run.
    """
    lengths = _needed_tokens.get(None)
    if lengths is None:
        warn_once(message)
    else:
        lengths.append(needed)


@contextlib.contextmanager
def collect_truncations() -> Iterator[list[int]]:
    """Yields a list that receives each `needed`, in place of the warnings."""
    lengths: list[int] = []
    with _needed_tokens.set(lengths):
        yield lengths
