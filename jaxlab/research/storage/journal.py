"""A study's journal: a hash-chained write-ahead log with one JSON event per line.

Each event is durable before it takes effect, so the journal is the only record of a
study's state (see `state.fold_events`). A single process writes it, under a lock. On
opening, all hashes are verified and a torn last line is removed. The chain has no
secret key, so it detects corruption and edits, but not a rewrite of the whole file.
"""

import contextlib
import dataclasses
import fcntl
import hashlib
import json
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from jaxlab.errors import UserError
from jaxlab.system.files import FLOCK_BUSY, raise_if_no_flock, require_local

SCHEMA_VERSION = 1


class JournalError(UserError):
    """The journal is corrupt, unreadable, locked or of another schema version."""


@dataclasses.dataclass(frozen=True)
class Event:
    """One line of the journal."""

    i: int
    """Zero-based index."""
    t: float
    """Unix time."""
    agent: str
    """The author: an agent's name, "driver" or "human"."""
    kind: str
    """The event type; see `jaxlab.research.types`."""
    data: dict[str, Any]
    """The JSON payload."""
    prev: str
    """Hash of the previous event; empty for the first."""
    hash: str
    """SHA-256 of all other fields."""


def hash_json(row: dict[str, Any] | list[Any]) -> str:
    """Returns the SHA-256 of canonical JSON; raises `ValueError` on NaN or inf."""
    return hashlib.sha256(canonical_json(row).encode()).hexdigest()


def canonical_json(value: object) -> str:
    """Serializes a value as canonical JSON: sorted keys, no whitespace, no NaN."""
    return json.dumps(
        value,
        sort_keys=True,
        separators=(",", ":"),
        ensure_ascii=False,
        allow_nan=False,
    )


@dataclasses.dataclass(frozen=True)
class Journal:
    """A journal opened for writing; see `open_journal`."""

    path: Path
    fd: int
    events: list[Event]
    redact: Callable[[str], str]
    fsync: Callable[[int], None]

    def append(self, agent: str, kind: str, /, **data: object) -> Event:
        """Redacts secrets from an event and appends it durably.

        A failed write, as on a full disk, is truncated away and raises `JournalError`.
        """
        data = json.loads(self.redact(canonical_json(data)))
        prev = self.events[-1].hash if self.events else ""
        row = {
            "i": len(self.events),
            "t": time.time(),
            "agent": agent,
            "kind": kind,
            "data": data,
            "prev": prev,
        }
        event = Event(**row, hash=hash_json(row))
        line = (canonical_json(dataclasses.asdict(event)) + "\n").encode()
        end = os.lseek(self.fd, 0, os.SEEK_END)
        try:
            remaining = memoryview(line)
            while remaining:
                remaining = remaining[os.write(self.fd, remaining) :]
            self.fsync(self.fd)
        except OSError as error:
            with contextlib.suppress(OSError):
                os.ftruncate(self.fd, end)
            raise JournalError(
                f"cannot write {self.path}: {error.strerror}; fix this, then continue "
                "from the last event with `jaxlab research resume`"
            ) from error
        self.events.append(event)
        return event


@contextlib.contextmanager
def open_journal(
    path: Path,
    *,
    redact: Callable[[str], str] = lambda text: text,
    fsync: Callable[[int], None] = os.fsync,
) -> Iterator[Journal]:
    """Opens or creates a journal in an existing folder, and holds its lock until exit.

    `redact` removes secrets from an event's JSON text. `fsync` gets the file descriptor
    after each event; tests inject crashes there.

    Raises:
        JournalError: another process holds the lock, or `read_journal` would raise.
    """
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o644)
    try:
        try:
            _lock(fd)
        except OSError as error:
            raise_if_no_flock(error, path.parent)
            raise JournalError(
                f"another process is running the study in {path.parent}; "
                "send it a message with `jaxlab research message`, or stop it"
            ) from None
        events, valid_bytes = _load(path)
        if valid_bytes < os.fstat(fd).st_size:
            os.ftruncate(fd, valid_bytes)
            os.fsync(fd)
        yield Journal(path, fd, events, redact, fsync)
    finally:
        os.close(fd)


def _lock(fd: int) -> None:
    """Takes the writer's lock, outlasting the instant for which `is_locked` has it."""
    for _ in range(20):
        with contextlib.suppress(BlockingIOError):
            return fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        time.sleep(0.01)
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def is_locked(path: Path) -> bool:
    """Returns whether a process has the journal open for writing."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno in FLOCK_BUSY
    finally:
        os.close(fd)
    return False


def read_journal(path: Path) -> list[Event]:
    """Reads and verifies a journal without locking it, ignoring a torn last line.

    Raises `JournalError` if it is missing, has another schema, or was modified.
    """
    return _load(path)[0]


def _load(path: Path) -> tuple[list[Event], int]:
    """Returns the complete events and their total size in bytes."""
    require_local(path.parent, "the workspace")
    try:
        body = path.read_bytes()
    except OSError as error:
        raise JournalError(
            f"cannot read {path}: {error.strerror}; is this a workspace?"
        ) from error
    events: list[Event] = []
    valid_bytes = body.rfind(b"\n") + 1
    prev = ""
    for i, line in enumerate(body[:valid_bytes].splitlines()):
        try:
            row = json.loads(line)
            event = Event(**row)
            hash_matches = row.pop("hash") == hash_json(row)
        except (ValueError, TypeError, KeyError) as error:
            raise JournalError(f"{path}: event {i} is unreadable ({error})") from None
        if not hash_matches or event.i != i or event.prev != prev:
            raise JournalError(
                f"{path}: event {i} was changed since it was written; restore the file "
                "from a copy, or start a new workspace"
            )
        if i == 0 and event.data.get("schema", SCHEMA_VERSION) != SCHEMA_VERSION:
            raise JournalError(
                f"{path}: schema {event.data['schema']}, but this jaxlab writes "
                f"{SCHEMA_VERSION}; use the version that created it"
            )
        events.append(event)
        prev = event.hash
    return events, valid_bytes
