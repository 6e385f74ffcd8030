"""Clients of S3 and Google Cloud Storage: retries and one-line errors.

obstore repeats a request after a connection error, a timeout, 429 or 5xx, with
exponential backoff and jitter; this module repeats the operations that obstore gives
up on. A bucket that has answered once gets `RETRY_SECONDS` to come back; one that never
has is probably misspelled, and gets `CONNECT_SECONDS`.
"""

import errno
import os
import random
import re
import shutil
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from typing import IO, Any

from jaxlab.errors import ConfigError, UserError, format_missing_extra
from jaxlab.storage.providers import CredentialsError, open_provider

CONNECT_SECONDS = 10.0
RETRY_SECONDS = 240.0
"""Below five minutes, since a retried request keeps its signature."""
STALL_SECONDS = 100.0
"""The silence after which a reply counts as lost."""

_CREDENTIALS = {
    "s3": "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE",
    "gs": "set GOOGLE_APPLICATION_CREDENTIALS, or run `gcloud auth "
    "application-default login`",
}
_MAX_REPEATS = 8
_REJECTED = re.compile(r"status code: 40[013]|lacked")
"""Replies to expired keys; the one to a HEAD request has no error code."""
_REPEATABLE = re.compile(
    r"status code: 408|<Code>(RequestTimeout|IncompleteBody|BadDigest|OperationAborted"
    r"|ConditionalRequestConflict|NoSuchUpload)<"
)
"""Client errors that a repeat cures; the last follows a lost reply to a completion."""
_TRANSCODED = re.compile(r"GCS error: (Content-Length|ETag) Header missing")
_clients: dict[tuple, _Connection] = {}


class StorageError(UserError):
    """A bucket is missing, unreachable or denies access."""


class ConflictError(StorageError):
    """The condition of a request did not hold: someone else changed the object."""


class RangeError(StorageError):
    """A range starts after the end of the object."""


class TranscodedError(StorageError):
    """Cloud Storage decompresses the object as it serves it, which obstore rejects."""


def request[T](scheme: str, bucket: str, key: str, call: Callable[[Any], T]) -> T:
    """Returns `call(client)`, which must be safe to repeat; `key` is for messages."""
    connection = _connect(scheme, bucket, key)
    url = f"{scheme}://{bucket}/{key}"
    from obstore import exceptions

    try:
        return connection.run(call)
    except FileNotFoundError:
        raise FileNotFoundError(errno.ENOENT, "No such object", url) from None
    except exceptions.AlreadyExistsError, exceptions.PreconditionError:
        raise ConflictError(f"another process has changed {url}; rerun") from None
    except (exceptions.BaseError, CredentialsError) as error:
        if "status code: 416" in str(error):
            raise RangeError(f"{url} is shorter than expected") from None
        raise _explain(error, scheme, bucket, url) from None


def download_transcoded(bucket: str, key: str) -> IO[bytes]:
    """Returns a temporary copy of an object that raises `TranscodedError`."""
    from http.client import HTTPException
    from urllib.error import HTTPError
    from urllib.parse import quote
    from urllib.request import Request, urlopen

    settings = _connect("gs", bucket, key).provider()
    server = settings.get("base_url", "https://storage.googleapis.com")
    get = Request(f"{server}/{bucket}/{quote(key)}")
    if token := settings.get("bearer_token"):
        get.add_unredirected_header("Authorization", f"Bearer {token}")
    copy = tempfile.TemporaryFile()
    try:
        with urlopen(get, timeout=STALL_SECONDS) as reply:
            shutil.copyfileobj(reply, copy)
    except (OSError, HTTPException) as error:
        copy.close()
        if isinstance(error, HTTPError):
            error.close()
        raise StorageError(f"cannot download gs://{bucket}/{key}: {error}") from None
    copy.seek(0)
    return copy


class _Connection:
    """A bucket's client, which is replaced whenever the credentials change."""

    def __init__(self, scheme: str, bucket: str) -> None:
        self.has_answered = False
        self._bucket = scheme, bucket
        self.provider = open_provider(scheme, bucket)
        self._cached: tuple[Any, Any] = None, None

    def run[T](self, call: Callable[[Any], T]) -> T:
        """Returns `call(client)`; repeats it after a fault, or with renewed keys."""
        from obstore.exceptions import BaseError

        seconds = RETRY_SECONDS if self.has_answered else CONNECT_SECONDS
        start = time.monotonic()
        repeat = 0
        while True:
            try:
                return self._call_with_renewal(call, seconds)
            except (BaseError, FileNotFoundError, CredentialsError) as error:
                late = time.monotonic() - start > seconds
                if repeat == _MAX_REPEATS or not self._is_transient(
                    error, late, repeat
                ):
                    raise
            time.sleep(random.SystemRandom().uniform(0.05, 0.1) * 2**repeat)
            repeat += 1

    def _call_with_renewal[T](self, call: Callable[[Any], T], seconds: float) -> T:
        from obstore.exceptions import BaseError

        settings = self.provider()
        try:
            return call(self._get_client(settings, seconds))
        except BaseError as error:
            if _REPEATABLE.search(str(error)) or not _REJECTED.search(str(error)):
                raise
            self.provider = open_provider(*self._bucket)  # keys in a file have no date
            if (renewed := self.provider()) == settings:
                raise
        return call(self._get_client(renewed, seconds))

    def _is_transient(self, error: Exception, late: bool, repeat: int) -> bool:
        from obstore.exceptions import GenericError

        text = str(error)
        if isinstance(error, CredentialsError):
            return self.has_answered and not late
        if _TRANSCODED.search(text):
            return False
        if _REPEATABLE.search(text):
            return True
        if re.search(r"(?s)performing HEAD .*status code: 400", text):
            return repeat < 3  # it has no error code, so it may be one of those
        if late:  # a single stalled reply uses up `CONNECT_SECONDS`
            return not (self.has_answered or repeat) and "TimedOut" in text
        # obstore does not repeat a listing or a conditional put that breaks off midway.
        is_final = re.search(
            r"status code: [34]\d\d|configured region|AccessDenied", text
        )
        return isinstance(error, GenericError) and not is_final

    def _get_client(self, settings: dict[str, Any], seconds: float) -> Any:
        key, client = self._cached
        if key != (settings, seconds):
            client = _create_client(*self._bucket, dict(settings), seconds)
            self._cached = (settings, seconds), client
        return client


