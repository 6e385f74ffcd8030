"""Converts between a Hugging Face `config.json` and a `GPT` config.

Unsupported features raise an error that names them; none is silently ignored. RoPE
settings are read from `rope_parameters` (transformers 5) or from `rope_theta` and
`rope_scaling`. Those of `ARCHITECTURES` are written in the latter form, which all
versions read. Each of `FAMILIES` converts its own fields.
"""

import dataclasses
import json
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from jaxlab.data import hub
from jaxlab.data.tokenizer import Tokenizer, load_tokenizer, parse_tokenizer_json
from jaxlab.errors import ConfigError, UserError
from jaxlab.models.gpt_config import GPT
from jaxlab.models.gpt_sizes import EXECUTION_FIELDS, Scales
from jaxlab.models.hf.architectures import (
    ARCHITECTURES,
    MULTIMODAL_TEXT_DEFAULTS,
    Architecture,
)
from jaxlab.models.hf.families import FAMILIES
from jaxlab.models.hf.fields import (
    Fields,
    read_float,
    read_integer,
    read_section,
    unsupported,
)
from jaxlab.models.hf.quantized import check_quantization
from jaxlab.models.hf.rope_config import read_scaling, write_scaling
from jaxlab.storage import AnyPath

# The only supported value of each field, unless the architecture declares the field.
_FIXED_FIELDS = {
    "attention_bias": False,
    "mlp_bias": False,
    "use_sliding_window": False,
    "sliding_window": None,
    "partial_rotary_factor": 1.0,
    "use_bidirectional_attention": False,
    "decoder_sparse_step": 1,
    "mlp_only_layers": [],
}
_ACTIVATIONS = {"silu": "swiglu", "gelu_pytorch_tanh": "geglu"}


def find_config(folder: str | AnyPath) -> AnyPath:
    """Returns the path of the config.json of a folder, bucket URL or Hub model."""
    source = hub.resolve(folder)
    path = source.folder / "config.json"
    if source.name and not path.exists():
        raise UserError(
            f"{source.name} has no config.json; name a full model in the format of "
            "transformers, not an adapter or a GGUF file"
        )
    return path


def is_checkpoint(folder: str | AnyPath) -> bool:
    """Returns whether a folder's config.json is Hugging Face's rather than a run's.

    Raises:
        UserError: `folder` names a Hub model that is not available.
    """
    path = find_config(folder)
    try:
        values = json.loads(path.read_bytes())
    except OSError, ValueError:
        return False
    return isinstance(values, dict) and bool(
        {"architectures", "model_type"} & {*values}
    )


def load_config(folder: str | AnyPath) -> GPT:
    """Reads a checkpoint's config.json as a resolved `GPT` config.

    `folder` may be a Hub name. `scan`, `remat` and `dtype` keep their defaults.

    Raises:
        UserError: the file is missing or invalid, or uses an unsupported feature.
    """
    path = find_config(folder)
    return from_hf_config(get_text_config(read_json_object(path), path), path)


def get_text_config(values: dict, path: AnyPath) -> dict[str, Any]:
    """Returns the language model's part of a possibly multimodal config."""
    check_quantization(Fields(values, path))
    names = values.get("architectures")
    name = str(names[0]) if isinstance(names, list) and names else ""
    if name not in MULTIMODAL_TEXT_DEFAULTS:
        return values
    # Early Qwen2.5-VL configs are flat; later ones set weight tying in text_config.
    is_qwen2_5 = name.startswith("Qwen2_5")
    defaults = MULTIMODAL_TEXT_DEFAULTS[name]
    is_flat = is_qwen2_5 and values.get("text_config") is None
    text_config = values if is_flat else read_section(values, path, "text_config")
    field = "tie_word_embeddings"
    tied = {} if values.get(field) is None else {field: values[field]}
    if is_qwen2_5 and text_config.get(field):
        tied = {field: text_config[field]}
    return defaults | text_config | tied | {"architectures": defaults["architectures"]}


def from_hf_config(values: dict, path: AnyPath) -> GPT:
    """Converts the contents of a config.json to a resolved `GPT` config."""
    name = _find_architecture(values, path)
    try:
        if family := FAMILIES.get(name):
            given = {field: x for field, x in values.items() if x is not None}
            model = family.read(Fields(family.fields | given, path))
            model = dataclasses.replace(model, family=name)
        else:
            model = _read_layer_fields(ARCHITECTURES[name], values, path)
        return model.resolved(vocab=0)
    except ConfigError as error:
        raise UserError(f"{path}: {error}") from None


