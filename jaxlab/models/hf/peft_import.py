"""Reads a LoRA adapter in the format of Hugging Face `peft`."""

import dataclasses
import math
import re
from typing import Any

import jax
import numpy as np

from jaxlab.core.lora import weight_name
from jaxlab.core.param_types import LowRank, TokenRows
from jaxlab.data import hub
from jaxlab.errors import UserError
from jaxlab.models import gpt
from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.config import read_json_object
from jaxlab.models.hf.loader import open_tensors
from jaxlab.models.hf.tensor_files import FLOAT_DTYPES, read_header
from jaxlab.models.hf.token_rows import EMBEDDING, HEAD, read_token_rows
from jaxlab.models.hf.weight_map import (
    TensorMapping,
    get_tensor_mapping,
    text_tensor_name,
)
from jaxlab.storage import AnyPath

CONFIG = "adapter_config.json"
WEIGHTS = "adapter_model.safetensors"
_MERGE = "merge it into its base with peft, and start from the result"
_UNSUPPORTED = (
    *("use_dora", "lora_bias", "use_qalora", "use_bdlora", "layer_replication"),
    *("alora_invocation_tokens", "arrow_config"),
)
_CHANGES_BASE = ("pissa", "olora", "corda", "loftq", "lora_ga")
"""Initializations that subtract from the base weights, which are then not stored."""
_KEY = re.compile(
    r"base_model\.model\.(?P<module>.+?)\.(?:"
    r"lora_(?:embedding_)?(?P<factor>[AB])(?:\.weight)?"
    r"|(?P<rows>token_adapter\.trainable_tokens_delta)"
    r"|(?P<base>(?:token_adapter\.)?base_layer\.)?(?P<kind>weight|bias))"
)
_Parts = dict[str, np.ndarray]
"""A weight's tensors in an adapter, by "A", "B", "rows", "full" or "base"."""


def is_adapter(source: hub.Source) -> bool:
    """Returns whether a resolved folder or Hub repository has only an adapter."""
    if source.name is None:
        has_model = any((source.folder / name).is_file() for name in hub.WEIGHTS)
        return not has_model and (source.folder / CONFIG).is_file()
    if (source.folder / "config.json").is_file():
        return False
    return (hub.resolve(source.spec, files=(CONFIG,)).folder / CONFIG).is_file()


def find_base(spec: str) -> tuple[str, str | None]:
    """Returns the name or folder of an adapter's base model, and its revision."""
    config = read_adapter_config(spec)
    base = str(config.get("base_model_name_or_path") or "")
    if hub.is_hub_name(base):
        return base, config.get("revision")
    if not (base and hub.resolve(base).folder.is_dir()):
        raise UserError(
            f"the adapter {spec} names the base model {base!r}, which is not there; "
            f"pass --init.path BASE --init.adapter {spec}"
        )
    return base, None


def read_adapter_config(spec: str) -> dict[str, Any]:
    """Returns an adapter's config; raises `UserError` unless it is plain LoRA."""
    path = hub.resolve(spec, files=(CONFIG,)).folder / CONFIG
    if not path.is_file():
        raise UserError(f"{spec} is no peft adapter or LoRA run: it has no {CONFIG}")
    config = read_json_object(path)
    fields = [name for name in _UNSUPPORTED if config.get(name)]
    if config.get("peft_type") != "LORA":
        fields.append("peft_type")
    if str(config.get("init_lora_weights")).lower().startswith(_CHANGES_BASE):
        fields.append("init_lora_weights")
    if fields:
        raise UserError(
            f"{path} has {fields[0]} {config.get(fields[0])}, but only plain LoRA can "
            f"be continued; {_MERGE}"
        )
    return config


def load_adapter(spec: str, model: GPT, base: str) -> dict[str, Any]:
    """Returns what an adapter changes, by the weight names of an unscanned model.

    Each value is a `LowRank`, `TokenRows`, or an array that replaces the weight.

    Args:
        spec: the adapter's folder, URL or Hub name.
        model: the resolved config of its base.
        base: the base's folder, URL or Hub name.

    Raises:
        UserError: the adapter has a tensor that does not fit the model.
    """
    config = read_adapter_config(spec)
    stored = _read_tensors(hub.resolve(spec, files=(WEIGHTS,)).folder)
    for name, parts in stored.items():
        _resolve_base_layer(name, parts, base)
    if model.tied:
        _drop_tied_head(spec, stored)
    model = dataclasses.replace(model, scan=False)
    updates = {}
    for path, leaf in jax.tree.leaves_with_path(gpt.param_shapes(model)):
        mapping = get_tensor_mapping(path, model)
        parts = [stored.pop(name, {}) for name in mapping.names.flat]
        if not any(parts):
            continue
        try:
            update = _convert(parts, mapping, config, base)
            _check_shape(update, leaf.shape)
        except (LookupError, TypeError, ValueError) as error:
            raise UserError(
                f"{spec}: the tensors for {mapping.names.flat[0]} do not fit its "
                f"config or the base model {base} ({error})"
            ) from None
        # A pair of zero factors only fills a gap, and would never get a gradient.
        if not isinstance(update, LowRank) or update.a.any():
            updates[weight_name(path)] = update
    if unused := [name for name, parts in stored.items() if parts]:
        raise UserError(
            f"{spec} changes {min(unused)}, which is no weight of the language model "
            f"{base}; {_MERGE}"
        )
    return updates


