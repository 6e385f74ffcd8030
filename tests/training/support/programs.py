"""A tiny model, its tokenizer and its training program."""

import dataclasses
from pathlib import Path

import jax
import numpy as np

from jaxlab import checkpoint, config
from jaxlab.data import byte_tokenizer
from jaxlab.training import restore
from jaxlab.training.inputs import resolve_init
from jaxlab.training.program import build_program
from tests.core.support.pair import Pair
from tests.support.runs import tiny
from tests.training.support.cells import Blocks

MODEL = config.GPT(layers=2, width=16, heads=2, mlp=32, vocab=320, dtype="float32")
TOKENIZER = byte_tokenizer()


def make_program(out, base=None, **fields):
    run = config.Run(str(out), **{"model": MODEL} | fields)
    if base is not None:
        init, data = config.Init(str(base)), config.Data(tokenizer="init")
        run = resolve_init(dataclasses.replace(run, init=init, data=data))
    return build_program(run, TOKENIZER.vocab_size)


def tiny_pair(tmp_path, **fields):
    """Returns a tiny run of `Pair`, whose compiled step is the same for any `steps`."""
    constant = config.AdamW(lr=1e-2, schedule="constant", warmup=0)
    return tiny(tmp_path, model=Pair(), optimizer=constant, **fields)


def tiny_blocks(tmp_path, **fields):
    """Returns `tiny_pair`'s run with `Blocks`, whose loss depends on every token."""
    return dataclasses.replace(tiny_pair(tmp_path, **fields), model=Blocks())


def store_run(program, step=1):
    """Writes a run folder with a random state, and returns that state."""
    random = np.random.default_rng(step).normal
    state = jax.tree.map(
        lambda x: jax.device_put(random(size=x.shape).astype(x.dtype), x.sharding),
        restore.to_checkpoint(program, program.abstract),
    )
    out = Path(program.run.out)
    description = restore.describe_checkpoint(program, TOKENIZER.fingerprint)
    with checkpoint.open_checkpoints(out / "checkpoints") as checkpoints:
        checkpoint.save(checkpoints, step, state, description)
    config.save(program.run, out / "config.json")
    TOKENIZER.save(out / "tokenizer.json")
    return jax.device_get(state)
