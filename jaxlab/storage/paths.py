"""`BucketPath`: the reading half of `pathlib.Path`, for objects in a bucket."""

import contextlib
import dataclasses
import io
import os
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from jaxlab.errors import ConfigError
from jaxlab.storage import clients
from jaxlab.system.files import is_url, normalize_path

_SCHEMES = {"s3": "s3", "s3a": "s3", "gs": "gs", "gcs": "gs"}
_MIN_READ = 64 << 10
_MAX_READ = 16 << 20


class ObjectStat(NamedTuple):
    """An object's size in bytes, time of upload, and entity tag."""

    st_size: int
    st_mtime_ns: int
    etag: str

    @property
    def st_mtime(self) -> float:
        """The time of upload, in seconds since the epoch."""
        return self.st_mtime_ns / 1e9


@dataclasses.dataclass(frozen=True, order=True, repr=False)
class BucketPath:
    """An object, or a prefix that stands for a folder; created by `as_path`.

    It has no `__fspath__`, so `open` and `Path` reject it instead of creating a local
    folder named `s3:`. A folder exists as long as it holds an object. Like
    `os.DirEntry`, a path from a listing answers `stat` and `is_file` from that listing.
    A path from `fetch` is opened from memory.
    """

    scheme: str
    bucket: str
    key: str = ""
    _listed: ObjectStat | None = dataclasses.field(default=None, compare=False)
    _content: bytes | None = dataclasses.field(default=None, compare=False)

    def __str__(self) -> str:
        return f"{self.scheme}://{self.bucket}/{self.key}".removesuffix("/")

    def __repr__(self) -> str:
        return f"BucketPath({str(self)!r})"

    def __truediv__(self, other: str | os.PathLike) -> BucketPath:
        key = posixpath.normpath(posixpath.join("/", self.key, other))
        return BucketPath(self.scheme, self.bucket, key.strip("/"))

    @property
    def name(self) -> str:
        """The last component; the bucket's name at its root."""
        return self.key.rpartition("/")[2] or self.bucket

    @property
    def parent(self) -> BucketPath:
        """The enclosing folder; the root is its own parent."""
        return self / ".."

    @property
    def suffix(self) -> str:
        """The name's last extension, with its dot."""
        return PurePosixPath(self.key).suffix

    @property
    def suffixes(self) -> list[str]:
        """All extensions of the name."""
        return PurePosixPath(self.key).suffixes

    @property
    def stem(self) -> str:
        """The name without its last extension."""
        return self.name.removesuffix(self.suffix)

    def with_name(self, name: str) -> BucketPath:
        """Returns the sibling of this name."""
        return self.parent / name

    def with_suffix(self, suffix: str) -> BucketPath:
        """Returns the sibling with another last extension."""
        return self.with_name(self.stem + suffix)

    def resolve(self) -> BucketPath:
        """Returns the path itself, which is always absolute."""
        return self

    def is_relative_to(self, other: object) -> bool:
        """Returns whether this is `other` or inside it."""
        return f"{self}/".startswith(f"{other}/")

    def relative_to(self, other: object) -> PurePosixPath:
        """Returns the path below `other`; raises ValueError if it is not there."""
        if not self.is_relative_to(other):
            raise ValueError(f"{self} is not in {other}")
        return PurePosixPath(str(self).removeprefix(str(other)).lstrip("/"))

    def request[T](self, call: Callable[[Any], T]) -> T:
        """Returns `call(client)` for the bucket's obstore client, with retries."""
        return clients.request(self.scheme, self.bucket, self.key, call)

    def stat(self) -> ObjectStat:
        """Returns the object's metadata; raises FileNotFoundError for a folder."""
        if not self.key:
            raise FileNotFoundError(f"{self} is a bucket, not an object")
        try:
            return self._listed or _to_stat(self.request(lambda c: c.head(self.key)))
        except clients.TranscodedError:  # only a listing has its size
            return next(x for x in self.parent.iterdir() if x == self).stat()

    def is_file(self) -> bool:
        """Returns whether there is an object with this key."""
        with contextlib.suppress(FileNotFoundError):
            return bool(self.stat())
        return False

    def is_dir(self) -> bool:
        """Returns whether there are objects below this key."""
        return self._listed is None and self.request(
            lambda c: any(c.list(self.key or None, chunk_size=1)) or not self.key
        )

    def exists(self) -> bool:
        """Returns whether this is an object or a folder now."""
        fresh = self / "."
        return fresh.is_file() or fresh.is_dir()

    def iterdir(self) -> Iterator[BucketPath]:
        """Yields the folder's objects and folders, sorted; nothing if it is missing."""
        listing = self.request(lambda c: c.list_with_delimiter(self.key or None))
        entries = {x["path"]: _to_stat(x) for x in listing["objects"]}
        return self._to_paths(entries | dict.fromkeys(listing["common_prefixes"]))

    def rglob(self, pattern: str) -> Iterator[BucketPath]:
        """Yields the objects and folders at any depth that match a pattern."""
        return self.glob(f"**/{pattern}")

    def glob(self, pattern: str) -> Iterator[BucketPath]:
        """Yields the objects and folders that match a relative pattern, sorted."""
        first, *rest = PurePosixPath(pattern).parts
        if rest and not re.search(r"[*?\[]", first):
            return (self / first).glob("/".join(rest))
        paths = self._walk() if rest or first == "**" else self.iterdir()
        return (p for p in paths if p.relative_to(self).full_match(pattern))

    def list_objects(self) -> list[BucketPath]:
        """Returns the objects at any depth below this key, sorted, from one listing."""
        objects = self.request(lambda c: c.list(self.key or None).collect())
        folders = _find_folders(x["path"] for x in objects)
        # An empty object may be a folder marker, whose final slash obstore drops.
        files = [x for x in objects if x["size"] or x["path"] not in folders]
        return list(self._to_paths({x["path"]: _to_stat(x) for x in files}))

    def fetch(self) -> BucketPath:
        """Returns this path with the object's content, which one request downloads."""
        is_empty = self._listed is not None and not self._listed.st_size
        content = b"" if is_empty else self.read_bytes()
        return dataclasses.replace(self, _content=content)

    def read_bytes(self) -> bytes:
        """Returns the object's content."""
        try:
            return self.request(lambda c: c.get(self.key).bytes().to_bytes())
        except clients.TranscodedError:
            with clients.download_transcoded(self.bucket, self.key) as file:
                return file.read()

    def read_text(self, encoding: str = "utf-8", errors: str | None = None) -> str:
        """Returns the object's content, decoded with universal newlines."""
        return io.TextIOWrapper(io.BytesIO(self.read_bytes()), encoding, errors).read()

    def open(self, mode: str = "r", encoding: str = "utf-8", **text: Any) -> Any:
        """Opens the object for reading by ranges; the file is seekable."""
        if mode not in ("r", "rt", "rb"):
            raise ValueError(f"cannot open {self} with mode {mode!r}; use write_bytes")
        if self._content is not None:
            file = io.BytesIO(self._content)
        else:
            try:
                file = io.BufferedReader(_RangeReader(self))
            except clients.TranscodedError:
                file = clients.download_transcoded(self.bucket, self.key)
        return file if mode == "rb" else io.TextIOWrapper(file, encoding, **text)

    def mkdir(self, parents: bool = False, exist_ok: bool = False) -> None:
        """Does nothing: a folder appears with its first object."""

    def unlink(self, missing_ok: bool = False) -> None:
        """Deletes the object. A missing one is no error, as S3 does not report it."""
        with contextlib.suppress(FileNotFoundError):
            self.request(lambda c: c.delete(self.key))

    def _walk(self) -> Iterator[BucketPath]:
        objects = self.request(lambda c: c.list(self.key or None).collect())
        # An empty object may be a folder marker, whose final slash obstore drops.
        entries = {x["path"]: _to_stat(x) if x["size"] else None for x in objects}
        return self._to_paths(entries | dict.fromkeys(_find_folders(entries)))

    def _to_paths(self, entries: dict[str, Any]) -> Iterator[BucketPath]:
        return (
            BucketPath(self.scheme, self.bucket, key, entries[key])
            for key in sorted(entries)
            if len(key) > len(self.key)
        )


