"""The rendezvous store through which islands discover peers: a directory or Redis.

The store holds a few hundred bytes per island. It is polled periodically and may be
unavailable for a while; exchanges never wait for it.
"""

import functools
import itertools
import os
import re
import tempfile
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol, runtime_checkable
from urllib.parse import urlsplit

from jaxlab.errors import ConfigError, UserError, format_missing_extra
from jaxlab.redaction import describe_client_error, redact_urls
from jaxlab.system.files import is_url, normalize_path, write_bytes

MEMBERS_FOLDER = "members"
REDIS_SCHEMES = ("redis", "rediss", "unix")


class StoreUnavailableError(UserError):
    """The rendezvous store is temporarily unreachable."""


@runtime_checkable
class RendezvousStore(Protocol):
    """A key-value store of leases. Every method may raise `StoreUnavailableError`."""

    def read(self) -> dict[str, bytes]:
        """Returns all entries, by island name."""
        ...

    def claim(self, name: str, data: bytes) -> bool:
        """Atomically creates an entry; returns False if it already exists."""
        ...

    def write(self, name: str, data: bytes) -> None:
        """Creates or overwrites an entry."""
        ...

    def remove(self, name: str) -> None:
        """Deletes an entry if it exists."""
        ...

    def ticket(self, least: int) -> int:
        """Returns an integer of at least `least` that has not been issued before."""
        ...


def open_store(where: str, create: bool = True) -> RendezvousStore:
    """Opens the store at `redis://HOST:PORT/DB#GROUP` or in a directory.

    Raises `StoreUnavailableError` if the server is unreachable or the directory cannot
    be created. Without `create`, a missing directory raises on first use.
    """
    if is_redis(where):
        return _RedisStore(where)
    if is_url(where):
        raise ConfigError(
            f"the rendezvous store must be a directory or redis://..., not {where}"
        )
    return _DirectoryStore(normalize_path(where), create)


def is_redis(where: str) -> bool:
    """Returns whether a rendezvous store is a Redis server, however malformed."""
    scheme, colon, _ = where.partition(":")
    return bool(colon) and scheme.strip().lower() in REDIS_SCHEMES


def check_name(name: str) -> None:
    """Raises `ConfigError` unless `name` is safe to display and to name a file."""
    if not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}", name):
        raise ConfigError(
            f"invalid island name {name!r}: use up to 64 letters, digits, _, . and -"
        )


class _DirectoryStore:
    """A store with one file per island, which may be on a shared file system."""

    def __init__(self, folder: Path, create: bool) -> None:
        self._folder = folder / MEMBERS_FOLDER
        if create:
            self._call(lambda: self._folder.mkdir(parents=True, exist_ok=True))

    def read(self) -> dict[str, bytes]:
        return self._call(self._read_entries)

    def claim(self, name: str, data: bytes) -> bool:
        return self._call(lambda: create_exclusive(self._folder / name, data))

    def write(self, name: str, data: bytes) -> None:
        self._call(lambda: write_bytes(self._folder / name, data, sync=False))

    def remove(self, name: str) -> None:
        self._call(lambda: (self._folder / name).unlink(missing_ok=True))

    def ticket(self, least: int) -> int:
        tickets_dir = self._folder.with_name("tickets")
        self._call(lambda: tickets_dir.mkdir(exist_ok=True))
        numbers = itertools.count(least)
        claimed = (n for n in numbers if create_exclusive(tickets_dir / str(n), b""))
        return self._call(lambda: next(claimed))

    def _read_entries(self) -> dict[str, bytes]:
        entries = {}
        for path in [*self._folder.iterdir()]:
            try:
                if not path.name.startswith("."):  # skip temporary files
                    entries[path.name] = path.read_bytes()
            except FileNotFoundError:
                if not self._folder.is_dir():  # or else its island has just left
                    raise
        return entries

    def _call[T](self, operation: Callable[[], T]) -> T:
        try:
            return operation()
        except FileNotFoundError:
            raise StoreUnavailableError(
                f"the directory {self._folder} does not exist"
            ) from None
        except OSError as error:
            reason = error.strerror
            raise StoreUnavailableError(
                f"cannot use the directory {self._folder}: {reason}"
            ) from error


def create_exclusive(path: Path, data: bytes) -> bool:
    """Atomically creates an owner-only file; returns False if it already exists."""
    handle, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(data)
        os.link(temporary, path)  # fails if it exists, also on a shared file system
    except FileExistsError:
        return False
    finally:
        os.unlink(temporary)
    return True


class _RedisStore:
    """A store in a Redis hash and counter, each expiring a day after its last write."""

    def __init__(self, where: str) -> None:
        self._describe = functools.partial(
            describe_client_error, where, reserved="/?#[]"
        )
        try:
            parts = urlsplit(where)
            shown = urlsplit(redact_urls(where))  # for error messages
            host = shown.hostname or shown.path
            host = f"[{host}]" if ":" in host else host
            self._address = f"{host}:{shown.port or 6379}"
        except ValueError as error:
            raise ConfigError(
                f"invalid Redis address: {self._describe(error)}"
            ) from None
        self._key = f"jaxlab:islands:{parts.fragment or 'islands'}"
        try:
            import redis  # pyright: ignore[reportMissingImports]
        except ModuleNotFoundError as error:
            raise UserError(
                format_missing_extra("a Redis server", "cluster")
            ) from error
        self._errors = redis.RedisError
        url = parts._replace(fragment="").geturl()
        # Without this, redis 5 accepts the certificate of any host.
        tls = {"ssl_check_hostname": True} if parts.scheme == "rediss" else {}
        try:
            # The client keeps its connection, and opens another if that one breaks.
            self._client = redis.Redis.from_url(
                url, socket_timeout=5.0, socket_connect_timeout=5.0, **tls
            )
        except ValueError as error:
            raise self._wrap_error(error) from None
        weakref.finalize(self, self._client.close)
        self._call("ping")

    def read(self) -> dict[str, bytes]:
        entries = self._call("hgetall", self._key)
        return {name.decode(errors="replace"): data for name, data in entries.items()}

    def claim(self, name: str, data: bytes) -> bool:
        return bool(self._call("hsetnx", self._key, name, data))

    def write(self, name: str, data: bytes) -> None:
        self._call("hset", self._key, name, data)
        self._call("expire", self._key, 86400)

    def remove(self, name: str) -> None:
        self._call("hdel", self._key, name)

    def ticket(self, least: int) -> int:
        key = f"{self._key}:tickets"
        issued = self._call("incr", key)
        if issued <= least:
            issued = self._call("incr", key, least + 1 - issued)
        self._call("expire", key, 86400)
        return issued - 1

    def _call(self, command: str, *arguments: object) -> Any:
        try:
            return getattr(self._client, command)(*arguments)
        except (self._errors, OSError, ValueError) as error:
            raise self._wrap_error(error) from None

    def _wrap_error(self, error: Exception) -> StoreUnavailableError:
        reason = self._describe(error)
        if "protected mode" in reason:  # the server's own text is a page long
            reason = (
                "it has no password, so its protected mode rejects other hosts; start "
                "it with --requirepass PASSWORD, and put :PASSWORD@ before the host"
            )
        return StoreUnavailableError(
            f"the Redis server at {self._address} failed: {reason}"
        )
