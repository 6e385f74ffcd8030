"""Finds the files of a model: in a folder, in a bucket, or on the Hugging Face Hub.

A Hub model is named `OWNER/NAME` or `OWNER/NAME@REVISION`. `huggingface_hub` downloads
it, so its cache and its environment variables apply (`HF_HOME`, `HF_TOKEN`,
`HF_HUB_OFFLINE`, `HF_ENDPOINT`).
"""

import contextlib
import fnmatch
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
from jaxlab.system.files import absolute_path, write_text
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
        _request_in_time(lambda: _get(_tree_url(name, commit, "dataset")), False)


def _cache_folder(name: str, kind: str = "model") -> Path:
    """Returns a repository's folder in the cache, whose layout is documented."""
    from huggingface_hub import constants

    cache = Path(constants.HF_HUB_CACHE).resolve()
    return cache / "--".join([f"{kind}s", *name.split("/")])


def _store_if_writable(path: Path, text: str) -> None:
    """Writes a file of a cache atomically; a shared cache may be read-only."""
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_text(path, text)


def _get_network_errors() -> tuple[type[Exception], ...]:
    """Returns the classes of the errors that a request to the Hub can raise."""
    from huggingface_hub import errors

    # Its errors derive from those of its HTTP client, which each major version has
    # replaced: requests, httpx and httpx2.
    ancestors = errors.HfHubHTTPError.__mro__
    client_error = [x for x in ancestors if x.__module__ != "builtins"][-1]
    return client_error, errors.OfflineModeIsEnabled, TimeoutError


def _request_in_time(request: Callable[[], Any], is_cached: bool) -> Any:
    """Returns a request's result, or raises `TimeoutError`.

    It runs in a thread, because several calls of `huggingface_hub` have no timeout, and
    none covers name resolution or a reply that trickles in.
    """
    from huggingface_hub import constants, errors

    if constants.HF_HUB_OFFLINE:
        raise errors.OfflineModeIsEnabled("HF_HUB_OFFLINE is set")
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
    raise TimeoutError(f"no reply from the Hub within {timeout:g} s")


def _tree_url(name: str, commit: str, kind: str = "model") -> str:
    from huggingface_hub import constants

    return f"{constants.ENDPOINT}/api/{kind}s/{name}/tree/{commit}"


def _get(url: str) -> Any:
    """Returns the Hub's response to one GET request, which is not retried."""
    from huggingface_hub import utils

    headers = utils.build_hf_headers()
    response = utils.get_session().get(url, headers=headers, timeout=_OUTAGE_S)
    utils.hf_raise_for_status(response)
    return response


def _fetch_listing(name: str, commit: str) -> list[str]:
    """Returns the paths of a model's files; `list_repo_tree` would keep retrying."""
    paths = []
    url = f"{_tree_url(name, commit)}?recursive=true"
    while url:
        response = _get(url)
        paths += [x["path"] for x in response.json() if x["type"] == "file"]
        url = response.links.get("next", {}).get("url")
    return paths


def _listing_path(name: str, commit: str) -> Path:
    """Returns where a commit's file list is kept, in the cache for other libraries."""
    from huggingface_hub import constants

    model = name.replace("/", "--")
    return Path(constants.HF_ASSETS_CACHE, "jaxlab", model, f"{commit}.json")


def _read_listing(name: str, commit: str) -> list[str] | None:
    """Returns the paths of a model's files, if an earlier download stored them."""
    try:
        return json.loads(_listing_path(name, commit).read_bytes())
    except OSError, ValueError:
        return None


def _is_complete(folder: Path, listing: list[str], patterns: tuple[str, ...]) -> bool:
    """Returns whether a snapshot holds each listed file that matches a pattern."""
    paths = [path for x in patterns for path in fnmatch.filter(listing, x)]
    return all((folder / path).is_file() for path in paths)


@functools.cache
def _find_commit(name: str, revision: str, cache: Path, kind: str = "model") -> str:
    """Returns a revision's commit hash; the cached one if the Hub does not answer."""
    if _COMMIT.fullmatch(revision):
        return revision
    from huggingface_hub import HfApi, errors, utils

    utils.validate_repo_id(name)
    describe = functools.partial(
        HfApi().repo_info, name, revision=revision, repo_type=kind, timeout=_OUTAGE_S
    )
    ref = cache / "refs" / revision
    cached = ref.read_text().strip() if ref.is_file() else None
    try:
        commit = _request_in_time(describe, bool(cached)).sha
    except errors.RevisionNotFoundError:
        raise
    except _get_network_errors() as error:
        if not cached:
            raise
        if not isinstance(error, errors.OfflineModeIsEnabled):
            log.warning("using the cached %s: %s", name, _first_line(error))
        return cached
    if commit != cached:
        _store_if_writable(ref, commit)
    return commit


def _download(name: str, commit: str, files: tuple[str, ...]) -> Path:
    """Returns a commit's snapshot folder, once it holds the files that match."""
    from huggingface_hub import errors, snapshot_download

    # Only the commit's file list can prove that the cache is complete.
    folder = _cache_folder(name) / "snapshots" / commit
    listing = _read_listing(name, commit)
    if listing is not None and _is_complete(folder, listing, files):
        return folder

    fetch = functools.partial(
        snapshot_download, name, revision=commit, allow_patterns=list(files)
    )
    may_be_complete = False
    if listing is None:  # another program may have filled the cache
        with contextlib.suppress(errors.LocalEntryNotFoundError):
            fetch(local_files_only=True)
            may_be_complete = True
    has_files = may_be_complete and any(any(folder.glob(x)) for x in files)

    # This request also shows that the Hub answers: a download would wait forever.
    try:
        paths = _request_in_time(lambda: _fetch_listing(name, commit), has_files)
    except _get_network_errors() as error:
        if not may_be_complete:
            raise
        if not has_files and not isinstance(error, errors.OfflineModeIsEnabled):
            log.warning("the cached %s may lack files: %s", name, _first_line(error))
        return folder
    _store_if_writable(_listing_path(name, commit), json.dumps(paths))

    if not _is_complete(folder, paths, files):
        fetch()
    # If the Hub fails meanwhile, `snapshot_download` can return a partial snapshot.
    if not _is_complete(folder, paths, files):
        raise OSError("the download ended with files missing")
    return folder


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

    try:
        yield
    except errors.HFValidationError:
        raise UserError(f"there is no folder {name}, nor is it a Hub name") from None
    except (OSError, *_get_network_errors()) as error:
        raise UserError(_explain_error(error, name, revision, kind)) from error


def _explain_error(error: BaseException, name: str, revision: str, kind: str) -> str:
    from huggingface_hub import constants, errors

    if isinstance(error, errors.LocalEntryNotFoundError):
        error = error.__cause__ or error
    login = "log in with `hf auth login` or set HF_TOKEN"
    page = f"{constants.ENDPOINT}/{'datasets/' if kind == 'dataset' else ''}{name}"
    response = getattr(error, "response", None)
    status = 0 if response is None else response.status_code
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
            f"(HTTP {status}), as it also does for a {kind} that does not exist; check "
            f"the spelling, or {login}, with a valid token that may read this {kind}"
        )
    missing = (
        f"there is no folder {name}, and the Hub's cache lacks files of this {kind}"
    )
    if isinstance(error, errors.OfflineModeIsEnabled):
        return (
            f"{missing} at revision {revision}; unset HF_HUB_OFFLINE to download them"
        )
    if isinstance(error, _get_network_errors()):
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
