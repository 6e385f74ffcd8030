"""Lets one component tell a running monitor of planned work, without importing it."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Any

Listener = Callable[[str], contextlib.AbstractContextManager[Any]]
_listeners: list[tuple[int, Listener]] = []
"""Each with the thread whose pauses it receives."""


@contextlib.contextmanager
def listen(listener: Listener) -> Iterator[None]:
    """Enters `listener(name)` for each `pause` of this thread during the block."""
    entry = threading.get_ident(), listener
    _listeners.append(entry)
    try:
        yield
    finally:
        _listeners.remove(entry)


@contextlib.contextmanager
def pause(name: str) -> Iterator[None]:
    """Marks a block as planned work, such as "checkpoint"."""
    with contextlib.ExitStack() as stack:
        for thread, listener in list(_listeners):
            if thread == threading.get_ident():
                stack.enter_context(listener(name))
        yield
