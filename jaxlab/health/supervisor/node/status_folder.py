"""Keeps an agent's status files alive, even if a cleaner deletes them.

They are in shared memory, where no disk can delay a rank. But systemd-logind empties
`/dev/shm` when its user logs out, and so do the epilogs of many SLURM sites. So the
agent holds each file open, and replaces a deleted one by a link to its descriptor.
"""

import contextlib
import os
from pathlib import Path

SENTINEL = "intact"
"""A file that only a cleaner deletes."""


class StatusFolder:
    """The folder of the status files and their markers."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._held: dict[str, int] = {}
        self._missing: set[str] = set()
        (path / SENTINEL).touch()

    def maintain(self) -> None:
        """Restores the files after a cleaning, and holds the new ones; call often."""
        with contextlib.suppress(OSError):  # the next call tries again
            if not (self._path / SENTINEL).exists():
                self._restore()
            names = set(os.listdir(self._path))
            # A file may be the first that a cleaner has deleted, so it is missed twice.
            missing = self._held.keys() - names
            for name in missing & self._missing:
                os.close(self._held.pop(name))
            self._missing = missing
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    self._hold(name)

    def close(self) -> None:
        """Releases the files."""
        while self._held:
            os.close(self._held.popitem()[1])

    def _hold(self, name: str) -> None:
        descriptor = os.open(self._path / name, os.O_RDONLY)
        if name in self._held:  # a link may refer to its number
            os.dup2(descriptor, self._held[name], inheritable=False)
            os.close(descriptor)
        else:
            self._held[name] = descriptor

    def _restore(self) -> None:
        self._path.mkdir(mode=0o700, exist_ok=True)
        if self._path.lstat().st_uid != os.getuid():
            raise PermissionError(f"another user has created {self._path}")
        for name, descriptor in self._held.items():
            with contextlib.suppress(FileExistsError):
                (self._path / name).symlink_to(f"/proc/{os.getpid()}/fd/{descriptor}")
        (self._path / SENTINEL).touch()
