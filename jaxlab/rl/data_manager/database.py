"""A thin SQL layer over SQLite and PostgreSQL.

Statements are written once, with `?` placeholders. The backends differ in how a
transaction begins (SQLite takes its write lock up front, so it never fails midway), in
SKIP LOCKED (PostgreSQL only) and in the auto-increment key type. Each run has its own
SQLite file or PostgreSQL schema.

A PostgreSQL server may restart, fail over, or sit behind a transaction pooler. So there
is no session state, and work lost with a connection is retried.
"""

import contextlib
import functools
import re
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.redaction import (
    MASK,
    SECRET_URLS_ENV,
    describe_client_error,
    is_redacted,
    redact_urls,
)
from jaxlab.system import logs

logger = logs.get_logger(__name__)

Row = tuple[Any, ...]

RETRY_TIMEOUT_S = 600.0
"""Time to wait for a lost server; a failover takes a minute or two."""
RETRYABLE_SQLSTATES = (
    "08",
    "57P01",
    "57P02",
    "57P03",
    "57P05",
    "25P03",
    "25006",
    "40001",
    "40P01",
)
"""Connection lost; server stopping, starting or read-only; transaction conflict."""
LIBPQ_DEFAULTS = {
    "connect_timeout": 10,
    # Detects a server that silently vanishes within half a minute.
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 4,
    "tcp_user_timeout": 30000,
}
"""Connection settings that apply unless the address overrides them."""


class ServerUnavailableError(UserError):
    """The server became unreachable, and the transaction was rolled back."""


class DiskFullError(UserError, sqlite3.OperationalError):
    """The disk is full, and the transaction was rolled back."""


