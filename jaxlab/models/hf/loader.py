"""Loads the safetensors weights of a Hugging Face language model.

Parameters are read one at a time, and each process reads only its part of them.
Nothing is unpickled. The resulting models match transformers 5.23.
"""

import functools
import itertools
import math
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import chex
import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec, Sharding
from jax.tree_util import KeyPath
from jax.typing import DTypeLike

from jaxlab.data import hub
from jaxlab.errors import UserError
from jaxlab.models import gpt
from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.config import (
    EXECUTION_FIELDS,
    load_config,
    read_json_object,
    read_optional_json,
)
from jaxlab.models.hf.families import FAMILIES
from jaxlab.models.hf.fields import Fields, format_value
from jaxlab.models.hf.fused_experts import split_experts
from jaxlab.models.hf.quantized import dequantize
from jaxlab.models.hf.tensor_files import FLOAT_DTYPES, StoredTensor, read_header
from jaxlab.models.hf.weight_map import (
    TensorMapping,
    get_tensor_mapping,
    text_tensor_name,
)
from jaxlab.storage import AnyPath

_TILE = 16
_CONVERSION = (
    "convert the weights to safetensors with transformers and PyTorch: "
    "AutoModelForCausalLM.from_pretrained(MODEL).save_pretrained(FOLDER); for "
    "flax_model.msgpack, use transformers 4 and pass from_flax=True to from_pretrained"
)
_VOCAB_TENSORS = ("model.embed_tokens.weight", "lm_head.weight")
_LAYER_TABLE = "model.embed_tokens_per_layer.weight"


def load_params(
    folder: str | AnyPath,
    model: GPT | None = None,
    shardings: chex.ArrayTree | None = None,
    keep: Callable[[KeyPath, jax.Array], object] | None = None,
    dtype_fn: Callable[[KeyPath], DTypeLike] | None = None,
) -> tuple[GPT, dict[str, Any]]:
    """Loads a checkpoint's config and parameters.

    The host holds one array at a time (with `scan`, one stack of all layers).

    Args:
        folder: a folder, bucket URL or Hub name (`OWNER/NAME[@REVISION]`), with
            config.json and either model.safetensors or shards with their index; tensors
            are floating point, or quantized to FP8, MXFP4 or NF4.
        model: the resolved config that the checkpoint must match, except for `scan`,
            `remat` and `dtype`; None: the checkpoint's own. With a larger `vocab`, each
            added token gets the mean of the stored embeddings.
        shardings: a tree of shardings like the parameters; None: the default device.
            All processes that they span must make this call.
        keep: transforms each array as soon as it is loaded, given its path and value.
        dtype_fn: returns the dtype of the parameter at a path; None: float32. The host
            casts to it, so that no wider copy takes device memory.

    Returns:
        The config and the parameters.

    Raises:
        UserError: the checkpoint is unsupported or corrupt.

    Examples:
        >>> import jax
        >>> from jaxlab import config, models
        >>> from jaxlab.models import hf
        >>> sizes = config.GPT(layers=1, width=16, heads=2).resolved(vocab=64)
        >>> hf.save("tiny", sizes, models.init_params(sizes, jax.random.key(0)))
        >>> loaded, params = hf.load_params("tiny")
        >>> loaded == sizes, params["embedding"].shape
        (True, (64, 16))
    """
    stored = load_config(folder)
    source = hub.resolve(folder, files=hub.WEIGHTS)
    folder = source.folder
    if source.name and not any((folder / name).exists() for name in hub.WEIGHTS):
        raise UserError(
            f"{source.name} has no model.safetensors; choose a revision or a copy that "
            f"has one, or {_CONVERSION}"
        )
    model = stored if model is None else model
    grows = (model.vocab or 0) > (stored.vocab or 0)
    for field, value in vars(model).items():
        exempt = field in EXECUTION_FIELDS or (grows and field == "vocab")
        if not exempt and getattr(stored, field) != value:
            raise UserError(
                f"{folder} has {field} {getattr(stored, field)}, but the model to "
                f"load has {value}"
            )
    tensors = _drop_shared_keys(open_tensors(folder), model)
    if (family := FAMILIES.get(model.family or "")) and family.fused_experts:
        tensors = split_experts(tensors, family.fused_experts == "interleaved")
    if model.tied:
        _drop_tied_head(folder, tensors, stored)
    if grows:
        for name in tensors.keys() & {*_VOCAB_TENSORS, _LAYER_TABLE}:
            _check_vocab_tensor(folder, tensors, name, stored)
            tensors[name] = tensors[name].pad_with_mean(model.vocab or 0)
    mapping_fn = partial(get_tensor_mapping, model=model)
    shapes = gpt.param_shapes(model)
    return model, read_param_tree(
        folder, tensors, mapping_fn, shapes, shardings, keep, dtype_fn
    )


