"""Hyperparameters of the pointer network."""

from dataclasses import dataclass


@dataclass(frozen=True)
class PointerSizes:
    """Hyperparameters of the pointer network; the fields of `PointerPolicy`."""

    cell: int = 4
    """size of a click-grid cell in pixels; divides the screen's height and width"""
    stride: int = 2
    """stride of the patch convolution in pixels; divides policy.cell"""
    patch: int = 12
    """kernel size of the patch convolution in pixels; a multiple of policy.stride"""
    pool: int = 2
    """max-pooling window in cells; each window is one token of the transformer"""
    features: int = 32
    """features per image patch"""
    width: int = 64
    """hidden size of the transformer"""
    layers: int = 1
    """transformer blocks"""
    heads: int = 4
    """attention heads per block"""
    typed: int | None = None
    """vocabulary size of the TYPE action, required with policy.text_encoder; None: the
    instruction's vocabulary size"""
    text_encoder: str | None = None
    """folder of a Hugging Face language model to use as the text encoder; None: word
    embeddings, trained from scratch"""
    train_text_encoder: bool = True
    """fine-tune the text encoder (policy.text_encoder) instead of freezing it"""