def _read_layer_fields(architecture: Architecture, values: dict, path: AnyPath) -> GPT:
    """Converts the config of an architecture that `GPT`'s own fields describe."""
    values = architecture.fields | values
    extra = {field: values[field] for field in architecture.fields}
    for field, supported in _FIXED_FIELDS.items():
        if field not in extra and values.get(field) not in (supported, None):
            raise unsupported(path, field, values[field])
    integer = partial(read_integer, values, path)
    number = partial(read_float, values, path)
    width = integer("hidden_size")
    heads = integer("num_attention_heads")
    field = "hidden_activation" if "hidden_activation" in extra else "hidden_act"
    activation = _ACTIVATIONS.get(values.get(field) or "silu")
    if activation is None:
        raise unsupported(path, field, values[field])
    hidden = "moe_intermediate_size"
    biases = ("qkv", "out") if extra.get("attention_bias") else ()
    biases += ("mlp",) if extra.get("mlp_bias") else ()
    fields: dict[str, Any] = dict(
        vocab=integer("vocab_size"),
        layers=integer("num_hidden_layers"),
        width=width,
        heads=heads,
        kv_heads=integer("num_key_value_heads", heads),
        head_dim=integer("head_dim", width // heads),
        mlp=integer(hidden if hidden in extra else "intermediate_size"),
        activation=activation,
        tied=Fields(values, path).flag("tie_word_embeddings"),
        norm_eps=number("rms_norm_eps", 1e-6),
        biases=biases,
        scales=_parse_scales(extra, path, width),
        **_parse_rope(values, path, "rope_local_base_freq" in extra),
        **_parse_experts(extra, path),
        **_parse_attention(extra, values, path, integer("num_hidden_layers")),
    )
    return GPT(**fields | architecture.model)


def _find_architecture(values: dict, path: AnyPath) -> str:
    known = ARCHITECTURES | FAMILIES
    by_type = {arch.fields["model_type"]: name for name, arch in known.items()}
    kind = str(values.get("model_type"))
    names = values.get("architectures")
    if not isinstance(names, list) or not names:
        names = [by_type.get(kind, kind)]
    name = str(names[0])
    if name not in known:
        raise UserError(
            f"{path}: architecture {name} is not supported; the supported ones are: "
            + ", ".join(known)
            + "; to fine-tune another, see docs/tunix.md"
        )
    return name


def _parse_experts(extra: dict, path: AnyPath) -> dict[str, Any]:
    """Returns the mixture-of-experts fields of `GPT`."""
    if "num_experts_per_tok" not in extra:
        return {}
    # transformers 5 writes num_local_experts for Qwen as well.
    count = "num_experts" if extra["num_local_experts"] is None else "num_local_experts"
    is_normalized = bool(extra.get("norm_topk_prob", True))
    return {
        "experts": read_integer(extra, path, count),
        "experts_per_token": read_integer(extra, path, "num_experts_per_tok"),
        "experts_sum_to_one": is_normalized,
        "unweighted_top1": is_normalized,
    }


def _parse_scales(extra: dict, path: AnyPath, width: int) -> Scales:
    """Returns the multipliers and soft caps of Gemma and Granite."""
    number = partial(read_float, extra, path)
    cap = lambda field: number(field) if extra.get(field) is not None else None  # noqa: E731
    if "query_pre_attn_scalar" in extra:
        return Scales(
            embedding=width**0.5,
            attention=number("query_pre_attn_scalar") ** -0.5,
            attention_cap=cap("attn_logit_softcapping"),
            logits_cap=cap("final_logit_softcapping"),
        )
    if "attention_multiplier" in extra:
        return Scales(
            embedding=number("embedding_multiplier"),
            residual=number("residual_multiplier"),
            attention=number("attention_multiplier"),
            logits=number("logits_scaling"),
        )
    return Scales()


def _parse_attention(
    extra: dict, values: dict, path: AnyPath, layers: int
) -> dict[str, Any]:
    """Returns the `window` and `pattern` fields of `GPT`."""
    types = values.get("layer_types")
    if types is not None:
        kind_by_type = {"full_attention": "full"}
        if "layer_types" in extra:
            kind_by_type["sliding_attention"] = "window"
        if (
            not isinstance(types, list)
            or len(types) != layers
            or {*types} - {*kind_by_type}
        ):
            raise unsupported(path, "layer_types", types)
        kinds = [kind_by_type[name] for name in types]
    if types is None or "layer_types" not in extra:
        # Gemma has full attention in every n-th layer, Qwen in the first layers.
        period = extra.get("sliding_window_pattern") or layers + 1
        first = extra.get("max_window_layers", 0)
        enabled = extra.get("sliding_window") and extra.get("use_sliding_window", True)
        kinds = [
            "window" if enabled and i >= first and (i + 1) % period else "full"
            for i in range(layers)
        ]
    if "no_rope_layers" in extra:  # despite the name, 1 marks a layer that has RoPE
        period = read_integer(extra, path, "no_rope_layer_interval")
        has_rope = extra["no_rope_layers"] or [(i + 1) % period for i in range(layers)]
        kinds = ["full" if enabled else "no_rope" for enabled in has_rope[:layers]]
    window = read_integer(extra, path, "sliding_window") if "window" in kinds else None
    return {"window": window, "pattern": tuple(kinds)}


def _parse_rope(values: dict, path: AnyPath, by_kind: bool) -> dict[str, Any]:
    """Returns the RoPE fields; `by_kind`: window layers have their own base."""
    rope = values.get("rope_scaling") or values.get("rope_parameters") or {}
    fields = {}
    if by_kind:
        local = {}
        if isinstance(rope, dict) and "full_attention" in rope:
            local = rope.get("sliding_attention") or {}
            rope = rope["full_attention"]
        if local.get("rope_type", "default") != "default":
            raise UserError(
                f"{path}: scaled rope of sliding_attention is not supported"
            )
        local = {"rope_local_base_freq": local.get("rope_theta")}
        if local["rope_local_base_freq"] is None:
            local = values
        fields["window_rope_theta"] = read_float(local, path, "rope_local_base_freq")
    if not isinstance(rope, dict) or any(isinstance(x, dict) for x in rope.values()):
        raise UserError(f"{path}: rotary embeddings by layer type are not supported")
    if rope.get("partial_rotary_factor") not in (1, None):
        raise UserError(f"{path}: partial_rotary_factor is not supported")
    fields["rope_theta"] = read_float({**values, **rope}, path, "rope_theta", 10000.0)
    kind = rope.get("rope_type", rope.get("type", "default"))
    if kind not in ("default", "mrope"):  # `vlm.hf_config` handles M-RoPE
        fields["rope_scaling"] = read_scaling(Fields(values, path), Fields(rope, path))
    if kind == "yarn" and rope.get("truncate") is False:
        raise UserError(f"{path}: truncate false of rope type 'yarn' is not supported")
    return fields


def read_json_object(path: AnyPath) -> dict[str, Any]:
    """Reads a JSON file that must contain an object, or raises `UserError`."""
    try:
        value = json.loads(path.read_bytes())
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror or error}") from None
    except ValueError as error:
        raise UserError(f"{path} is not JSON: {error}") from None
    if not isinstance(value, dict):
        raise UserError(f"{path} is not a JSON object")
    return value