AnyPath = Path | BucketPath


def as_path(path: str | os.PathLike | BucketPath) -> AnyPath:
    """Returns a `BucketPath` for an `s3://` or `gs://` URL, and otherwise a `Path`.

    A local path is normalized; see `normalize_path`.

    Raises:
        ConfigError: the URL has another scheme, or no valid bucket name.
    """
    if isinstance(path, BucketPath):
        return path
    if not is_url(path):
        return normalize_path(path)
    scheme, _, rest = str(path).strip().partition(":")
    bucket, _, key = rest.lstrip("/").partition("/")
    if "@" in bucket:
        raise ConfigError(
            f"a {scheme}:// URL must not contain credentials; set them in the "
            "environment"
        )
    if scheme.lower() not in _SCHEMES:
        raise ConfigError(
            f"{path}: {scheme}:// is not supported; use a local path, s3://BUCKET/PATH "
            "(with AWS_ENDPOINT_URL for providers other than AWS) or gs://BUCKET/PATH"
        )
    if not re.fullmatch(r"[A-Za-z0-9][\w.-]*", bucket, re.ASCII):
        raise ConfigError(
            f"{path} has no valid bucket name; write {scheme}://BUCKET/PATH"
        )
    if re.search(r"[\x00-\x1f\x7f]", key):
        raise ConfigError(f"{str(path)!r} contains a control character; remove it")
    return BucketPath(_SCHEMES[scheme.lower()], bucket) / key


