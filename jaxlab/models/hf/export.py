"""Saves a model as a Hugging Face checkpoint."""

import contextlib
import json
import math
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.tree_util import KeyPath

from jaxlab.data.chat import list_stop_ids
from jaxlab.data.tokenizer import Tokenizer, special_id, to_hf_tokenizer
from jaxlab.errors import UserError
from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.config import get_eos_ids, to_hf_config
from jaxlab.models.hf.families import FAMILIES
from jaxlab.models.hf.fused_experts import fuse_experts
from jaxlab.models.hf.tensor_files import LazyTensor
from jaxlab.models.hf.weight_map import TensorMapping, get_tensor_mapping
from jaxlab.storage import AnyPath, BucketPath, as_path, copy_file, remove_tree


def save(
    folder: str | AnyPath,
    model: GPT,
    params: optax.Params,
    tokenizer: Tokenizer | None = None,
    *,
    dtype: Literal["float32", "bfloat16"] = "float32",
    context: int = 2048,
    max_shard_size: int = 5_000_000_000,
    generation: Mapping[str, Any] | None = None,
) -> None:
    """Atomically writes a checkpoint that `transformers` can load.

    Args:
        folder: a new or empty folder, which may be in a bucket.
        model: a resolved config.
        params: its parameters, fully addressable by this process.
        tokenizer: saved as tokenizer.json, if given.
        dtype: dtype of the saved tensors.
        context: the training sequence length, saved as `max_position_embeddings`.
        max_shard_size: maximum file size in bytes; a larger tensor gets its own file.
        generation: entries for generation_config.json, in addition to special token
            ids.

    Raises:
        UserError: transformers has no equivalent architecture, or the folder is not
            empty or not writable.

    Examples:
        >>> import jax
        >>> from jaxlab import config, models
        >>> from jaxlab.models import hf
        >>> sizes = config.GPT(layers=1, width=16, heads=2).resolved(vocab=64)
        >>> hf.save("model", sizes, models.init_params(sizes, jax.random.key(0)))
        >>> hf.is_checkpoint("model")
        True
    """
    with atomic_folder(folder) as staging:
        write_model(
            staging,
            model,
            params,
            tokenizer,
            dtype=dtype,
            context=context,
            max_shard_size=max_shard_size,
        )
        if tokenizer is not None:
            write_tokenizer(staging, tokenizer, generation or {})


def write_model(
    target: Path,
    model: GPT,
    params: optax.Params,
    tokenizer: Tokenizer | None,
    *,
    dtype: str,
    context: int,
    max_shard_size: int,
    preferred: Sequence[str] = (),
) -> None:
    """Writes the weights and config.json into an existing folder.

    See `save` for the arguments, and `to_hf_config` for `preferred`.
    """
    config_json = to_hf_config(model, tokenizer, dtype, context, preferred)
    if tokenizer is not None:
        config_json["bos_token_id"] = special_id(tokenizer, "bos")
    tensors = list_model_tensors(model, params, dtype)
    write_safetensors(target, tensors, dtype, max_shard_size)
    write_json(target / "config.json", config_json)


def write_tokenizer(
    target: Path, tokenizer: Tokenizer, generation: Mapping[str, Any]
) -> None:
    """Writes the tokenizer, and generation_config.json with EOS and a turn's end."""
    to_hf_tokenizer(tokenizer).save(target / "tokenizer.json")
    stop_ids = list_stop_ids(tokenizer, get_eos_ids(generation))
    pad = special_id(tokenizer, "pad")
    token_ids = {
        "bos_token_id": special_id(tokenizer, "bos"),
        "eos_token_id": stop_ids if len(stop_ids) > 1 else stop_ids[0],
        "pad_token_id": tokenizer.eos if pad is None else pad,
    }
    write_json(target / "generation_config.json", {**generation, **token_ids})


@contextlib.contextmanager
def atomic_folder(folder: str | AnyPath) -> Iterator[Path]:
    """Yields a temporary folder that is renamed to `folder` on success.

    A bucket cannot rename, so the files are uploaded, and the config comes last.

    Raises:
        UserError: `folder` is not empty or cannot be written.
    """
    folder = as_path(folder)
    if isinstance(folder, BucketPath):
        with _uploaded_folder(folder) as temporary:
            yield temporary
        return
    folder = Path(os.path.realpath(folder))  # the rename must replace a link's target
    try:
        check_empty_folder(folder)
        folder.parent.mkdir(parents=True, exist_ok=True)
        temporary = Path(tempfile.mkdtemp(dir=folder.parent, prefix=f".{folder.name}."))
        try:
            yield temporary
            os.chmod(temporary, 0o755)
            for path in filter(Path.is_file, temporary.rglob("*")):
                os.chmod(path, 0o644)  # safetensors creates its files with mode 0o600
                with open(path, "rb") as file:
                    os.fsync(file.fileno())
            os.replace(temporary, folder)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)
    except OSError as error:
        raise UserError(f"cannot write {folder}: {error.strerror}") from error