def read_optional_json(path: AnyPath) -> dict[str, Any]:
    """Reads a JSON object; {} if the file does not exist."""
    return read_json_object(path) if path.is_file() else {}


def to_hf_config(
    model: GPT,
    tokenizer: Tokenizer | None,
    dtype: str,
    context: int,
    preferred: Sequence[str] = (),
) -> dict:
    """Returns the config.json of the first architecture that can express `model`.

    `tokenizer` provides the EOS id, `dtype` is that of the tensors, and `context` the
    training sequence length. The `preferred` architectures are tried before the others.
    Raises `UserError` if there is no such architecture.
    """
    has_odd_heads = not model.blocks and model.width % model.heads
    if has_odd_heads and (not model.qk_norm or model.norms == "both"):
        raise UserError(
            f"transformers' Llama needs a width ({model.width}) that is a multiple of "
            f"the number of heads ({model.heads})"
        )
    mismatches: dict[str, list[str]] = {}
    for name, values in _list_candidates(model, preferred):
        round_trip = from_hf_config(values, Path("config.json"))
        mismatches[name] = [
            field
            for field, value in vars(model).items()
            if field not in EXECUTION_FIELDS and getattr(round_trip, field) != value
        ]
        if not mismatches[name]:
            break
    else:
        name = min(mismatches, key=lambda name: len(mismatches[name]))
        field = mismatches[name][0]
        raise UserError(
            f"a model with {field} {getattr(model, field)} has no "
            f"{name.removesuffix('ForCausalLM')} equivalent, and cannot be exported to "
            "Hugging Face"
        )
    return values | {
        "max_position_embeddings": context,
        "eos_token_id": None if tokenizer is None else tokenizer.eos,
        "torch_dtype": dtype,
    }


