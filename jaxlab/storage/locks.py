"""Locks: `flock` where the file system has it, and otherwise a lease.

A lease is a small file that changes only by compare-and-swap (in a bucket, a
conditional put). Its holder rewrites it several times per `LEASE_SECONDS`. Another
process takes over once it has seen no change for that long, so hosts need not agree on
the time. A holder that could not renew for half as long writes nothing until it has.

Only process 0 of a job checks the lock. A request that is under way when a job is
suspended can still arrive after another job has taken over.
"""

import contextlib
import fcntl
import json
import os
import socket
import threading
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from jaxlab.errors import UserError
from jaxlab.storage.clients import ConflictError, StorageError
from jaxlab.storage.paths import AnyPath, as_path
from jaxlab.system import files as local
from jaxlab.system import logs

logger = logs.get_logger(__name__)

LEASE_SECONDS = 30.0
_leases: dict[AnyPath, _Lease] = {}
"""This process's leases, by the folder that they protect."""


class LockLostError(StorageError):
    """Another process has taken over the folder's lease."""


@contextlib.contextmanager
def locked_folder(folder: str | AnyPath) -> Iterator[AnyPath]:
    """Creates a run folder and locks it, so that only one job writes to it.

    Raises:
        UserError: the folder is not writable, or a live process holds the lock.
    """
    path = as_path(folder)
    with contextlib.ExitStack() as stack:
        flocked = None
        if isinstance(path, Path):
            with contextlib.suppress(local.FlockUnsupportedError):
                flocked = stack.enter_context(local.locked_folder(path))
        if flocked is None:
            _leases[path] = stack.enter_context(_hold(path / "lock", wait=False))
            stack.callback(_leases.pop, path)
        yield path


@contextlib.contextmanager
def locked_file(file: str | AnyPath) -> Iterator[None]:
    """Holds a lock file, in a folder that exists; waits while another process does."""
    path = as_path(file)
    with contextlib.ExitStack() as stack:
        if not (isinstance(path, Path) and _flock(stack.enter_context(path.open("a")))):
            stack.enter_context(_hold(path, wait=True))
        yield


def check_lock(path: str | AnyPath, renew: bool = True) -> None:
    """Raises LockLostError if this process has lost the lease on a folder above `path`.

    The writing functions of this package call it. It does nothing in a process that
    holds no lease, and costs no request unless renewal is overdue and `renew` is set.
    """
    for folder, lease in list(_leases.items()):
        if f"{path}/".startswith(f"{folder}/"):
            lease.check(renew)


