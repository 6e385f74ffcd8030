"""The architectures of transformers that map onto `GPT.blocks`, a file for each."""

from jaxlab.models.hf.families import gemma4, gpt_oss, ministral3, olmo3, phi3, qwen3_5
from jaxlab.models.hf.families.common import Family

FAMILIES: dict[str, Family] = {
    "Qwen3_5ForCausalLM": qwen3_5.DENSE,
    "Qwen3_5MoeForCausalLM": qwen3_5.MOE,
    "Gemma4ForCausalLM": gemma4.FAMILY,
    "GptOssForCausalLM": gpt_oss.FAMILY,
    "Ministral3ForCausalLM": ministral3.FAMILY,
    "Phi3ForCausalLM": phi3.FAMILY,
    "Olmo3ForCausalLM": olmo3.FAMILY,
}
"""By the class of the language model, which `GPT.family` names."""