def _list_candidates(
    model: GPT, preferred: Sequence[str]
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the architectures that may express a model, each with its config."""
    if model.blocks:
        name = model.family
        if name not in FAMILIES:
            raise UserError("only the blocks of a loaded model can be exported")
        kind = {
            "architectures": [name],
            "model_type": FAMILIES[name].fields["model_type"],
        }
        yield name, kind | FAMILIES[name].write(model) | {"bos_token_id": None}
        return
    for name in sorted(ARCHITECTURES, key=lambda name: name not in preferred):
        fields = ARCHITECTURES[name].fields
        if bool(model.experts) == ("num_experts_per_tok" in fields):
            yield name, _config_for_architecture(model, name, fields)


def _config_for_architecture(
    model: GPT, name: str, fields: Mapping[str, Any]
) -> dict[str, Any]:
    """Expresses `model` as closely as the architecture with these `fields` can."""
    assert model.head_dim
    scales = model.scales
    kinds = model.kinds()
    activations = {ours: theirs for theirs, ours in _ACTIVATIONS.items()}
    activation = activations.get(model.activation, "silu")
    attention = scales.attention or model.head_dim**-0.5
    types = {"window": "sliding_attention"}
    extra = {
        "pad_token_id": None,
        "mlp_bias": "mlp" in model.biases,
        "hidden_activation": activation,
        "use_sliding_window": "window" in kinds,
        "sliding_window": model.window,
        "layer_types": [types.get(kind, "full_attention") for kind in kinds],
        "no_rope_layers": [int(kind != "no_rope") for kind in kinds],
        "rope_local_base_freq": model.window_rope_theta or model.rope_theta,
        "query_pre_attn_scalar": max(round(attention**-2), 1),
        "attn_logit_softcapping": scales.attention_cap,
        "final_logit_softcapping": scales.logits_cap,
        "embedding_multiplier": scales.embedding,
        "residual_multiplier": scales.residual,
        "attention_multiplier": attention,
        "logits_scaling": scales.logits,
        "num_local_experts": model.experts,
        "num_experts": model.experts,
        "num_experts_per_tok": model.experts_per_token,
        "norm_topk_prob": model.experts_sum_to_one,
        "moe_intermediate_size": model.mlp,
    }
    if "use_sliding_window" in fields and not extra["use_sliding_window"]:
        del extra["sliding_window"], extra["layer_types"]  # unused in this case
    return {
        "architectures": [name],
        "model_type": fields["model_type"],
        "vocab_size": model.vocab,
        "hidden_size": model.width,
        "intermediate_size": model.mlp,
        "num_hidden_layers": model.layers,
        "num_attention_heads": model.heads,
        "num_key_value_heads": model.kv_heads,
        "head_dim": model.head_dim,
        "hidden_act": activation,
        "max_position_embeddings": None,
        "rms_norm_eps": model.norm_eps,
        "rope_theta": model.rope_theta,
        "rope_scaling": model.rope_scaling and write_scaling(model.rope_scaling),
        "tie_word_embeddings": model.tied,
        "attention_bias": "attention_bias" in fields and "out" in model.biases,
        "bos_token_id": None,
        "eos_token_id": None,
        "torch_dtype": None,
        # Omit falsy values that equal the defaults of transformers.
        **{
            field: extra[field]
            for field, default in fields.items()
            if field in extra and (extra[field] or extra[field] != default)
        },
    }


def load_eos_ids(folder: str | AnyPath) -> list[int]:
    """Returns the stop token ids from generation_config.json, else config.json."""
    source = hub.resolve(folder)
    for name in ("generation_config.json", "config.json"):
        if stop_ids := get_eos_ids(read_optional_json(source.folder / name)):
            return stop_ids
    return []


def get_eos_ids(values: Mapping[str, Any]) -> list[int]:
    """Returns the stop token ids of a config, or else of its language model."""
    for section in values, values.get("text_config") or {}:
        if (value := section.get("eos_token_id")) is not None:
            return value if isinstance(value, list) else [value]
    return []


def encode_prompt(folder: str | AnyPath, text: str) -> list[int]:
    """Encodes a prompt with special tokens (BOS), as `AutoTokenizer` does."""
    path = hub.resolve(folder, files=hub.TOKENIZER).folder / "tokenizer.json"
    if "model" not in read_json_object(path):  # jaxlab's byte tokenizer
        return load_tokenizer(path).encode(text).tolist()
    return parse_tokenizer_json(path.read_bytes().decode()).encode(text).ids
