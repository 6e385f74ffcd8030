"""Ties a run folder to its rows on a PostgreSQL server.

The folder's `run_id.json` holds a random id, which names the schema. So the rows follow
a folder that is moved, and a new folder at the same path starts without any. SQLite
needs no id, since its file is in the folder.
"""

import hashlib
import json
import re
import uuid
from pathlib import Path
from typing import NamedTuple

from jaxlab.errors import UserError
from jaxlab.redaction import redact_urls
from jaxlab.rl.data_manager import queries, released_schemas
from jaxlab.rl.data_manager.database import Database, copy_schema
from jaxlab.rl.data_manager.schema import TABLES
from jaxlab.storage.locks import locked_file
from jaxlab.system import logs
from jaxlab.system.files import write_text

logger = logs.get_logger(__name__)
ID_FILE = "run_id.json"
_RESTART_HINT = "or copy only checkpoints/ to a new --out, to continue without episodes"


class RunId(NamedTuple):
    """The contents of `ID_FILE`."""

    id: str
    folder: str
    """The real path of the folder that may train with these rows; empty: unknown."""


def find_run_id(folder: Path, address: str) -> RunId:
    """Returns the id of a folder's rows, and gives a new folder one.

    Raises UserError if the id is corrupt, or the folder has episodes without an id
    and the server knows none of them.
    """
    if not (folder / ID_FILE).exists():
        if released := _find_released_id(folder, address):
            return released
        with locked_file(folder / "run_id.lock"):
            if not (folder / ID_FILE).exists():
                _write_id(folder, _generate_id())
    try:
        run_id = RunId(**json.loads((folder / ID_FILE).read_text()))
        if not re.fullmatch(r"[a-z0-9_]+", run_id.id):
            raise ValueError(f"the id is {run_id.id!r}")
    except (OSError, TypeError, ValueError) as error:
        raise UserError(
            f"cannot read {folder / ID_FILE} ({error}); restore it, {_RESTART_HINT}"
        ) from error
    return run_id


def claim_rows(folder: Path, database: Database) -> None:
    """Makes `database` use rows that no other run folder trains with.

    On PostgreSQL, a folder at a new path may have been moved, or may be a copy whose
    original is still in use. The two cases cannot be told apart, so in both the rows
    are copied to a new schema, to which `database` switches.

    Raises UserError if the rows do not describe the folder, as when they list files
    that the folder lacks.
    """
    has_trained = any(_list_weights(folder)) or any(folder.glob("blobs/[0-9]*/*"))
    if has_trained and queries.latest_version(database) is None:
        raise _make_unknown_run_error(folder, database.address)
    if not database.is_postgres:
        return
    has_moved = find_run_id(folder, database.address).folder != str(folder.resolve())
    if missing := _find_missing_file(folder, database, has_moved):
        raise UserError(
            f"{folder} lacks {missing}, which its store lists, as in a copy whose "
            f"original has trained since; resume the original, {_RESTART_HINT}"
        )
    if has_moved:
        previous = database.schema
        new = _generate_id()
        copy_schema(database, new, TABLES)
        database.schema = new
        logger.info(
            f"{folder} was moved or copied, so it continues with a copy of its rows; "
            f"drop the schema {previous} if no other folder uses it"
        )
    _write_id(folder, database.schema)


def _generate_id() -> str:
    return f"run_{uuid.uuid4().hex}"


def _write_id(folder: Path, name: str) -> None:
    run_id = RunId(name, str(folder.resolve()))
    write_text(folder / ID_FILE, json.dumps(run_id._asdict()) + "\n")


def _list_weights(folder: Path) -> dict[int, Path]:
    """Returns the files of the published weights, by version."""
    paths = folder.glob("weights/*.safetensors")
    return {int(path.stem): path for path in paths if path.stem.isdecimal()}


def _find_missing_file(folder: Path, database: Database, has_moved: bool) -> str | None:
    """Returns a file that the database lists and the run folder lacks, or None.

    Such a file shows that training has continued elsewhere since the folder was copied.
    The blobs of groups that are not used up yet are checked, and so are the latest
    weights, unless a folder that has not moved has no weights at all.
    """
    rows = database.query(
        "SELECT path FROM trajectory JOIN grouping ON grouping.id = trajectory.grouping"
        " WHERE state IN ('OPEN', 'READY', 'LEASED', 'TRAINED')"
    )
    paths = [path for (path,) in rows]
    latest = queries.latest_version(database)
    # A user may delete all weights, since a resumed run publishes them again.
    if latest is not None and (has_moved or _list_weights(folder)):
        paths.append(latest.path)
    return next((path for path in paths if not (folder / path).exists()), None)


def _find_released_id(folder: Path, address: str) -> RunId | None:
    """Finds the schema of a run from before ids, by the checksums of its files."""
    checksums = _list_checksums(folder)
    if schema := released_schemas.find_schema(folder, address, checksums):
        has_moved = schema not in released_schemas.list_names(folder)
        return RunId(schema, "" if has_moved else str(folder.resolve()))
    if checksums and not (folder / ID_FILE).exists():
        raise _make_unknown_run_error(folder, address)
    return None


def _list_checksums(folder: Path) -> set[str]:
    """Returns the first 16 digits of the SHA-256 of the blobs and newest weights."""
    checksums = {path.stem[-16:] for path in folder.glob("blobs/*/*.trajectory")}
    weights = _list_weights(folder)
    for version in sorted(weights)[-2:]:  # a kill may have left the last one unlisted
        with weights[version].open("rb") as file:
            checksums.add(hashlib.file_digest(file, "sha256").hexdigest()[:16])
    return checksums


def _make_unknown_run_error(folder: Path, address: str) -> UserError:
    return UserError(
        f"the store {redact_urls(address)} does not know the episodes and weights in "
        f"{folder}; pass the --store that the run began with, {_RESTART_HINT}"
    )