class Database:
    """A database connection for one thread; create it with `connect`."""

    def __init__(self, address: str, schema: str) -> None:
        self.address = address
        self.schema = schema
        self.is_postgres = address.startswith("postgresql://")
        self.retry_timeout = 0.0
        """Seconds for which `retry` waits for an unavailable server."""
        self.log_retries = True
        self.skip_locked = " FOR UPDATE SKIP LOCKED" if self.is_postgres else ""
        """Suffix for a SELECT whose rows no concurrent transaction may claim."""
        self._in_transaction = False
        self._has_writes = False
        self._connection: Any = (
            _connect_postgres(address) if self.is_postgres else _connect_sqlite(address)
        )

    @contextlib.contextmanager
    def transaction(self) -> Iterator[Database]:
        """Runs a block atomically; a nested call joins the outer transaction.

        Raises `DiskFullError`, or `ServerUnavailableError` (see `retry`).
        """
        if self._in_transaction:
            yield self
            return

        self.retry(self._begin)
        txid = None
        self._in_transaction = True
        self._has_writes = False
        try:
            yield self
            if self.is_postgres and self._has_writes:
                [(txid,)] = self.query("SELECT txid_current_if_assigned()")
            self._connection.commit()
        except BaseException as error:
            with contextlib.suppress(Exception):  # the connection may be gone
                self._connection.rollback()
            self._in_transaction = False
            try:
                self._translate_error(error)
            except ServerUnavailableError:
                if txid is None or not self._was_committed(txid):
                    raise
                return  # committed; only the confirmation was lost
            raise
        finally:
            self._in_transaction = False

    def retry[T](self, work: Callable[[], T]) -> T:
        """Calls `work`, retrying with backoff while the server is unavailable.

        `work` must have no side effects outside one transaction. Inside a transaction
        it is called only once, because the whole transaction has to be retried. Raises
        UserError if the server does not return within `retry_timeout`.
        """
        if self._in_transaction:
            return work()
        first_failure = None
        delay = 0.05
        logged = not self.log_retries
        while True:
            try:
                return work()
            except ServerUnavailableError as error:
                first_failure = first_failure or time.monotonic()
                waited = time.monotonic() - first_failure
                if waited >= self.retry_timeout:
                    hint = "rerun the same command to resume once the server is up"
                    raise UserError(f"{error}; {hint}") from error
                if waited > 1.0 and not logged:
                    logged = True
                    logger.warning(f"{error}; retrying for {self.retry_timeout:.0f} s")
            time.sleep(delay)
            delay = min(2 * delay, 5.0)

    def query(self, sql: str, *values: object) -> list[Row]:
        """Returns the rows of a SELECT, or in a transaction also of a RETURNING."""
        if not self._in_transaction and not self.is_postgres:  # it needs no write lock
            return self._connection.execute(sql, values).fetchall()
        return self._run(
            sql, lambda cursor, sql: cursor.execute(sql, values).fetchall()
        )

    def execute(self, sql: str, *values: object) -> int:
        """Executes a statement and returns the number of changed rows."""
        return self._run(sql, lambda cursor, sql: cursor.execute(sql, values).rowcount)

    def execute_many(self, sql: str, rows: Sequence[Row]) -> int:
        """Executes a statement once per row and returns the number of changed rows."""

        def execute(cursor: Any, sql: str) -> int:
            cursor.executemany(sql, rows)
            return cursor.rowcount if rows else 0

        return self._run(sql, execute)

    def _run[T](self, sql: str, execute: Callable[[Any, str], T]) -> T:
        """Runs a statement in the open transaction, or else in one that is retried."""
        statement = sql.replace("?", "%s") if self.is_postgres else sql

        def attempt() -> T:
            with self.transaction():
                self._has_writes |= not sql.lstrip().startswith("SELECT")
                return execute(self._connection.cursor(), statement)

        return self.retry(attempt)

    def close(self) -> None:
        """Closes the connection."""
        self._connection.close()

    def _begin(self) -> None:
        begin = "BEGIN IMMEDIATE"
        if self.is_postgres:
            if self._connection.closed:
                self._connection = _connect_postgres(self.address)
            begin = "BEGIN ISOLATION LEVEL READ COMMITTED;"
            begin += f' SET LOCAL search_path TO "{self.schema}"'
        try:
            self._connection.execute(begin)
        except Exception as error:
            self._translate_error(error)
            raise

    def _translate_error(self, error: BaseException) -> None:
        """Raises `ServerUnavailableError` or `DiskFullError` if either is the cause."""
        text = " ".join(
            f"the trajectory store {redact_urls(self.address)}: {error}".split()
        )
        state = str(getattr(error, "sqlstate", ""))  # psycopg's errors have one
        if state == "53100" or getattr(error, "sqlite_errorname", "") == "SQLITE_FULL":
            raise DiskFullError(
                f"{text}; free some space and rerun to resume"
            ) from error
        if state and (self._connection.closed or state.startswith(RETRYABLE_SQLSTATES)):
            self._connection.close()
            raise ServerUnavailableError(text) from error

    def _was_committed(self, txid: int) -> bool:
        """Returns whether a transaction with an unconfirmed COMMIT took effect."""

        def check_status() -> bool:
            try:
                [(state,)] = self.query("SELECT txid_status(?)", txid)
            except Exception as error:
                if getattr(error, "sqlstate", "") != "22023":
                    raise
                return False  # after a failover, the new server never saw it
            if state == "in progress":
                name = redact_urls(self.address)
                raise ServerUnavailableError(f"the trajectory store {name} is busy")
            return state == "committed"

        return self.retry(check_status)


