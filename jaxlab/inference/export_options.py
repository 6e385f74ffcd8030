"""The options of `jaxlab export`, in a module that `--help` can import without JAX."""

import dataclasses
from pathlib import Path
from typing import Annotated, Literal

import tyro


@dataclasses.dataclass(frozen=True)
class Export:
    """Exports a trained run as a folder that transformers, vLLM and llama.cpp can load.

    It holds the weights, the tokenizer, its chat template and the generation config,
    a model card, and the base model's processor files and vision encoder.
    Of an RL run, it holds the latest policy, its image processor and its prompt.
    """

    run: Annotated[str | Path, tyro.conf.Positional, tyro.conf.arg(metavar="RUN")]
    """run folder or bucket URL"""
    folder: Annotated[str | Path, tyro.conf.Positional, tyro.conf.arg(metavar="FOLDER")]
    """output folder or bucket URL, new or empty"""
    dtype: Literal["auto", "float32", "bfloat16"] = "auto"
    """dtype of the merged weights; auto: float32, which is exact; bfloat16 halves the
    size, and prints how much of the update that rounds away"""
    shard_size: float = 5.0
    """maximum size of a weights file, in GB"""
    adapter: bool = False
    """export only the LoRA adapter, for peft; by default it is merged into the weights
    """
    code: str | None = None
    """Python file that defines the run's custom optimizer; it is executed"""
    base: str | None = None
    """the run's base model (--init.path or --policy.model), if it has moved"""
    step: int | Literal["best"] | None = None
    """the run's checkpoint: a step, or best for the lowest eval/loss; None: the latest
    """
    text_only: bool = False
    """export only the language model of a multimodal base, without its vision encoder
    """
