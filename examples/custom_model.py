"""Trains a language model of your own with jaxlab's trainer.

A model is a frozen dataclass whose `build` returns `init` and `apply`. This file is
also a config: `jaxlab train examples/custom_model.py --model.width 128`.
"""

import shutil
from collections.abc import Callable
from dataclasses import dataclass

import jax
import jax.numpy as jnp

from jaxlab.config import AdamW, Checkpoint, Evaluate, Run, Sample
from jaxlab.train import train
from jaxlab.training import read_jsonl

Params = dict[str, jax.Array]


@dataclass(frozen=True)
class WindowMLP:
    """An MLP that predicts the next token from the last few tokens."""

    width: int = 64
    """size of the hidden layer"""
    window: int = 4
    """number of tokens in the context"""

    def build(self, vocab: int) -> tuple[Callable, Callable]:
        """Returns `init(key)` and `apply(params, tokens)` for a vocabulary size."""

        def init(key: jax.Array) -> Params:
            embed_key, head_key = jax.random.split(key)
            shape = (self.window, vocab, self.width)
            return {
                "embed": 0.1 * jax.random.normal(embed_key, shape),
                "head": 0.1 * jax.random.normal(head_key, (self.width, vocab)),
            }

        def apply(params: Params, tokens: jax.Array) -> jax.Array:
            """Maps int[batch, length] to causal logits, float[batch, length, vocab]."""
            hidden = sum(
                table[jnp.pad(tokens, ((0, 0), (shift, 0)))[:, : tokens.shape[1]]]
                for shift, table in enumerate(params["embed"])
            )
            return jax.nn.gelu(hidden) @ params["head"]

        return init, apply


def config() -> Run:
    """Returns a run on the default corpus: Python's standard library, as bytes."""
    return Run(
        out="runs/examples/custom_model",
        steps=200,
        seq_len=64,
        log_every=100,
        model=WindowMLP(),
        optimizer=AdamW(lr=2e-2, warmup=10),
        evaluate=Evaluate(every=0),
        checkpoint=Checkpoint(every=0),
        sample=Sample(tokens=40),
    )


if __name__ == "__main__":
    run = config()
    shutil.rmtree(run.out, ignore_errors=True)  # otherwise the run would resume
    train(run)
    first, *_, last = read_jsonl(f"{run.out}/metrics.jsonl")
    print(f"loss: {first['train/loss']:.3f} -> {last['eval/loss']:.3f} (held out)")