def _connect(scheme: str, bucket: str, key: str) -> _Connection:
    """Returns this process's connection; checks on first use that the bucket exists."""
    names = "AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_PROFILE"
    names += ("STORAGE_EMULATOR_HOST",)
    identity = os.getpid(), scheme, bucket, *map(os.environ.get, names)
    if identity in _clients:
        return _clients[identity]
    url = f"{scheme}://{bucket}"
    try:
        from obstore import exceptions

        connection = _Connection(scheme, bucket)
    except ImportError:
        raise ConfigError(format_missing_extra(f"{scheme}://", "buckets")) from None
    except CredentialsError as error:
        raise _explain(error, scheme, bucket, url) from None
    try:
        connection.run(lambda c: next(iter(c.list(key or None, chunk_size=1)), None))
    except CredentialsError as error:
        raise _explain(error, scheme, bucket, url) from None
    except (exceptions.BaseError, FileNotFoundError, ValueError) as error:
        if "AccessDenied" not in str(error):  # reading may be allowed without listing
            raise _explain(error, scheme, bucket, url) from None
    connection.has_answered = True
    return _clients.setdefault(identity, connection)


def _create_client(
    scheme: str, bucket: str, settings: dict[str, Any], retry_seconds: float
) -> Any:
    from obstore import store

    endpoint = settings.get("endpoint") or settings.get("base_url") or ""
    options: Any = {
        "allow_http": endpoint.startswith("http://"),
        # A transfer may take long, as long as it does not stall.
        "timeout": timedelta(days=1),
        "read_timeout": timedelta(seconds=min(retry_seconds, STALL_SECONDS)),
    }
    if certificates := settings.pop("root_certificate", None):
        options["root_certificate"] = certificates
    if scheme == "s3":  # the endpoint includes the bucket, in either addressing style
        settings.update(aws_endpoint_url_s3=endpoint, virtual_hosted_style_request=True)
    return (store.S3Store if scheme == "s3" else store.GCSStore)(
        bucket,
        client_options=options,
        retry_config={
            "max_retries": 1000,
            "retry_timeout": timedelta(seconds=retry_seconds),
            "backoff": {"max_backoff": timedelta(seconds=5)},
        },
        **settings,
    )


def _explain(error: Exception, scheme: str, bucket: str, url: str) -> StorageError:
    """Turns obstore's error, which has many lines, into a cause and a remedy."""
    text = str(error).partition("Debug source")[0]
    status = re.search(r"status code: (\d+[\w ]*)", text)
    code = re.search(r"<Code>(\w+)</Code>", text) or status
    last_clause = " ".join(text.split()).rpartition(" - ")[2][:300]
    cause = code[1].strip() if code else last_clause
    endpoint = ", AWS_ENDPOINT_URL" if scheme == "s3" else ""
    if _TRANSCODED.search(text):
        return TranscodedError(
            f"{url} is stored with Content-Encoding: gzip, so it cannot be read in "
            "ranges; upload it again without that encoding"
        )
    if odd_key := re.search(r'(?s)invalid path: .*?Path "(.*?)"', text):
        message = (
            f"cannot list {url}: the key {odd_key[1]!r} has a control character, or "
            "an empty, . or .. part; rename or delete that object"
        )
    elif "NoSuchBucket" in text or isinstance(error, FileNotFoundError):
        message = (
            f"there is no bucket {scheme}://{bucket}; create it, or check its name"
        )
    elif isinstance(error, CredentialsError):
        message = f"no credentials for {url} ({cause}); {_CREDENTIALS[scheme]}"
    elif re.search("configured region|PermanentRedirect|HeaderMalformed", text):
        message = f"{url} is in another region; set AWS_REGION to the bucket's"
    elif re.search(r"status code: 40[13]|ExpiredToken|lacked", text):
        message = (
            f"access to {url} is denied ({cause}); check the bucket's permissions, and "
            + _CREDENTIALS[scheme]
        )
    else:
        message = (
            f"cannot reach {url}: {cause}; check the URL{endpoint} and the network"
        )
    return StorageError(message)