def _flock(file: Any) -> bool:
    """Waits for a file's `flock`; returns False if the file system has none."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX)
    except OSError:
        return False
    return True


@contextlib.contextmanager
def _hold(path: AnyPath, wait: bool) -> Iterator[_Lease]:
    lease = _Lease(path)
    stop = threading.Event()
    lease.acquire(wait)

    def keep_renewing() -> None:
        while not stop.wait(lease.seconds / 10) and not lease.lost:
            with contextlib.suppress(StorageError, OSError):  # `check` reports it
                lease.renew()
        with contextlib.suppress(StorageError, OSError):  # then it expires
            lease.renew(release=True)

    thread = threading.Thread(target=keep_renewing, name="lease", daemon=True)
    thread.start()
    try:
        yield lease
    finally:
        stop.set()
        thread.join(lease.seconds)


class _Lease:
    """One process's claim to a lock file."""

    def __init__(self, path: AnyPath) -> None:
        self.path = path
        self.seconds = LEASE_SECONDS
        self.lost = False
        self._token = uuid.uuid4().hex
        self._version: Any = None
        self._renewed = 0.0
        self._mutex = threading.Lock()

    def acquire(self, wait: bool) -> None:
        """Takes the lease as soon as it is free or has expired.

        If the holder renews the lease meanwhile, and so is alive, this raises
        UserError. With `wait`, it keeps waiting instead.
        """
        watched = None
        since = 0.0
        while True:
            record, self._version = _read(self.path)
            if self._version != watched:
                first = watched is None
                watched = self._version
                since = time.monotonic()
                if _is_held(record) and (first or not wait):
                    self._report_holder(record, alive=not first)
            if not _is_held(record) or time.monotonic() - since > record["seconds"]:
                if self._swap(release=False):
                    return
            time.sleep(min(self.seconds / 30, 1.0))

    def renew(self, release: bool = False) -> None:
        """Extends or ends the lease, or notices that it is lost."""
        with self._mutex:
            while not self.lost and not self._swap(release):
                record, self._version = _read(self.path)
                self.lost = record.get("token") != self._token
                time.sleep(self.seconds / 100)

    def check(self, renew: bool) -> None:
        """Raises LockLostError if another process has taken over the lease.

        With `renew`, a lease that has not been renewed for half of its duration is
        renewed first, which shows whether this process still holds it.
        """
        # The wall clock, unlike the monotonic one, runs on while a host is suspended.
        if renew and not 0 <= time.time() - self._renewed < self.seconds / 2:
            self.renew()
        if self.lost:
            raise LockLostError(
                f"this process has lost the lock on {self.path.parent}, and stops "
                "writing; rerun it unless another job trains there now"
            )

    def _report_holder(self, record: dict[str, Any], alive: bool) -> None:
        holder = f"pid {record.get('pid')} on {record.get('host')}"
        if alive:
            raise UserError(
                f"another process ({holder}) trains in {self.path.parent}; wait for it "
                "or choose another folder"
            )
        logger.info(
            f"{self.path} is held by {holder}; it expires in {record['seconds']:g} s "
            "unless that process is alive"
        )

    def _swap(self, release: bool) -> bool:
        record = {
            "token": self._token,
            "nonce": uuid.uuid4().hex,  # an entity tag may be a hash of the content
            "seconds": 0 if release else self.seconds,
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "pid_space": _identify_pid_space(),
        }
        started = time.time()
        version = _write_if(self.path, json.dumps(record).encode(), self._version)
        if version is None:
            # A put that was repeated after its reply got lost conflicts with itself.
            stored, version = _read(self.path)
            if stored != record:
                return False
        self._version = version
        self._renewed = started
        return True


def _is_held(record: dict[str, Any]) -> bool:
    """Returns False if a lease is released, or its holder has exited on this host."""
    seconds, pid, space = map(record.get, ("seconds", "pid", "pid_space"))
    if not isinstance(seconds, int | float) or not seconds > 0:
        return False
    if space and space == _identify_pid_space() and isinstance(pid, int):
        return psutil.pid_exists(pid)
    return True


def _identify_pid_space() -> str | None:
    """Returns a name for this boot and PID namespace; None outside Linux."""
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{socket.gethostname()} {boot} {os.readlink('/proc/self/ns/pid')}"
    return None


def _read(path: AnyPath) -> tuple[dict[str, Any], Any]:
    """Returns a lock file's record and version.

    The record is empty if the file is missing or invalid. The version is None if the
    file is missing.
    """

    def get(client: Any) -> tuple[bytes, Any]:
        result = client.get(path.key)  # pyright: ignore[reportAttributeAccessIssue]
        version = {name: result.meta[name] for name in ("e_tag", "version")}
        return result.bytes().to_bytes(), version

    try:
        if isinstance(path, Path):
            data = version = path.read_bytes()
        else:
            data, version = path.request(get)
    except FileNotFoundError:
        return {}, None
    with contextlib.suppress(ValueError, TypeError):
        return dict(json.loads(data)), version
    return {}, version


def _write_if(path: AnyPath, data: bytes, version: Any) -> Any:
    """Replaces a file if it has this version; returns the new version, or None."""
    if not isinstance(path, Path):
        with contextlib.suppress(ConflictError, FileNotFoundError):
            mode = {k: v for k, v in version.items() if v} if version else "create"
            key = path.key
            return dict(path.request(lambda c: c.put(key, data, mode=mode)))
        return None
    guard = path.with_name(f".{path.name}.swap")
    try:
        guard.touch(exist_ok=False)
    except FileExistsError:
        with contextlib.suppress(FileNotFoundError):
            if time.time() - guard.stat().st_mtime > LEASE_SECONDS:  # left by a kill
                guard.unlink()
        return None
    try:
        if _read(path)[1] != version:
            return None
        local.write_bytes(path, data)
        return data
    finally:
        guard.unlink(missing_ok=True)