def with_retry[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorates a function to run under `Database.retry` of `args[0].database`."""

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        database: Database = cast(Any, args[0]).database
        return database.retry(lambda: function(*args, **kwargs))

    return wrapper


def connect(address: str | Path, schema: str, tables: str) -> Database:
    """Opens a SQLite file, or `schema` at a postgresql:// address; creates its tables.

    `tables` holds semicolon-separated CREATE ... IF NOT EXISTS statements, with AUTOKEY
    for an auto-increment primary key. Raises UserError if the server or file cannot be
    opened, or psycopg is missing.
    """
    database = Database(str(address), schema)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(database.close)
        _create_tables(database, schema, tables)
        cleanup.pop_all()
    # Set only now, so that a wrong address fails fast.
    database.retry_timeout = RETRY_TIMEOUT_S
    return database


def copy_schema(source: Database, schema: str, tables: str) -> None:
    """Copies a PostgreSQL store to a new schema; see `connect` for `tables`."""
    inserts = [
        f'copy_{name} AS (INSERT INTO {name} SELECT * FROM "{source.schema}".{name})'
        for name in re.findall(r"TABLE IF NOT EXISTS (\w+)", tables)
    ]
    with contextlib.closing(connect(source.address, schema, tables)) as target:
        with target.transaction() as tx:
            # A single statement reads all tables as they were at one moment.
            tx.execute(f"WITH {', '.join(inserts)} SELECT 1")
            for name in re.findall(r"(\w+) \(\s*id AUTOKEY", tables):
                tx.execute(
                    f"SELECT setval('{name}_id_seq', last_value, is_called)"
                    f' FROM "{source.schema}".{name}_id_seq'
                )


def _create_tables(database: Database, schema: str, tables: str) -> None:
    key = "INTEGER PRIMARY KEY AUTOINCREMENT"
    if database.is_postgres:
        key = "BIGINT GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY"
    with database.transaction() as tx:
        existing = []
        if database.is_postgres:
            # Without the lock, concurrent creators make each other fail.
            tx.execute("SELECT pg_advisory_xact_lock(723191)")
            existing = tx.query(
                "SELECT relname FROM pg_class JOIN pg_namespace"
                " ON pg_namespace.oid = relnamespace WHERE nspname = ?",
                schema,
            )
            if not existing:
                tx.execute(f'CREATE SCHEMA IF NOT EXISTS "{schema}"')
        for statement in filter(str.strip, tables.split(";")):
            if any(f"IF NOT EXISTS {name} " in statement for (name,) in existing):
                continue  # re-creating it would block on active writers
            if database.is_postgres:
                statement = re.sub(r"\bINTEGER\b", "BIGINT", statement)
                statement = re.sub(r"\bREAL\b", "DOUBLE PRECISION", statement)
            tx.execute(re.sub(r"\bAUTOKEY\b", key, statement))


def _connect_sqlite(path: str) -> sqlite3.Connection:
    with contextlib.ExitStack() as cleanup:
        try:
            connection = sqlite3.connect(
                path, timeout=60, isolation_level=None, check_same_thread=False
            )
            cleanup.callback(connection.close)
            for attempt in range(100):  # this pragma ignores the busy timeout
                try:
                    connection.execute("PRAGMA journal_mode = WAL")
                    break
                except sqlite3.OperationalError:
                    if attempt == 99:
                        raise
                    time.sleep(0.05)
            # A confirmed commit must survive a power failure, not only a kill.
            connection.execute("PRAGMA synchronous = FULL")
        except sqlite3.Error as error:
            raise UserError(
                f"cannot open the trajectory store {path}: {error}"
            ) from error
        cleanup.pop_all()
        return connection


def _connect_postgres(address: str) -> Any:
    try:
        import psycopg  # pyright: ignore[reportMissingImports]
        from psycopg import conninfo  # pyright: ignore[reportMissingImports]
    except ImportError:
        feature = f"the store {redact_urls(address)}"
        raise UserError(format_missing_extra(feature, "cluster")) from None
    try:
        given = conninfo.conninfo_to_dict(address)
        # libpq looks up a password that was not stored in PGPASSWORD and ~/.pgpass.
        settings = {name: value for name, value in given.items() if value != MASK}
        return psycopg.connect(
            **{**LIBPQ_DEFAULTS, **settings},
            autocommit=True,  # we issue BEGIN ourselves
            prepare_threshold=None,  # a pooler does not keep prepared statements
        )
    except psycopg.Error as error:
        reason = describe_client_error(address, error, reserved="@/")
        if is_redacted(address):
            reason += (
                f"; its password is not stored, so set PGPASSWORD, or "
                f"{SECRET_URLS_ENV} to the complete URL"
            )
        raise ServerUnavailableError(
            f"cannot open the trajectory store {redact_urls(address)} ({reason})"
        ) from None
