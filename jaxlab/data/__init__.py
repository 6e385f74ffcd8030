"""Text data: tokenizers, cached token files and deterministic batches.

`load` opens any corpus as tokens: for text, `prepare` tokenizes it once and
`open_tokens` opens the result. `train_batches` and `eval_batches` turn tokens into
Grain datasets.
"""

from jaxlab.data.batches import count_sequences, eval_batches, prefetch, train_batches
from jaxlab.data.prefixes import PrefixTree
from jaxlab.data.sequences import Batch, PairTargets
from jaxlab.data.token_files import (
    Tokens,
    describe_corpus,
    first_eval_prompt,
    load,
    open_tokens,
    prepare,
)
from jaxlab.data.tokenizer import ChatText, Tokenizer, byte_tokenizer, load_tokenizer

__all__ = [
    "Batch",
    "ChatText",
    "PairTargets",
    "PrefixTree",
    "Tokenizer",
    "Tokens",
    "byte_tokenizer",
    "count_sequences",
    "describe_corpus",
    "eval_batches",
    "first_eval_prompt",
    "load",
    "load_tokenizer",
    "open_tokens",
    "prefetch",
    "prepare",
    "train_batches",
]
