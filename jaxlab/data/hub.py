"""Finds the files of a model: in a folder, in a bucket, or on the Hugging Face Hub.

A Hub model is named `OWNER/NAME` or `OWNER/NAME@REVISION`. `huggingface_hub` downloads
it, so its cache and its environment variables apply (`HF_HOME`, `HF_TOKEN`,
`HF_HUB_OFFLINE`, `HF_ENDPOINT`).
"""

import contextlib
import functools
import json
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.errors import ConfigError, UserError
from jaxlab.storage import AnyPath, as_path, is_url
from jaxlab.system.files import absolute_path
from jaxlab.system.logs import get_logger

log = get_logger(__name__)

CONFIG = ("config.json", "generation_config.json")
TOKENIZER = (
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.*",
    "additional_chat_templates/*.jinja",
)
PROCESSOR = ("*processor_config.json",)
"""The image and video preprocessing of a vision-language model."""
WEIGHTS = ("model.safetensors", "model.safetensors.index.json")
"""The index brings the shards that it names."""

_NAME = re.compile(r"(\w[\w.-]*/\w[\w.-]*)(?:@(\S+))?", re.ASCII)
_COMMIT = re.compile(r"[0-9a-f]{40}")
_CACHED_TIMEOUT_S = 3  # the wait for the Hub if the cache can serve instead
_OUTAGE_S = 60  # after a timeout, the Hub counts as unavailable for this long
_outage_ends: dict[tuple[str, float], float] = {}  # by endpoint and timeout


class Source(NamedTuple):
    """The location of a model's files."""

    folder: AnyPath
    """The folder or URL as it was given, or the snapshot in the Hub's cache."""
    name: str | None = None
    """`OWNER/NAME`, for a Hub model."""
    revision: str | None = None
    """The commit hash, for a Hub model."""

    @property
    def spec(self) -> str:
        """Text that `resolve` maps to the same files, from any working directory."""
        if self.name is not None:
            return f"{self.name}@{self.revision}"
        text = str(self.folder)
        return text if is_url(text) else str(absolute_path(text))


def is_hub_name(text: str | AnyPath, kind: str = "model") -> bool:
    """Returns whether `text` names a Hub model rather than a path; uses no network.

    An existing path wins. `runs/typo` is a path too if `runs` is a folder, unless it
    has a revision or the Hub's cache holds such a `kind`: "model" or "dataset".
    """
    match = _NAME.fullmatch(str(text))
    if match is None or os.path.lexists(match[0]) or match[1].endswith(".json"):
        return False
    if match[2] or not os.path.isdir(os.path.dirname(match[1])):
        return True
    return _cache_folder(match[1], kind).is_dir()


def resolve(
    name_or_path: str | AnyPath,
    revision: str | None = None,
    files: tuple[str, ...] = CONFIG,
) -> Source:
    """Locates a model, and downloads `files` of a Hub model unless they are cached.

    A process looks up a branch or tag once, so all its calls get the same commit.

    Args:
        name_or_path: `OWNER/NAME[@REVISION]`, or a path or URL, which need not exist.
        revision: a Hub model's branch, tag or commit hash; None: main.
        files: patterns, such as `CONFIG + WEIGHTS`; the model need not have them all.

    Raises:
        UserError: the model is missing, gated, or neither reachable nor cached.
    """
    text = str(name_or_path)
    match = _NAME.fullmatch(f"{text}@{revision}" if revision else text)
    if match is None or os.path.lexists(text) or not is_hub_name(match[0]):
        if revision:
            raise ConfigError(
                f"revision {revision} applies to a Hub model (OWNER/NAME), but {text} "
                "is a path; remove the revision"
            )
        return Source(as_path(text))
    name, _, inline = text.partition("@")
    if inline and revision and inline != revision and not _COMMIT.fullmatch(revision):
        raise ConfigError(f"{text} already has a revision; remove revision {revision}")
    revision = revision or inline or "main"
    with _translate_errors(name, revision):
        commit = _find_commit(name, revision, _cache_folder(name))
        folder = _download(name, commit, files)
        if WEIGHTS[1] in files and (shards := _list_shards(folder)):
            _download(name, commit, shards)
    return Source(folder, name, commit)


