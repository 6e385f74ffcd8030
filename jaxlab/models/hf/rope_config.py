"""Converts between the RoPE settings of a `config.json` and those of a layer."""

import math
from typing import Any

from jaxlab.errors import UserError
from jaxlab.models.hf.fields import Fields, unsupported
from jaxlab.models.layer_sizes import LongRope, Rope, RopeScaling

_ORIGINAL = "original_max_position_embeddings"


def find_rope_section(config: Fields) -> Fields:
    """Returns the settings under their name in transformers 4, or else in 5."""
    name = "rope_scaling" if config.get("rope_scaling") else "rope_parameters"
    return config.section(name)


def get_rope_type(rope: Fields) -> object:
    """Returns the kind of scaling, which older files call `type`."""
    return rope.get("rope_type") or rope.get("type") or "default"


def read_rope(config: Fields, head_dim: int, rope: Fields | None = None) -> Rope:
    """Reads a layer's RoPE from the section `rope`; None: that of all layers."""
    rope = find_rope_section(config) if rope is None else rope
    merged = Fields({**config.values, **rope.values}, config.path)
    theta = merged.number("rope_theta", 10000.0)
    dims = int(head_dim * merged.number("partial_rotary_factor", 1.0))
    kind = get_rope_type(rope)
    if kind == "default":
        return Rope(dims, theta)
    if kind == "proportional":
        rope.require("factor", 1)
        return Rope(head_dim, theta, pairs=dims // 2)
    if kind in ("longrope", "su"):
        return Rope(dims, theta, _read_long_rope(config, rope, dims // 2))
    return Rope(
        dims,
        theta,
        read_scaling(config, rope),
        rounds_ramp=rope.get("truncate") is not False,
    )


def write_rope(rope: Rope | None, head_dim: int) -> dict[str, Any]:
    """Inverts `read_rope`; returns the section of transformers 5."""
    assert rope is not None
    values: dict[str, Any] = {"rope_type": "default", "rope_theta": rope.theta}
    dims = rope.dims if rope.pairs is None else 2 * rope.pairs
    if dims < head_dim:
        values["partial_rotary_factor"] = dims / head_dim
    if rope.pairs is not None:
        values["rope_type"] = "proportional"
    if not rope.rounds_ramp:
        values["truncate"] = False
    if rope.scaling is not None:
        values |= write_scaling(rope.scaling)
    return values


def _read_lengths(config: Fields, rope: Fields) -> tuple[int, float]:
    """Returns the context of pretraining, and the factor by which it is extended."""
    max_length = config.integer("max_position_embeddings", 2048)
    merged = Fields({**rope.values, **config.values}, config.path)
    original = merged.integer(_ORIGINAL, max_length)
    return original, rope.number("factor", max_length / original)


def _read_long_rope(config: Fields, rope: Fields, pairs: int) -> LongRope:
    def read_divisors(field: str) -> tuple[float, ...]:
        values = rope.get(field)
        if not isinstance(values, list) or len(values) != pairs:
            raise unsupported(rope.path, field, values)
        return tuple(Fields({field: x}, rope.path).number(field) for x in values)

    original, factor = _read_lengths(config, rope)
    magnitude = math.sqrt(1 + math.log(max(factor, 1)) / math.log(original))
    return LongRope(
        short=read_divisors("short_factor"),
        long=read_divisors("long_factor"),
        original_length=original,
        magnitude=rope.number("attention_factor", magnitude),
    )


def read_scaling(config: Fields, rope: Fields) -> RopeScaling:
    """Reads a scaling of the kind `linear`, `llama3` or `yarn`."""
    kind = get_rope_type(rope)
    if kind == "linear":
        return RopeScaling(factor=rope.number("factor"), kind="linear")
    original, factor = _read_lengths(config, rope)
    if kind == "llama3":
        return RopeScaling(
            factor=rope.number("factor"),
            low_freq_factor=rope.number("low_freq_factor"),
            high_freq_factor=rope.number("high_freq_factor"),
            original_length=original,
        )
    if kind != "yarn":
        raise UserError(
            f"{rope.path}: rope type {kind!r} is not supported; 'default', 'linear', "
            "'llama3' and 'yarn' are"
        )

    def mscale(weight: float) -> float:
        return 0.1 * weight * math.log(max(factor, 1)) + 1

    magnitude = mscale(1.0)
    if rope.get("mscale") and rope.get("mscale_all_dim"):
        magnitude = mscale(rope.number("mscale")) / mscale(
            rope.number("mscale_all_dim")
        )
    return RopeScaling(
        factor=factor,
        low_freq_factor=rope.number("beta_slow", 1.0),
        high_freq_factor=rope.number("beta_fast", 32.0),
        original_length=original,
        kind="yarn",
        magnitude=rope.number("attention_factor", magnitude),
    )


def write_scaling(scaling: RopeScaling | LongRope) -> dict[str, Any]:
    """Returns the fields of a scaling."""
    if isinstance(scaling, LongRope):
        return {
            "rope_type": "longrope",
            "short_factor": list(scaling.short),
            "long_factor": list(scaling.long),
            "attention_factor": scaling.magnitude,
            _ORIGINAL: scaling.original_length,
        }
    values = {"rope_type": scaling.kind, "factor": scaling.factor}
    if scaling.kind == "linear":
        return values
    low, high = scaling.low_freq_factor, scaling.high_freq_factor
    if scaling.kind == "llama3":
        values |= {"low_freq_factor": low, "high_freq_factor": high}
    else:
        values |= {"beta_slow": low, "beta_fast": high}
        values["attention_factor"] = scaling.magnitude
    return values | {_ORIGINAL: scaling.original_length}
