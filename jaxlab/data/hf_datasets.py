"""Finds the files of Hugging Face datasets: saved folders, and names on the Hub.

A Hub dataset is named `OWNER/NAME[@REVISION][:CONFIG[:SPLIT]]`. The library `datasets`
builds it once for each commit, and from then on it is read like any saved folder.
"""

import hashlib
import importlib
import importlib.util
import json
import os
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from jaxlab import storage
from jaxlab.data import hub
from jaxlab.data.splits import split_from_name
from jaxlab.errors import UserError, format_missing_extra
from jaxlab.storage import AnyPath
from jaxlab.system import logs

logger = logs.get_logger(__name__)

_INFO = "dataset_info.json"
_SPLITS = "dataset_dict.json"
_STATE = "state.json"
_SYNTAX = "OWNER/NAME[@REVISION][:CONFIG[:SPLIT]]"


def select_files(root: AnyPath, files: Sequence[AnyPath], whole: bool) -> list[AnyPath]:
    """Removes the files that are in a dataset's folder, but not part of the dataset.

    Such files are the cached results of `map`, `filter` and `shuffle`, the shards and
    splits of an earlier dataset that was saved to the same folder, and the dataset card
    (`README.md`) in a copy of a Hub repository.

    Args:
        root: the folder that contains all `files`.
        files: the files of a folder, or the matches of a glob.
        whole: True if `files` is a whole folder, which must hold every shard of its
            datasets. False for a glob, which may select only some shards.

    Raises:
        UserError: a dataset is incomplete, or its layout is unknown.
    """
    folders = {file.parent for file in files if file.suffix == ".arrow"}
    folders |= {folder.parent for folder in folders if folder != root}
    kept = list(files)
    card = root / "README.md"
    if len(kept) > 1 and card in kept and _is_card(card):
        kept.remove(card)
    for folder in sorted(folders, key=str):  # a dataset precedes its subfolders
        prefix = str(folder / "_")[:-1]  # with a separator at the end, or "" for "."
        inside = {file for file in kept if str(file).startswith(prefix)}
        shards = _list_shards(folder) if inside else None
        if shards is not None:
            missing = sorted(map(str, shards - inside))
            if whole and missing:
                raise UserError(f"{missing[0]} is missing: copy or save {folder} again")
            kept = [file for file in kept if file in shards or file not in inside]
        elif (folder / _INFO).is_file():  # the cache of `load_dataset`
            derived = {file for file in inside if file.name.startswith("cache-")}
            kept = [file for file in kept if file not in derived]
    if not kept and not whole:
        return list(files)  # the glob asks for nothing but such files, so use them
    return kept


def _is_card(file: AnyPath) -> bool:
    """Returns whether a README starts with the metadata that `push_to_hub` writes."""
    metadata = file.read_bytes().partition(b"\n---")[0]
    return bool(re.match(rb"---.*\n(dataset_info|configs):", metadata, re.DOTALL))


def _list_shards(folder: AnyPath) -> set[AnyPath] | None:
    """Returns the Arrow files of a folder from `save_to_disk`; None for any other."""
    try:
        if (folder / _SPLITS).is_file():
            splits = json.loads((folder / _SPLITS).read_bytes())["splits"]
            return {x for split in splits for x in _list_split(folder / split)}
        if (folder / _STATE).is_file():
            if b'"_fingerprint"' in (folder / _STATE).read_bytes():
                return _list_split(folder)
            if (folder / _INFO).is_file():  # truncated, or written by another tool
                return _list_split(folder) or None
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise UserError(
            f"the saved dataset {folder} is corrupt or has an unknown layout"
            f" ({error!r}): save it again with the library of the extra datasets"
        ) from None
    return None


def _list_split(folder: AnyPath) -> set[AnyPath]:
    state = json.loads((folder / _STATE).read_bytes())
    if state.get("_indices_data_files"):  # written by datasets 1.x; later ones skip it
        raise ValueError("its rows are selected by an index file")
    return {folder / shard["filename"] for shard in state["_data_files"]}


def is_hub_dataset(corpus: str) -> bool:
    """Returns whether `corpus` has the form of a Hub name and is not a path."""
    name = corpus.partition(":")[0]
    if name != corpus and "@" not in name:
        # A `:CONFIG` suffix shows that this is no mistyped path. `is_hub_name` draws
        # that conclusion only from a revision, so add one.
        name += "@main"
    return not os.path.lexists(corpus) and hub.is_hub_name(name, "dataset")


def fetch_dataset(corpus: str) -> tuple[Path, str]:
    """Returns a Hub dataset's saved folder and commit, downloading it if necessary.

    Raises:
        UserError: the dataset, its config or its split is missing or unreachable.
    """
    from huggingface_hub import constants

    if importlib.util.find_spec("datasets") is None:
        extra = format_missing_extra("a dataset on the Hub", "datasets")
        raise UserError(f'no corpus "{corpus}": it is not a file or folder; {extra}')
    repository, config, split = [*corpus.split(":", 2), "", ""][:3]
    name, _, revision = repository.partition("@")
    commit = hub.resolve_dataset(name, revision or "main")
    digest = hashlib.sha256(f"{commit}:{config}:{split}".encode()).hexdigest()[:16]
    folder = Path(constants.HF_ASSETS_CACHE, "jaxlab", name.replace("/", "--"), digest)
    if folder.is_dir():
        return folder, commit
    hub.check_dataset_access(name, commit)
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with storage.locked_file(folder.with_suffix(".lock")):
            if not folder.is_dir():
                _build_dataset(folder, name, commit, config, split)
    except Exception as error:  # each of the library's formats raises its own types
        reason = re.sub(r"\s+", " ", str(error.__cause__ or error))
        reason = reason.partition(" Example of usage")[0][:400].rstrip(".")
        if isinstance(error, ValueError | UserError):  # a wrong config or split
            reason += f"; a name has the form {_SYNTAX}"
        raise UserError(f"cannot load the dataset {corpus}: {reason}") from error
    return folder, commit


def _build_dataset(
    folder: Path, name: str, commit: str, config: str, split: str
) -> None:
    """Downloads a dataset, and saves it atomically as `folder`."""
    datasets = importlib.import_module("datasets")
    with tempfile.TemporaryDirectory(
        dir=folder.parent, ignore_cleanup_errors=True
    ) as work:
        # The cache is a new folder: after a failed request, `datasets` would return
        # another commit's records from its usual cache.
        dataset = datasets.load_dataset(
            name,
            config or None,
            split=split or None,
            revision=commit,
            cache_dir=work,
            trust_remote_code=False,  # `datasets` 3 can run a repository's script
        )
        if not split and len(dataset) > 1:
            _drop_other_splits(dataset, name)
        dataset.save_to_disk(f"{work}/saved")
        Path(work, "saved").replace(folder)


def _drop_other_splits(splits: dict[str, Any], name: str) -> None:
    """Keeps the split `train`, and those for validation and testing."""
    if "train" not in splits:
        raise UserError(f"it has no split train, so name one of {', '.join(splits)}")
    for split in sorted(splits.keys() - {"train"}):
        if split_from_name(f"{split}.arrow") not in ("eval", "test"):
            logger.warning(f"warning: the split {split} of {name} is not used")
            del splits[split]