def resolve_dataset(name: str, revision: str) -> str:
    """Returns the commit hash of a dataset's revision, as `resolve` finds a model's."""
    with _translate_errors(name, revision, "dataset"):
        return _find_commit(name, revision, _cache_folder(name, "dataset"), "dataset")


def check_dataset_access(name: str, commit: str) -> None:
    """Raises `UserError` unless the Hub lists a dataset's files in time."""
    with _translate_errors(name, commit, "dataset"):
        _probe_listing(name, commit, "dataset", is_cached=False)


def _cache_folder(name: str, kind: str = "model") -> Path:
    """Returns a repository's folder in the cache, whose layout is documented."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE, "--".join([f"{kind}s", *name.split("/")]))


def _request_in_time(request: Callable[[], Any], is_cached: bool) -> Any:
    """Returns a request's result, or raises `httpx.TimeoutException`.

    It runs in a thread, because several calls of `huggingface_hub` have no timeout, and
    none covers name resolution or a reply that trickles in.
    """
    from huggingface_hub import constants
    from huggingface_hub.utils import httpx

    timeout = constants.HF_HUB_ETAG_TIMEOUT
    future = Future()
    if is_cached and "HF_HUB_ETAG_TIMEOUT" not in os.environ:
        timeout = min(timeout, _CACHED_TIMEOUT_S)

    def run() -> None:
        try:
            future.set_result(request())
        except Exception as error:
            future.set_exception(error)

    key = constants.ENDPOINT, timeout
    if not is_cached or time.monotonic() >= _outage_ends.get(key, 0):
        threading.Thread(target=run, name="jaxlab-hub", daemon=True).start()
        with contextlib.suppress(TimeoutError):
            return future.result(timeout)
        _outage_ends[key] = time.monotonic() + _OUTAGE_S
    raise httpx.TimeoutException(f"no reply from the Hub within {timeout:g} s")


def _probe_listing(name: str, commit: str, kind: str, is_cached: bool) -> None:
    """Requests the start of the file list, for which a download would wait forever."""
    from huggingface_hub import constants, utils

    def request() -> None:  # `list_repo_tree` would keep retrying after the deadline
        url = f"{constants.ENDPOINT}/api/{kind}s/{name}/tree/{commit}"
        headers = utils.build_hf_headers()
        timeout = _OUTAGE_S
        response = utils.get_session().get(url, headers=headers, timeout=timeout)
        utils.hf_raise_for_status(response)

    _request_in_time(request, is_cached)


@functools.cache
def _find_commit(name: str, revision: str, cache: Path, kind: str = "model") -> str:
    """Returns a revision's commit hash; the cached one if the Hub does not answer."""
    if _COMMIT.fullmatch(revision):
        return revision
    from huggingface_hub import HfApi, errors
    from huggingface_hub.utils import httpx

    api = HfApi()
    cached = None
    where: dict[str, Any] = {"revision": revision, "repo_type": kind}
    look_up = functools.partial(api.resolve_revision, name, **where)
    describe = functools.partial(api.repo_info, name, timeout=_OUTAGE_S, **where)
    with contextlib.suppress(errors.RevisionResolutionError):
        cached = look_up(local_files_only=True).resolved
    try:
        if _request_in_time(describe, cached is not None).sha == cached and cached:
            return cached
        return _request_in_time(look_up, False).resolved  # updates the cache
    except errors.RevisionNotFoundError:
        raise
    except (httpx.HTTPError, errors.OfflineModeIsEnabled) as error:
        if cached is None:
            raise
        if not isinstance(error, errors.OfflineModeIsEnabled):
            log.warning("using the cached %s: %s", name, _first_line(error))
        return cached


