"""A study's workspace: its directory layout, and file access that is confined to it.

Agents' paths must be relative and contain neither `..` nor symbolic links. Every
directory on a path is opened with O_NOFOLLOW, which prevents time-of-check races.

    journal.jsonl            the event log (see `storage.journal`)
    plans/<n>.json           preregistered plans and their amendments
    runs/<id>/               spec.json metrics.jsonl stdout.log process.json result.json
    failed/<id>-<k>/         the k-th failure of a run that was started again
    code.git/ restore/       the code of all tries (see `patching.repository`)
    snapshots/               the agents' projects (see `experimentation.snapshots`)
    facts/ledger.json        facts, from which figures/ paper/ reviews/ are derived
    notes/                   the user's own files, for agents to read
    agents/<name>/           each agent's own files
    blobs/<sha256>           long tool results and images
    inbox/{new,cur}/         messages from users
    library/                 citable sources (see `literature.library`)
    .gitignore               makes git ignore the whole study
    before.json              hashes of the files that a partial report has overwritten
"""

import contextlib
import dataclasses
import functools
import hashlib
import json
import os
import secrets
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jaxlab.errors import UserError
from jaxlab.research.storage.journal import Event, read_journal
from jaxlab.research.study_format import StudyFormat, read_format
from jaxlab.research.types import Ref, ToolError, to_jsonable
from jaxlab.system.files import raise_unless_absent, require_local

FOLDERS = (
    *("plans", "runs", "facts", "notes", "agents", "blobs", "figures", "paper"),
    *("reviews", "inbox/new", "inbox/cur"),
)
REPOSITORY = "code.git"
SNAPSHOTS = "snapshots"
"""The folder with the user's projects, which is closed to the agents' file tools."""
DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class PathError(ToolError):
    """A path that leaves the workspace, or passes through a symbolic link."""


@dataclasses.dataclass(frozen=True)
class Workspace:
    """A study's directory, with atomic writes and path confinement."""

    root: Path
    """An absolute path without symbolic links."""
    secrets: tuple[str, ...] = ()
    """Strings, such as API keys, that are redacted from all text written."""

    @functools.cached_property
    def format(self) -> StudyFormat:
        """The format that the study's first event names."""
        if not self.exists("journal.jsonl"):
            return read_format({})
        with (self.root / "journal.jsonl").open("rb") as journal:
            first = json.loads(journal.readline() or "{}")
        return read_format(first.get("data", {}).get("options", {}))

    def read_events(self) -> list[Event]:
        """Returns the study's events; see `journal.read_journal`."""
        return read_journal(self.root / "journal.jsonl")

    def redact(self, text: str) -> str:
        """Replaces each secret in `text`, both in raw and in JSON-escaped form."""
        for secret in self.secrets:
            for form in {secret, json.dumps(secret)[1:-1]}:
                text = text.replace(form, "[redacted]")
        return text

    def resolve(self, relative: str) -> Path:
        """Returns a file's absolute path; `PathError` if it may leave the workspace."""
        parts = _split_path(relative)
        path = self.root
        for part in parts:
            path = path / part
            if path.is_symlink():
                raise PathError(f"{relative!r}: {part} is a symbolic link")
        real = os.path.realpath(path)
        if os.path.commonpath([real, self.root]) != str(self.root):
            raise PathError(f"{relative!r} leaves the workspace")
        return path

    @contextlib.contextmanager
    def _open_parent(
        self, relative: str, create: bool = False
    ) -> Iterator[tuple[int, str]]:
        """Yields the descriptor of a path's parent directory, and its final name."""
        *parents, name = _split_path(relative)
        fd = os.open(self.root, DIRECTORY_FLAGS)
        try:
            for part in parents:
                if create:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(part, dir_fd=fd)
                try:
                    child_fd = os.open(part, DIRECTORY_FLAGS, dir_fd=fd)
                except FileNotFoundError:
                    raise ToolError(f"there is no {relative!r}") from None
                except OSError as error:
                    raise_unless_absent(error, self.root / relative)
                    raise PathError(
                        f"{relative!r}: {part} is a link or no folder"
                    ) from error
                os.close(fd)
                fd = child_fd
            yield fd, name
        finally:
            os.close(fd)

    def read_bytes(self, relative: str) -> bytes:
        """Reads a regular file; `ToolError` if missing, `PathError` if not confined."""
        with self._open_parent(relative) as (folder, name):
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
            try:
                fd = os.open(name, flags, dir_fd=folder)
            except FileNotFoundError:
                raise ToolError(f"there is no {relative!r}") from None
            except OSError as error:
                raise PathError(f"{relative!r}: {error.strerror}") from error
            with os.fdopen(fd, "rb") as file:
                if not stat.S_ISREG(os.fstat(fd).st_mode):
                    raise PathError(f"{relative!r} is not a file")
                return file.read()

    def read_text(self, relative: str) -> str:
        """Reads a file as UTF-8, replacing invalid bytes."""
        return self.read_bytes(relative).decode("utf-8", "replace")

    def read_json(self, relative: str) -> Any:
        """Reads a JSON file; raises `ToolError` if it is malformed."""
        try:
            return json.loads(self.read_bytes(relative))
        except ValueError as error:
            raise ToolError(f"{relative!r} is not JSON: {error}") from None

    def exists(self, relative: str) -> bool:
        """Returns whether the path is a regular file; `UserError` if unreadable."""
        try:
            with self._open_parent(relative) as (folder, name):
                mode = os.stat(name, dir_fd=folder, follow_symlinks=False).st_mode
                return stat.S_ISREG(mode)
        except ToolError:
            return False
        except OSError as error:
            raise_unless_absent(error, self.root / relative)
            return False

    def write_bytes(self, relative: str, body: bytes) -> Ref:
        """Writes a file atomically and durably, and returns a reference to it."""
        with self._open_parent(relative, create=True) as (folder, name):
            temporary = f".{name}.{secrets.token_hex(4)}"
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            fd = os.open(temporary, flags, 0o644, dir_fd=folder)
            try:
                with os.fdopen(fd, "wb") as file:
                    file.write(body)
                    file.flush()
                    os.fsync(fd)
                os.replace(temporary, name, src_dir_fd=folder, dst_dir_fd=folder)
                os.fsync(folder)
            except BaseException:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(temporary, dir_fd=folder)
                raise
        return Ref("file", relative, hashlib.sha256(body).hexdigest())

    def remove(self, relative: str) -> None:
        """Deletes a file."""
        with self._open_parent(relative) as (folder, name):
            os.unlink(name, dir_fd=folder)
            os.fsync(folder)

    def write_text(self, relative: str, text: str) -> Ref:
        """Writes text like `write_bytes`, with secrets redacted."""
        return self.write_bytes(relative, self.redact(text).encode())

    def write_json(self, relative: str, value: object, redact: bool = True) -> Ref:
        """Writes a value, which may contain dataclasses, as JSON."""
        text = json.dumps(to_jsonable(value), indent=1, sort_keys=True, allow_nan=False)
        return self.write_bytes(
            relative, f"{self.redact(text) if redact else text}\n".encode()
        )

    def put_blob(self, text: str) -> Ref:
        """Stores text under its hash in `blobs/`."""
        body = self.redact(text).encode()
        sha = hashlib.sha256(body).hexdigest()
        if not self.exists(f"blobs/{sha}"):
            self.write_bytes(f"blobs/{sha}", body)
        return Ref("file", f"blobs/{sha}", sha)

    def ref(self, relative: str, summary: str = "") -> Ref:
        """Returns a reference to a file's current contents."""
        sha = hashlib.sha256(self.read_bytes(relative)).hexdigest()
        return Ref("file", relative, sha, summary)

    def run_ref(self, run_id: str) -> Ref:
        """Returns a reference to a finished run."""
        sha = self.ref(f"runs/{run_id}/result.json").sha256
        return Ref("run", run_id, sha)

    def check(self, ref: Ref) -> None:
        """Raises `ToolError` unless a reference's target exists and is unchanged."""
        if ref.kind == "event":
            return
        if ref.kind == "fact":
            if not any(f["id"] == ref.id for f in self.facts()):
                raise ToolError(f"there is no fact {ref.id!r}")
            return
        path = ref.id if ref.kind == "file" else f"runs/{ref.id}/result.json"
        sha = self.ref(path).sha256
        if ref.sha256 is not None and sha != ref.sha256:
            raise ToolError(f"{path} changed since it was referred to (by its sha256)")

    def facts(self) -> list[dict[str, Any]]:
        """Returns the facts in the ledger, or an empty list if there is none."""
        path = "facts/ledger.json"
        return self.read_json(path)["facts"] if self.exists(path) else []

    def files(self, under: str = "") -> list[str]:
        """Returns the sorted paths of the regular files under a directory."""
        start = self.resolve(under) if under else self.root
        paths = []
        for folder, folders, names in os.walk(start):
            closed = (
                {REPOSITORY, SNAPSHOTS} if folder == str(self.root) else {REPOSITORY}
            )
            folders[:] = [f for f in folders if f not in closed]  # no link is followed
            for name in names:
                path = Path(folder, name)
                if path.is_file() and not path.is_symlink():
                    paths.append(str(path.relative_to(self.root)))
        return sorted(paths)

    def size(self) -> int:
        """Returns the total size of all files in bytes."""
        total = 0
        for name in self.files():
            with contextlib.suppress(FileNotFoundError):
                total += (self.root / name).lstat().st_size
        return total