@contextlib.contextmanager
def _uploaded_folder(folder: BucketPath) -> Iterator[Path]:
    check_empty_folder(folder)
    configs = ("config.json", "adapter_config.json")
    try:
        with tempfile.TemporaryDirectory() as name:
            yield Path(name)
            check_empty_folder(folder)  # again, since a failure below empties it
            try:
                files = filter(Path.is_file, Path(name).rglob("*"))
                for path in sorted(files, key=lambda x: x.name in configs):
                    copy_file(path, folder / path.relative_to(name).as_posix())
            except BaseException:
                with contextlib.suppress(UserError):
                    remove_tree(folder)
                raise
    except OSError as error:
        raise UserError(
            f"cannot stage {folder} in {tempfile.gettempdir()}: {error}; set TMPDIR"
        ) from error


def check_empty_folder(folder: str | AnyPath) -> None:
    """Raises `UserError` unless `folder` is missing or an empty folder."""
    folder = as_path(folder)
    if folder.exists() and not folder.is_dir():
        raise UserError(f"cannot write {folder}: it is a file; choose a new folder")
    if folder.exists() and any(folder.iterdir()):
        raise UserError(f"{folder} is not empty; choose a new folder")


def write_safetensors(
    folder: Path, tensors: Iterable[LazyTensor], dtype: str, max_shard_size: int
) -> None:
    """Writes tensors of this dtype to one .safetensors file, or to shards."""
    from safetensors import SafetensorError
    from safetensors.numpy import save_file

    # Plan the shards first, so that only one file's arrays are in memory at a time.
    shards: list[list[tuple[str, Callable[[], np.ndarray]]]] = []
    total = 0
    size = math.inf
    for name, shape, fetch in tensors:
        bytes_ = math.prod(shape) * jnp.dtype(dtype).itemsize
        if size + bytes_ > max_shard_size:
            shards.append([])
            size = 0
        shards[-1].append((name, fetch))
        total = total + bytes_
        size = size + bytes_
    weight_map = {}
    for number, shard in enumerate(shards, 1):
        part = f"-{number:05}-of-{len(shards):05}" if len(shards) > 1 else ""
        file = f"model{part}.safetensors"
        arrays = {name: fetch() for name, fetch in shard}
        weight_map |= dict.fromkeys(arrays, file)
        try:
            save_file(arrays, folder / file, metadata={"format": "pt"})
        except SafetensorError as error:
            raise UserError(f"cannot write {folder / file}: {error}") from error
    if len(shards) > 1:
        index = {"metadata": {"total_size": total}, "weight_map": weight_map}
        write_json(folder / "model.safetensors.index.json", index)


def list_model_tensors(
    model: GPT, params: optax.Params, dtype: str
) -> Iterator[LazyTensor]:
    """Yields the tensors of a language model, as its family stores them."""
    tensors = list_tensors(params, partial(get_tensor_mapping, model=model), dtype)
    if (family := FAMILIES.get(model.family or "")) and family.fused_experts:
        return fuse_experts(tensors, family.fused_experts == "interleaved")
    return tensors


def list_tensors(
    params: optax.Params, mapping_fn: Callable[[KeyPath], TensorMapping], dtype: str
) -> Iterator[LazyTensor]:
    """Yields the tensors of all parameters; `mapping_fn` maps a path to them."""

    def fetch(x, position, mapping):
        array = np.asarray(x)[position]
        array = array - np.float32(mapping.offset) if mapping.offset else array
        array = array.T if mapping.transposed else array
        array = array.reshape(mapping.shape or array.shape)
        return np.ascontiguousarray(array.astype(jnp.dtype(dtype)))

    for path, x in jax.tree.leaves_with_path(params):
        mapping = mapping_fn(path)
        for position, name in np.ndenumerate(mapping.names):
            shape = x.shape[mapping.names.ndim :]
            yield name, shape, partial(fetch, x, position, mapping)


def write_json(path: Path, value: dict[str, Any]) -> None:
    """Writes `value` as indented JSON."""
    path.write_text(json.dumps(value, indent=2) + "\n")