def read_param_tree(
    folder: AnyPath,
    tensors: Mapping[str, StoredTensor],
    mapping_fn: Callable[[KeyPath], TensorMapping],
    shapes: chex.ArrayTree,
    shardings: chex.ArrayTree | None = None,
    keep: Callable[[KeyPath, jax.Array], object] | None = None,
    dtype_fn: Callable[[KeyPath], DTypeLike] | None = None,
) -> Any:
    """Assembles a parameter tree from a checkpoint's tensors.

    `mapping_fn` maps each path of `shapes` to its tensors; see `load_params` for the
    last three arguments. Raises `UserError` if a tensor is missing, unused or has the
    wrong shape.
    """
    _check_names(folder, tensors, mapping_fn, shapes)

    def load(path, shape, sharding=None):
        mapping = mapping_fn(path)
        _check_tensors(folder, tensors, mapping, shape.shape)
        dtype = np.dtype(dtype_fn(path) if dtype_fn else np.float32)
        array = _read_array(tensors, mapping, shape.shape, sharding, dtype)
        array.block_until_ready()  # so that the host copy can be freed
        return array if keep is None else keep(path, array)

    rest = () if shardings is None else (shardings,)
    return jax.tree.map_with_path(load, shapes, *rest)


def _read_array(
    tensors: Mapping[str, StoredTensor],
    mapping: TensorMapping,
    shape: tuple[int, ...],
    sharding: Sharding | None,
    dtype: np.dtype,
) -> jax.Array:
    """Reads the rows of one parameter that this process needs, each once."""
    outer = mapping.names.ndim
    is_matrix = len(shape) == outer + 2
    row_axis = outer + (is_matrix and mapping.transposed)
    column_axis = outer + (not mapping.transposed) if is_matrix else None

    @functools.cache
    def read(ranges: tuple[range, ...]) -> np.ndarray:
        names = mapping.names[tuple(slice(x.start, x.stop) for x in ranges[:-1])]
        return _read_rows(tensors, mapping, np.asarray(names), ranges[-1], dtype)

    def read_shard(index: Any) -> np.ndarray:
        axes = *range(outer), row_axis
        rows = read(tuple(range(shape[axis])[index[axis]] for axis in axes))
        return rows[
            tuple(x if i == column_axis else slice(None) for i, x in enumerate(index))
        ]

    if sharding is None:
        return jax.device_put(read_shard((slice(None),) * len(shape)))
    by_rows = sharding
    if column_axis is not None and not sharding.is_fully_addressable:
        by_rows = _shard_by_rows(sharding, shape, row_axis, column_axis)
    array = jax.make_array_from_callback(shape, by_rows, read_shard)
    return array if by_rows is sharding else jax.device_put(array, sharding)


