"""A tiny model, its tokenizer and its training program."""

import dataclasses

from jaxlab import config
from jaxlab.data import byte_tokenizer
from jaxlab.training.program import build_program, resolve_init

MODEL = config.GPT(layers=2, width=16, heads=2, mlp=32, vocab=320, dtype="float32")
TOKENIZER = byte_tokenizer()


def make_program(out, base=None, **fields):
    run = config.Run(str(out), **{"model": MODEL} | fields)
    if base is not None:
        init, data = config.Init(str(base)), config.Data(tokenizer="init")
        run = resolve_init(dataclasses.replace(run, init=init, data=data))
    return build_program(run, TOKENIZER.vocab_size)
