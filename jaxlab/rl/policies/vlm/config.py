"""Hyperparameters of the VLM policy."""

from dataclasses import dataclass, field
from typing import Literal

from jaxlab.config import LoRA


@dataclass(frozen=True)
class VLMSizes:
    """Hyperparameters of the VLM policy; the fields of `rl.config.VLMPolicy`."""

    model: str | None = None
    """Hub name or folder of a Hugging Face vision-language model (SmolVLM, Qwen-VL);
    None: a small, randomly initialized one with the sizes below"""
    action_format: Literal[
        "ui-tars",
        "ui-tars-1.5",
        "openai",
        "anthropic",
        "qwen2.5-vl",
        "qwen3-vl",
        "label",
        "element",
        "element-name",
    ] = "ui-tars"
    """action format, named after the model family that uses it; label: the response is
    the beginning of the label to click, the prompt lists the labels from the DOM, and
    objective.entropy rewards their mean log-probability; element: the prompt lists the
    page's elements, and decoding is constrained to the valid actions on them;
    element-name: responses name the elements instead of numbering them, and one forward
    pass scores them all, which is faster"""
    history_length: int = 1
    """history length: recent screenshots in the prompt, with the responses to them"""
    max_new_tokens: int = 32
    """maximum response length in tokens; a truncated action is reported and not
    executed; element-name has none"""
    thoughts: bool = True
    """prompt a pretrained model (policy.model) for reasoning before each action;
    label, element and element-name have none"""
    pixels: int = 1280 * 720
    """maximum pixels per screenshot; larger ones are downscaled (SmolVLM: all are
    resized to a square of at most this area)"""
    dtype: Literal["float32", "bfloat16"] = "float32"
    """compute dtype (precision); trained parameters are always float32"""
    remat: Literal["none", "block", "dots"] = "none"
    """rematerialization (gradient checkpointing) policy, to save memory"""
    micro_batch_size: int | None = None
    """micro-batch size for gradient accumulation, in responses; None: a few on a CPU,
    the whole batch on accelerators"""
    layers: int = 3
    """transformer blocks of the language model"""
    width: int = 128
    """hidden size of the language model"""
    heads: int = 4
    """attention heads of the language model"""
    vision_layers: int = 3
    """transformer blocks of the vision encoder"""
    vision_width: int = 96
    """hidden size of the vision encoder"""
    vision_heads: int = 3
    """attention heads of the vision encoder"""
    patch: int = 8
    """patch size in pixels"""
    merge: int = 2
    """spatial merge size: merge x merge patches become one language-model token"""
    lora: LoRA = field(default_factory=LoRA)
    scan: bool = False
    """scan over the language model's layers: compiles faster, runs slower on a CPU"""
    cache_features: bool = False
    """run the frozen vision encoder once per distinct screenshot, and share the result
    between the workers and the trainer; requires lora.rank"""
    responses_per_prompt: int = 1
    """responses to the same prompt that share its forward pass in the trainer, such as
    curation.n_max; above 1, the workers also prefill each distinct prompt only once"""
    image_adapter: float = 0.0
    """scale of a trained linear map on the image features that differ between a task's
    screens, such as 0.3; requires SmolVLM and cache_features; 0: none"""
    prompt: str | None = field(default=None, kw_only=True)
    """the prompt that a Qwen-VL model was trained with: ui-tars for that package's, or
    a text file that contains {instruction}; it begins the user's first turn, and counts
    toward envs.tokens; None: jaxlab's description of the action format"""
    history_responses: int | None = field(default=None, kw_only=True)
    """with prompt: recent responses in the prompt; those from before history_length
    appear without their screenshots; None: history_length - 1"""
