"""Records which files any process opens, by Linux's inotify.

The worker imports this module, so it may import only the standard library.
"""

import contextlib
import ctypes
import os
import struct
import sys
from collections.abc import Iterable
from pathlib import Path

# From linux/inotify.h. A file's watch ends with its first event, or with the file.
_IN_OPEN = 0x20
_IN_MOVE_SELF = 0x800
_IN_ONESHOT = 0x80000000
_EVENT = struct.Struct("iIII")  # the watch, the mask, a cookie, and 0 for no name


class Watch:
    """Watches regular files from now on."""

    def __init__(self, files: Iterable[Path]) -> None:
        self._files: dict[int, Path] = {}
        self._fd = -1
        if sys.platform != "linux":
            return
        libc = ctypes.CDLL(None)
        self._fd = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        mask = ctypes.c_uint32(_IN_OPEN | _IN_MOVE_SELF | _IN_ONESHOT)
        for file in files:
            if not file.is_symlink():
                watch = libc.inotify_add_watch(self._fd, os.fsencode(file), mask)
                self._files[watch] = file

    def finish(self) -> list[Path]:
        """Returns the files that were opened, moved or removed; none if unknown."""
        if self._fd < 0:
            return []
        events = b""
        with contextlib.suppress(BlockingIOError):
            while True:
                events += os.read(self._fd, 2**20)
        os.close(self._fd)
        watches = {watch for watch, *_ in _EVENT.iter_unpack(events)}
        # -1 is a watch that could not be added, or an overflow of the kernel's queue.
        if -1 in watches or -1 in self._files:
            return []
        return [self._files[watch] for watch in watches]