def _download(name: str, commit: str, files: tuple[str, ...]) -> Path:
    """Returns a commit's snapshot folder, once it holds the files that match."""
    from huggingface_hub import errors, get_cached_repo_tree, snapshot_download
    from huggingface_hub.utils import httpx

    fetch = functools.partial(
        snapshot_download, name, revision=commit, allow_patterns=list(files)
    )
    cached = None
    with contextlib.suppress(
        errors.CachedRepoTreeNotFoundError, errors.LocalEntryNotFoundError
    ):
        cached = Path(str(fetch(local_files_only=True)))
        # Only with the commit's file list can the cache prove that it is complete.
        get_cached_repo_tree(name, revision=commit)
        return cached
    has_files = cached is not None and any(any(cached.glob(x)) for x in files)
    try:
        _probe_listing(name, commit, "model", has_files)
    except (httpx.HTTPError, errors.OfflineModeIsEnabled) as error:
        if cached is None:
            raise
        if not has_files and not isinstance(error, errors.OfflineModeIsEnabled):
            log.warning("the cached %s may lack files: %s", name, _first_line(error))
        return cached
    return Path(str(fetch()))


def _list_shards(folder: Path) -> tuple[str, ...]:
    """Returns the files that a weight index names; the loader reports a bad index."""
    single, index = (folder / name for name in WEIGHTS)
    with contextlib.suppress(
        OSError, ValueError, LookupError, AttributeError, TypeError
    ):
        if not single.exists():
            names = {*json.loads(index.read_bytes())["weight_map"].values()}
            return tuple(sorted(x for x in names if x.endswith(".safetensors")))
    return ()


@contextlib.contextmanager
def _translate_errors(name: str, revision: str, kind: str = "model") -> Iterator[None]:
    """Turns the errors of `huggingface_hub` into one-line `UserError`s."""
    from huggingface_hub import errors
    from huggingface_hub.utils import httpx

    try:
        yield
    except errors.HFValidationError:
        raise UserError(f"there is no folder {name}, nor is it a Hub name") from None
    except (httpx.HTTPError, OSError, errors.RevisionResolutionError) as error:
        raise UserError(_explain_error(error, name, revision, kind)) from error


def _explain_error(error: BaseException, name: str, revision: str, kind: str) -> str:
    from huggingface_hub import constants, errors
    from huggingface_hub.utils import httpx

    if isinstance(
        error, errors.LocalEntryNotFoundError | errors.RevisionResolutionError
    ):
        error = error.__cause__ or error
    login = "log in with `hf auth login` or set HF_TOKEN"
    page = f"{constants.ENDPOINT}/{'datasets/' if kind == 'dataset' else ''}{name}"
    status = (
        error.response.status_code if isinstance(error, errors.HfHubHTTPError) else 0
    )
    if isinstance(error, errors.GatedRepoError):
        return f"{name} is a gated {kind}: request access at {page}, then {login}"
    if isinstance(error, errors.RevisionNotFoundError):
        return (
            f"{name} has no revision {revision}; see {page} for its branches and tags"
        )
    if isinstance(error, errors.RepositoryNotFoundError) or status == 404:
        return (
            f"there is no folder {name}, and no such {kind} on the Hugging Face Hub; "
            f"check the spelling, or for a private {kind} {login}"
        )
    if status in (401, 403):
        return (
            f"there is no folder {name}, and the Hugging Face Hub denies access to it "
            f"(HTTP {status}); {login}, with a valid token that may read this {kind}"
        )
    missing = (
        f"there is no folder {name}, and the Hub's cache lacks files of this {kind}"
    )
    if isinstance(error, errors.OfflineModeIsEnabled):
        return (
            f"{missing} at revision {revision}; unset HF_HUB_OFFLINE to download them"
        )
    if isinstance(error, httpx.HTTPError):
        return (
            f"{missing}; {constants.ENDPOINT} failed ({_first_line(error)}): check the "
            "network and try again"
        )
    return (
        f"cannot download {name} to {constants.HF_HUB_CACHE}: {_first_line(error)}; "
        "try again, or set HF_HOME to another folder"
    )


def _first_line(error: BaseException) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__