def _shard_by_rows(
    sharding: Sharding, shape: tuple[int, ...], row_axis: int, column_axis: int
) -> Sharding:
    """Moves the mesh axes that shard a tensor's columns to its rows, if they divide.

    Columns are scattered over the file, so every host would read all of it. Instead
    each reads a range of rows, and an all-to-all turns them into columns.
    """
    if not isinstance(sharding, NamedSharding):
        return sharding
    spec = [*sharding.spec, *[None] * (len(shape) - len(sharding.spec))]
    rows, columns = (
        (x,) if isinstance(x, str) else tuple(x or ())
        for x in (spec[row_axis], spec[column_axis])
    )
    count = lambda axes: math.prod(sharding.mesh.shape[axis] for axis in axes)  # noqa: E731
    if count(columns) == 1 or shape[row_axis] % count(rows + columns):
        return sharding
    spec[row_axis] = rows + columns
    spec[column_axis] = None
    return sharding.update(spec=PartitionSpec(*spec))


def _read_rows(
    tensors: Mapping[str, StoredTensor],
    mapping: TensorMapping,
    names: np.ndarray,
    rows: range,
    dtype: np.dtype,
) -> np.ndarray:
    """Stacks the same rows of several tensors, in the parameter's layout."""
    first = tensors[names.flat[0]]
    shape = len(rows), *first.shape[1:]
    out = _aligned_empty(
        (*names.shape, *(shape[::-1] if mapping.transposed else shape)),
        np.dtype(np.float32) if mapping.offset else dtype,
    )

    def copy(position: tuple[int, ...], block: range) -> None:
        target = out[position].T if mapping.transposed else out[position]
        target = target[block.start - rows.start : block.stop - rows.start]
        _convert(tensors[names[position]].read(block), target)

    blocks = itertools.product(np.ndindex(names.shape), first.split(rows))
    list(_read_pool().map(lambda x: copy(*x), blocks))
    if mapping.offset:
        out += np.float32(mapping.offset)
    return out.astype(dtype, copy=False)


def _convert(source: np.ndarray, target: np.ndarray) -> None:
    """Copies `source` into `target`, which may be a transposed view."""
    if target.flags.c_contiguous:
        target[...] = source
        return
    for start in range(0, len(source), _TILE):  # a tile stays in the CPU's cache
        target[start : start + _TILE] = source[start : start + _TILE].astype(
            target.dtype
        )