def _to_stat(meta: dict[str, Any]) -> ObjectStat:
    # HEAD reports whole seconds, and a listing milliseconds.
    seconds = int(meta["last_modified"].timestamp())
    return ObjectStat(meta["size"], seconds * 10**9, (meta["e_tag"] or "").strip('"'))


def _find_folders(keys: Iterable[str]) -> set[str]:
    return {str(folder) for key in keys for folder in PurePosixPath(key).parents[:-1]}


class _RangeReader(io.RawIOBase):
    """Reads one version of an object; the read-ahead grows while reads are in order."""

    def __init__(self, path: BucketPath) -> None:
        self.name = str(path)
        self._path = path
        self._stat = _to_stat(path.request(lambda c: c.head(path.key)))
        self._position = 0
        self._start = 0
        self._block = memoryview(b"")

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        position = offset + (0, self._position, self._stat.st_size)[whence]
        if position < 0:
            raise OSError(f"cannot seek before the start of {self.name}")
        self._position = position
        return position

    def readall(self) -> bytes:
        return self.read(max(self._stat.st_size - self._position, 0)) or b""

    def readinto(self, buffer: Any) -> int:
        size = min(len(buffer), self._stat.st_size - self._position)
        if size <= 0:
            return 0
        offset = self._position - self._start
        head = self._block[offset : offset + size] if offset >= 0 else b""
        buffer[: len(head)] = head
        if missing := size - len(head):
            in_order = offset + len(head) == len(self._block)
            ahead = min(4 * len(self._block), _MAX_READ) if in_order else 0
            self._fetch(self._position + len(head), max(missing, ahead, _MIN_READ))
            buffer[len(head) : size] = self._block[:missing]
        self._position += size
        return size

    def _fetch(self, start: int, size: int) -> None:
        options: dict[str, Any] = {
            "range": (start, min(start + size, self._stat.st_size))
        }
        if self._stat.etag:
            options["if_match"] = f'"{self._stat.etag}"'
        key = self._path.key
        block = self._path.request(lambda c: c.get(key, options=options).bytes())
        self._start = start
        self._block = memoryview(block)
