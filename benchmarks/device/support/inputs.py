"""Generates a model with random weights, its tokenizer, and conversations."""

import contextlib
import functools
import importlib
import json
import math
import random
import string
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax

from benchmarks.device.support import workloads
from jaxlab import config, data, models
from jaxlab.commands.train import LATER_IMPORTS
from jaxlab.data.tokenizer import train_bpe
from jaxlab.models import hf

CHAT_TEMPLATE = (
    "{% for message in messages %}"
    "{{ message['role'] + ':' + message['content'] + eos_token }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
CONTEXT = 131_072
HELD_OUT_CONVERSATIONS = 30
LENGTH_SIGMA = 0.6
"""The standard deviation of the logarithm of a conversation's length."""
MAX_TOKENIZER_VOCAB = 8192


def make_random_params(model: config.GPT) -> optax.Params:
    """Returns bfloat16 weights; compiles much faster than `models.init_params`."""

    @functools.partial(jax.jit, static_argnames="shape")
    def sample(seed: int, shape: tuple[int, ...]) -> jax.Array:
        if len(shape) == 1:  # a norm's scale
            return jnp.ones(shape, jnp.bfloat16)
        weights = 0.02 * jax.random.normal(jax.random.key(seed), shape)
        return weights.astype(jnp.bfloat16)

    leaves, tree = jax.tree.flatten(models.param_shapes(model))
    return tree.unflatten([sample(i, x.shape) for i, x in enumerate(leaves)])


def make_conversation(
    words: list[str], median: int, rng: random.Random
) -> dict[str, Any]:
    """Returns a prompt and its completion, of log-normal length."""
    length = round(rng.lognormvariate(math.log(median), LENGTH_SIGMA))
    length = min(max(length, median // 8), 4 * median)
    prompt_length = max(round(length * rng.uniform(0.1, 0.5)), 1)
    text = rng.choices(words, k=length)
    return {
        "prompt": [{"role": "user", "content": "".join(text[:prompt_length])}],
        "completion": [{"role": "assistant", "content": "".join(text[prompt_length:])}],
    }


def write_model(folder: Path, model: config.GPT, tokenizer: data.Tokenizer) -> None:
    """Writes a Hugging Face checkpoint with a chat template."""
    params = make_random_params(model)
    hf.save(folder, model, params, tokenizer, dtype="bfloat16", context=CONTEXT)
    path = folder / "tokenizer_config.json"
    settings = json.loads(path.read_text()) | {"chat_template": CHAT_TEMPLATE}
    path.write_text(json.dumps(settings))


def import_trainer() -> None:
    """Imports the trainer's modules, so that the timed command reads no cold files."""
    for module in "jaxlab.train", *LATER_IMPORTS:
        with contextlib.suppress(ImportError):
            importlib.import_module(module)


def write_inputs(tiny: bool) -> dict[str, Any]:
    """Writes model/, rows.jsonl and held_out.jsonl; returns the rows' `tokens`."""
    model = workloads.make_llama(tiny)
    sizes = workloads.get_sizes(tiny)
    rng = random.Random(0)
    vocab = min(model.vocab, MAX_TOKENIZER_VOCAB)
    # So few words that the merges make a token of each.
    letters = [rng.choices(string.ascii_lowercase, k=5) for _ in range(vocab // 8)]
    words = [" " + "".join(x) for x in letters]
    tokenizer = train_bpe([*words, "user", "assistant"] * 2, vocab)
    write_model(Path("model"), model, tokenizer)
    counts = {"rows": sizes.conversations, "held_out": HELD_OUT_CONVERSATIONS}
    for name, count in counts.items():
        rows = [make_conversation(words, sizes.median_words, rng) for _ in range(count)]
        Path(f"{name}.jsonl").write_text("".join(json.dumps(x) + "\n" for x in rows))
    tokens = data.load("rows.jsonl", "model", validation="held_out.jsonl")
    if not tiny:
        import_trainer()
    return {"tokens": len(tokens.train)}
