"""Finds the PostgreSQL schema of a run of 0.6 or earlier, whose folder has no id."""

import contextlib
import hashlib
import re
from pathlib import Path

from jaxlab.rl.data_manager.database import Database


def find_schema(folder: Path, address: str, checksums: set[str]) -> str | None:
    """Returns the schema that lists the most of `checksums`, those of a folder's files.

    If no schema lists any of them, the result is a schema that is named after the
    folder and lists no files, or None if there is no such schema.
    """
    with contextlib.closing(Database(address, "public")) as database:
        exists = "SELECT 1 FROM pg_namespace WHERE nspname = ?"
        by_path = [name for name in list_names(folder) if database.query(exists, name)]
        names = [*by_path, *_list_released_schemas(database)] if checksums else []
        matches = {x: len(checksums & _read_checksums(database, x)) for x in names}
        if any(matches.values()):
            return max(matches, key=lambda name: matches[name])
        for name in by_path:
            # If it listed files, they would be those of a deleted run.
            if not _read_checksums(database, name):
                return name
    return None


def list_names(folder: Path) -> list[str]:
    """Returns the names that the schema has if the folder was never moved."""
    # Releases up to 0.5 hashed the path as it was typed, with its links.
    return list(dict.fromkeys([schema_name(folder), schema_name(folder.resolve())]))


def schema_name(folder: str | Path) -> str:
    """Returns the schema of releases up to 0.6: the folder's name and path's hash."""
    path = Path(folder).absolute()
    slug = re.sub(r"[^a-z0-9]+", "_", path.name.lower())[:30].strip("_")
    return f"rl_{slug}_{hashlib.sha256(str(path).encode()).hexdigest()[:8]}"


def _list_released_schemas(database: Database) -> list[str]:
    rows = database.query(
        "SELECT nspname FROM pg_namespace JOIN pg_class"
        " ON pg_namespace.oid = relnamespace WHERE relname = 'trajectory'"
        " AND nspname ~ '^rl_[a-z0-9_]*_[0-9a-f]{8}$'"
        " AND has_schema_privilege(pg_namespace.oid, 'USAGE')"
        " AND has_table_privilege(pg_class.oid, 'SELECT') ORDER BY 1"
    )
    return [name for (name,) in rows]


def _read_checksums(database: Database, schema: str) -> set[str]:
    """Returns the first 16 digits of each SHA-256 that a schema lists."""
    tables = database.query(
        "SELECT table_name FROM information_schema.columns"
        " WHERE table_schema = ? AND column_name = 'sha256'",
        schema,
    )
    return {
        sha256[:16]
        for (table,) in tables
        if table in ("trajectory", "experience", "replay", "checkpoint")
        for (sha256,) in database.query(f'SELECT sha256 FROM "{schema}".{table}')
    }
