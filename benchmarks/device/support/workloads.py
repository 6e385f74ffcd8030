"""The models and sizes that all arms share, in their full and their tiny form."""

import dataclasses
from typing import NamedTuple

from jaxlab import config
from jaxlab.system.auto import is_auto

GLOBAL_BATCH_SIZES = {"gpt_124m": 128, "gpt_1b": 64}
"""Sequences a step: enough that the optimizer takes about 1 % of its time."""
LORA_RANK = 16
TINY_SHAPE = dict(layers=1, width=32, heads=2, kv_heads=1, head_dim=16, mlp=64)
TINY_VOCAB = 1024
LLAMA_1B = config.GPT(
    vocab=128_256,
    layers=16,
    width=2048,
    heads=32,
    kv_heads=8,
    mlp=8192,
    tied=True,
    rope_theta=500_000.0,
    rope_scaling=config.RopeScaling(factor=32.0),
    dtype="bfloat16",
    scan=False,
)


class Sizes(NamedTuple):
    """The amounts of work."""

    conversations: int
    median_words: int
    """The median length of a conversation; a word is a token."""
    prompt_tokens: int
    warmup_tokens: int
    """The first tokens of a round of decoding, which are not timed."""
    timed_tokens: int
    seconds: float
    """The least time that an arm's rounds take together."""


def get_sizes(tiny: bool) -> Sizes:
    """Returns the sizes of a form."""
    if tiny:
        return Sizes(
            96, 16, prompt_tokens=8, warmup_tokens=1, timed_tokens=4, seconds=0
        )
    return Sizes(
        3000, 250, prompt_tokens=1024, warmup_tokens=32, timed_tokens=128, seconds=2
    )


def make_llama(tiny: bool) -> config.GPT:
    """Returns the resolved model that is fine-tuned and decoded."""
    model = _shrink(LLAMA_1B) if tiny else LLAMA_1B
    return model.resolved(model.vocab)


def make_run(name: str, tiny: bool) -> config.Run:
    """Returns a shipped config with a smaller global batch, and its model resolved.

    The number of micro-batches shrinks in proportion, and stays open to the fit.
    """
    run = config.parse([name])
    assert is_auto(run, "grad_accum_steps")
    batch_size = GLOBAL_BATCH_SIZES[name]
    micro_batches = max(run.grad_accum_steps * batch_size // run.batch_size, 1)
    run = dataclasses.replace(
        run, batch_size=batch_size, grad_accum_steps=config.auto(micro_batches)
    )
    if tiny:
        return dataclasses.replace(
            run, model=_shrink(run.model).resolved(TINY_VOCAB), batch_size=8, seq_len=16
        )
    vocab = int(run.data.tokenizer.removeprefix("bpe:"))
    return dataclasses.replace(run, model=run.model.resolved(vocab))


def _shrink(model: config.GPT) -> config.GPT:
    return dataclasses.replace(model, **TINY_SHAPE, vocab=TINY_VOCAB)