def _aligned_empty(shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
    """Allocates a 64-byte aligned array, which JAX on CPU need not copy."""
    size = dtype.itemsize * math.prod(shape)
    buffer = np.empty(size + 64, np.uint8)
    start = -buffer.ctypes.data % 64
    return buffer[start : start + size].view(dtype).reshape(shape)


@functools.cache
def _read_pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(8, "weights")


def open_tensors(
    folder: AnyPath, named: Callable[[str], str | None] = text_tensor_name
) -> dict[str, StoredTensor]:
    """Lists a checkpoint's tensors, renamed by `named` (None drops a tensor).

    Tensors of rank above 2 (patch-embedding convolutions) are flattened to matrices,
    and quantized ones read as float32.
    """

    def read(name: str) -> dict[str, StoredTensor]:
        try:
            return read_header(folder / name)
        except FileNotFoundError:
            raise UserError(f"{folder} lacks the file {name}") from None
        except OSError as error:
            raise UserError(f"cannot read {folder / name}: {error}") from None

    headers = _read_pool().map(read, list_weight_files(folder))
    stored = {key: x for header in headers for key, x in header.items()}
    config = Fields(read_optional_json(folder / "config.json"), folder / "config.json")
    tensors = ((named(key), x) for key, x in dequantize(stored, config).items())
    return {name: x for name, x in tensors if name is not None}


def list_weight_files(folder: AnyPath) -> list[str]:
    """Returns the names of a checkpoint's .safetensors files."""
    index = folder / "model.safetensors.index.json"
    if (folder / "model.safetensors").exists():
        return ["model.safetensors"]
    if not index.exists():
        raise _explain_no_safetensors(folder)
    names = read_json_object(index).get("weight_map")
    if not isinstance(names, dict) or not names:
        raise UserError(f"{index} has no weight_map")
    for name in names.values():
        if not isinstance(name, str) or not name.endswith(".safetensors"):
            raise UserError(
                f"{index} names {format_value(name)}, not a .safetensors file"
            )
        if Path(name).name != name or "\\" in name:
            raise UserError(f"{index} names {name!r}, a file outside its own folder")
    return sorted(set(names.values()))


def _explain_no_safetensors(folder: AnyPath) -> UserError:
    patterns = ("*.bin", "*.pt", "*.pth", "*.ckpt")
    pickled = sorted(p.name for pattern in patterns for p in folder.glob(pattern))
    if pickled:
        return UserError(
            f"{folder} has its weights in {pickled[0]}, a pickle, which can run any "
            f"code when read; if you trust it, {_CONVERSION}"
        )
    return UserError(f"{folder} has no model.safetensors; {_CONVERSION}")


def _drop_shared_keys(
    tensors: Mapping[str, StoredTensor], model: GPT
) -> dict[str, StoredTensor]:
    """Drops the unused tensors of layers that take another's keys and values."""
    prefixes = tuple(
        f"model.layers.{index}.self_attn.{part}_"
        for index, layer in enumerate(model.list_layers())
        if layer.attention and layer.attention.shares_kv
        for part in "kv"
    )
    return {name: x for name, x in tensors.items() if not name.startswith(prefixes)}


def _drop_tied_head(folder: AnyPath, tensors: dict, model: GPT) -> None:
    """Drops `lm_head` after checking that it equals the tied embedding.

    The processes of a job each compare a part of the rows.
    """
    if {*_VOCAB_TENSORS} <= {*tensors}:
        for name in _VOCAB_TENSORS:
            _check_vocab_tensor(folder, tensors, name, model)
        table, head = (tensors[name] for name in _VOCAB_TENSORS)
        size = -(-table.shape[0] // jax.process_count())
        blocks = table.split(range(table.shape[0])[jax.process_index() * size :][:size])
        if not all(np.array_equal(head.read(x), table.read(x)) for x in blocks):
            raise UserError(
                f"{folder}: tie_word_embeddings is true, but lm_head.weight is not "
                "model.embed_tokens.weight; set it to false in config.json"
            )
        del tensors["lm_head.weight"]


def _check_vocab_tensor(
    folder: AnyPath, tensors: Mapping, name: str, model: GPT
) -> None:
    mapping = TensorMapping(np.array(name, object), False, 0.0)
    width = model.layers * model.layer_inputs if name == _LAYER_TABLE else model.width
    _check_tensors(folder, tensors, mapping, (model.vocab or 0, width))


def _check_names(
    folder: AnyPath, tensors: Mapping, mapping_fn: Callable, shapes: chex.ArrayTree
) -> None:
    """Raises `UserError` if a tensor is missing or unexpected."""
    paths = [path for path, _ in jax.tree.leaves_with_path(shapes)]
    expected = {n for path in paths for n in mapping_fn(path).names.flat}
    missing = sorted(expected - set(tensors))
    # Old checkpoints store the RoPE frequencies, which the config determines.
    extra = {x for x in tensors if not x.endswith(".rotary_emb.inv_freq")} - expected
    for names, problem in ((missing, "lacks"), (sorted(extra), "has the unknown")):
        if names:
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            raise UserError(f"{folder} {problem} tensor {names[0]}{more}")


def _check_tensors(
    folder: AnyPath, tensors: Mapping, mapping: TensorMapping, shape: tuple[int, ...]
) -> None:
    expected = shape[mapping.names.ndim :]
    expected = expected[::-1] if mapping.transposed else expected
    for name in mapping.names.flat:
        actual = tuple(tensors[name].shape)
        dtype = tensors[name].dtype
        if actual != expected:
            raise UserError(
                f"{folder}: tensor {name} is {list(actual)}, but config.json implies "
                f"{list(expected)}"
            )
        if dtype not in FLOAT_DTYPES:
            raise UserError(f"{folder}: tensor {name} is {dtype}, not floating point")