def open_workspace(
    root: str | Path, *, create: bool = False, secrets: tuple[str, ...] = ()
) -> Workspace:
    """Opens a workspace, creating it if `create`; raises `UserError` on failure."""
    root = require_local(root, "the workspace")
    if create:
        try:
            for name in FOLDERS:
                (root / name).mkdir(parents=True, exist_ok=True)
            hide_from_git(root)
        except OSError as error:
            raise UserError(
                f"cannot create the workspace {root}: {error.strerror}; "
                "choose another with --workspace"
            ) from error
    elif not (root / "journal.jsonl").is_file():
        raise UserError(f"{root} is not a workspace: it has no journal.jsonl")
    return Workspace(Path(os.path.realpath(root)), tuple(s for s in secrets if s))


def hide_from_git(root: Path) -> None:
    """Makes git ignore a study, so that `add`, `stash`, `reset` and `clean` spare it.

    A folder that also holds a project's files, such as `.`, is left as it is.
    """
    own = {name.partition("/")[0] for name in FOLDERS} | {"journal.jsonl"}
    is_study = (root / "journal.jsonl").exists() or {*os.listdir(root)} <= own
    others = ".git", ".gitignore"
    has_code = any(root.glob("*.py")) or any(root.glob("*.toml"))
    if is_study and not has_code and not any((root / x).exists() for x in others):
        (root / ".gitignore").write_text("# A study of `jaxlab research`.\n*\n")


def _split_path(relative: str) -> list[str]:
    if "\0" in relative:
        raise PathError("a path with a NUL byte")
    if relative.startswith("/"):
        raise PathError(f"{relative!r} is absolute; paths are inside the workspace")
    parts = [part for part in relative.split("/") if part not in ("", ".")]
    if not parts or ".." in parts:
        raise PathError(f"{relative!r} is no path inside the workspace")
    if parts[0] == SNAPSHOTS:
        raise PathError(f"{relative!r} is the user's code, which only read_code reads")
    return parts
