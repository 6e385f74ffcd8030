"""Ministral 3 and Devstral 2: Mistral with queries that grow with their position."""

import dataclasses
from typing import Any

from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.families import common
from jaxlab.models.hf.families.common import Family
from jaxlab.models.hf.fields import Fields
from jaxlab.models.hf.rope_config import find_rope_section
from jaxlab.models.layer_sizes import LayerSizes

_GROWTH = "llama_4_scaling_beta"


def _read(config: Fields) -> GPT:
    config.require("attention_bias", False)
    attention = common.read_attention(config, window=common.read_window(config))
    section = find_rope_section(config)
    if section.get(_GROWTH):
        section.require("rope_type", "yarn")  # the growth needs its original length
        assert attention.rope is not None
        rope = dataclasses.replace(attention.rope, query_growth=section.number(_GROWTH))
        attention = dataclasses.replace(attention, rope=rope)
    return common.read_model(config, [LayerSizes(attention, common.read_mlp(config))])


def _write(model: GPT) -> dict[str, Any]:
    values = common.write_model(model)
    (attention,) = common.index_attention(model).values()
    assert attention.rope is not None
    values["rope_parameters"][_GROWTH] = attention.rope.query_growth
    return values | {"sliding_window": attention.window}


FAMILY = Family(
    {
        "model_type": "ministral3",
        "rms_norm_eps": 1e-5,
        "num_key_value_heads": 8,
        "head_dim": 128,
        "rope_parameters": {
            "rope_type": "yarn",
            "rope_theta": 1000000.0,
            "factor": 16.0,
            "original_max_position_embeddings": 16384,
            "attention_factor": 1.0,
            _GROWTH: 0.1,
        },
    },
    _read,
    _write,
)
