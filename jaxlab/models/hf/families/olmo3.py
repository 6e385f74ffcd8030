"""Olmo 3: OLMo 2 with sliding windows, whose RoPE is not scaled."""

from typing import Any

from jaxlab.models.gpt_config import GPT
from jaxlab.models.hf.families import common
from jaxlab.models.hf.families.common import FULL, SLIDING, Family
from jaxlab.models.hf.fields import Fields
from jaxlab.models.layer_sizes import LayerSizes


def _read(config: Fields) -> GPT:
    def read_layer(kind: str) -> LayerSizes:
        rope = config.section("rope_parameters").section(kind)
        if kind == FULL and config.get("rope_scaling"):
            rope = config.section("rope_scaling")
        window = common.read_window(config, kind)
        attention = common.read_attention(config, rope, window=window, qk_norm="heads")
        return LayerSizes(attention, common.read_mlp(config))

    kinds = config.list_layer_types((FULL, SLIDING), [SLIDING] * 3 + [FULL])
    return common.read_model(config, [*map(read_layer, kinds)], norms="after")


def _write(model: GPT) -> dict[str, Any]:
    by_type = common.write_layer_types(model) | common.write_rope_by_type(model)
    return common.write_model(model) | by_type


FAMILY = Family(
    {
        "model_type": "olmo3",
        "rms_norm_eps": 1e-5,
        "rope_theta": 500000.0,
        "sliding_window": 4096,
    },
    _read,
    _write,
)
