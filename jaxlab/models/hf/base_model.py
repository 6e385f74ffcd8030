"""The model that a run starts from: its identity, settings and vocabulary."""

import dataclasses
import os
from pathlib import Path
from typing import Any, NamedTuple

from jaxlab.data import hub
from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.architectures import MULTIMODAL_TEXT_DEFAULTS
from jaxlab.models.hf.config import (
    get_eos_ids,
    get_text_config,
    is_checkpoint,
    read_optional_json,
)
from jaxlab.models.hf.loader import list_weight_files
from jaxlab.models.hf.tensor_files import fingerprint_files
from jaxlab.storage import AnyPath, as_path
from jaxlab.system.files import absolute_path

RECORD = "base.json"
"""The file in a run folder that holds the result of `describe_base`."""


class BaseModel(NamedTuple):
    """A run's base model, as far as it is known."""

    name: str | None = None
    """`OWNER/NAME`, for a Hub model."""
    revision: str | None = None
    path: str | None = None
    """The absolute path or URL of any other model."""
    config: dict[str, Any] = {}
    """The model's config.json; a jaxlab run passes on that of its own base."""
    generation_config: dict[str, Any] = {}
    missing: bool = False
    """Whether an old run's base model could not be found."""

    @property
    def spec(self) -> str:
        """The Hub name with its commit, or the path; "" if there is no base model."""
        return f"{self.name}@{self.revision}" if self.name else self.path or ""

    @property
    def multimodal_architecture(self) -> str | None:
        """The model's class in transformers, if it has more than a language model."""
        name, *_ = self.config.get("architectures") or [""]
        return name if name in MULTIMODAL_TEXT_DEFAULTS else None

    @property
    def context(self) -> int:
        """The maximum sequence length; 0 if it is unknown."""
        text_config = get_text_config(self.config, Path("config.json"))
        return text_config.get("max_position_embeddings") or 0

    @property
    def stop_ids(self) -> list[int]:
        """The tokens that end a generated text."""
        return get_eos_ids(self.generation_config) or get_eos_ids(self.config)


def describe_base(name_or_path: str | AnyPath) -> dict[str, Any]:
    """Returns a model's `BaseModel` as JSON, for a run to store as `RECORD`."""
    fields = inspect_model(name_or_path)._asdict()
    del fields["missing"]
    return {"format": 1, **fields}


def inspect_model(name_or_path: str | AnyPath) -> BaseModel:
    """Reads the identity and settings of a checkpoint or a run; no weights."""
    source = hub.resolve(name_or_path)
    if is_checkpoint(source.folder):
        config, generation = (read_optional_json(source.folder / x) for x in hub.CONFIG)
    else:
        inherited = _read_record(source.folder) or BaseModel()
        config = inherited.config
        generation = inherited.generation_config
    path = None if source.name else source.spec
    return BaseModel(source.name, source.revision, path, config, generation)


def read_base(
    folder: str | AnyPath, init_path: str | None, out: str, moved_to: str | None = None
) -> BaseModel:
    """Returns the base model of the run in `folder`.

    Runs of 0.2.0 and earlier have no `RECORD`. Their model is read from `init_path`, if
    it is still there. `out` is the run folder as its config names it, and `moved_to`
    the model's new location, if any.
    """
    if init_path is None:
        return BaseModel()
    record = _read_record(as_path(folder))
    if record and moved_to in (None, record.name):
        return record
    if moved_to is not None:
        return inspect_model(moved_to)
    # Both settings were relative to one working directory, which `out` reveals.
    here = os.path.abspath(str(folder))
    ending = os.sep + os.path.normpath(out)
    directories = [here.removesuffix(ending) or os.sep] if here.endswith(ending) else []
    is_in_home = init_path.startswith("~")
    for directory in *directories, "":
        path = absolute_path(init_path if is_in_home else Path(directory, init_path))
        if is_checkpoint(path):
            return inspect_model(path)
    return BaseModel(path=init_path, missing=True)


def find_origin(base: BaseModel) -> BaseModel:
    """Returns the original model behind a base that may itself be a jaxlab run.

    If `base` is a run, this continues with the base that the run has recorded, and so
    on, until it reaches a model that is no run or has no record.
    """
    visited = set()
    while base.path and base.path not in visited and not is_checkpoint(base.path):
        visited.add(base.path)
        base = _read_record(as_path(base.path)) or base
    return base


def _read_record(folder: AnyPath) -> BaseModel | None:
    record = read_optional_json(folder / RECORD)
    fields = {name: record[name] for name in BaseModel._fields if name in record}
    return BaseModel(**fields) if fields else None


def fingerprint_weights(name_or_path: str | AnyPath) -> str:
    """Returns a quick hash of a checkpoint's weight files; "" if it has none."""
    source = hub.resolve(name_or_path, files=hub.WEIGHTS)
    files = sorted(source.folder.glob("*.safetensors"), key=str)
    if files and source.name:  # other programs add their files to the same snapshot
        files = [source.folder / name for name in list_weight_files(source.folder)]
    return fingerprint_files(files) if files else ""


def fit_vocab(model: GPT, tokenizer_vocab: int, requested: int | None = None) -> GPT:
    """Grows a checkpoint's vocabulary, if its tokenizer has more tokens.

    It grows to the tokenizer's size, or to `requested` if that is larger.
    `load_params` initializes the added rows.
    """
    if tokenizer_vocab <= (model.vocab or 0):
        return model
    return dataclasses.replace(model, vocab=max(tokenizer_vocab, requested or 0))