def _read_tensors(folder: AnyPath) -> dict[str, _Parts]:
    """Reads an adapter's tensors, by the name of the checkpoint tensor they change."""
    if not (folder / WEIGHTS).is_file():
        raise UserError(
            f"{folder} has no {WEIGHTS}, and a pickled adapter can run any code when "
            "read; save it in the safetensors format"
        )
    stored: dict[str, _Parts] = {}
    for key, tensor in read_header(folder / WEIGHTS).items():
        match = _KEY.fullmatch(key)
        if match is None or tensor.dtype not in FLOAT_DTYPES:
            raise UserError(f"{folder} has the unknown tensor {key}; {_MERGE}")
        name = f"{match['module']}.{match['kind'] or 'weight'}"
        whole = "base" if match["base"] else "full"
        part = "rows" if match["rows"] else match["factor"] or whole
        values = tensor.values().astype(np.float32)
        stored.setdefault(text_tensor_name(name) or name, {})[part] = values
    return stored


def _resolve_base_layer(name: str, parts: _Parts, base: str) -> None:
    """Removes the entry "base" from an adapter's `parts` of the weight `name`.

    That entry is the copy of the base model's weight that peft may store in an adapter.
    If the copy differs from the weight in the checkpoint `base`, as after the
    vocabulary was resized, it is kept as the entry "full", which replaces the weight.
    """
    if (values := parts.pop("base", None)) is None:
        return
    original = open_tensors(hub.resolve(base, files=hub.WEIGHTS).folder).get(name)
    if original is None or not np.array_equal(original.values(), values):
        parts["full"] = values


def _drop_tied_head(spec: str, stored: dict[str, _Parts]) -> None:
    """Removes the output head's tensors from an adapter whose base has tied embeddings.

    In such a base, the head and the embedding are one matrix. Raises `UserError` if the
    adapter changes the two differently. `stored` has the adapter's tensors by weight,
    and `spec` names the adapter in the error.
    """
    embedding = stored.get(EMBEDDING, {})
    head = stored.pop(HEAD, {})
    is_copy = all(np.array_equal(x, embedding.get(k, ())) for k, x in head.items())
    # peft applies only token rows to both by itself.
    if "A" in embedding or not is_copy or embedding.keys() - {"rows"} - head.keys():
        raise UserError(
            f"{spec} changes the embedding and the output head differently, but its "
            f"base ties them; {_MERGE}"
        )


def _convert(
    parts: list[_Parts], mapping: TensorMapping, config: dict[str, Any], base: str
) -> Any:
    """Returns the update of one weight; `parts` has an entry for each expert."""
    name = str(mapping.names.flat[0])
    module = name.rpartition(".")[0]
    kinds = set().union(*parts)

    def stack(kind: str, transposed: bool) -> np.ndarray:
        arrays = [x[kind].T if transposed else x[kind] for x in parts]
        return np.stack(arrays).reshape(*mapping.names.shape, *arrays[0].shape)

    full = None
    if "full" in kinds:
        full = stack("full", mapping.transposed) + np.float32(mapping.offset)
    if "rows" in kinds:
        ids = _find_token_ids(config, module)
        rows_nd = parts[0]["rows"]
        if full is not None:
            (full.T if mapping.transposed else full)[ids] = rows_nd
            return full
        deltas = zip(
            map(str, ids), rows_nd - read_token_rows(base, name, ids), strict=True
        )
        return TokenRows(dict(deltas), int(mapping.transposed))
    if kinds == {"full"}:
        return full
    a = stack("A", True)
    b = stack("B", True)
    scale = _compute_scale(config, module, a.shape[-1])
    return LowRank(a, b, scale) if full is None else full + scale * (a @ b)


def _compute_scale(config: dict[str, Any], module: str, rank: int) -> float:
    patterns = (config.get("alpha_pattern") or {}).items()
    matches = (x for key, x in patterns if re.fullmatch(rf"(.*\.)?({key})", module))
    alpha = next(matches, config["lora_alpha"])
    return alpha / (math.sqrt(rank) if config.get("use_rslora") else rank)


def _find_token_ids(config: dict[str, Any], module: str) -> list[int]:
    indices = config["trainable_token_indices"]
    if not isinstance(indices, dict):
        return list(indices)
    by_last_name = {key.rpartition(".")[2]: ids for key, ids in indices.items()}
    return list(by_last_name[module.rpartition(".")[2]])


def _check_shape(update: Any, shape: tuple[int, ...]) -> None:
    if isinstance(update, TokenRows):
        return  # the subtraction of the base's rows has checked them
    if isinstance(update, LowRank):
        if update.a.shape[-1] != update.b.shape[-2]:
            raise ValueError("the ranks of A and B differ")
        actual = (*update.a.shape[:-1], update.b.shape[-1])
    else:
        actual = update.shape
    if actual != shape:
        raise ValueError(f"shape {list(actual)} instead of {list(shape)}")
