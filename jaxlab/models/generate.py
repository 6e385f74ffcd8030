"""Autoregressive generation with a KV cache.

Prefill runs all but the last token of each prompt through the model in chunks, without
computing logits. Each decode step then feeds every sequence its newest token and
samples the next (`jaxlab.core.sampling`). Prompts are right-padded: a sequence never
attends past its own position, and overwrites the padding as it advances. A recurrent
layer skips the padding.

Shape suffixes: b batch, t sequence, v vocabulary.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Int

from jaxlab._compat import cpu_compiler_options
from jaxlab.core.sampling import sample_at_position
from jaxlab.errors import ConfigError
from jaxlab.models import gpt
from jaxlab.models.delta_rule import DeltaCache
from jaxlab.models.gpt_sizes import GPTSizes
from jaxlab.models.kernels import on_cpu
from jaxlab.models.kv_cache import Caches, KVCache, empty_sampling_cache
from jaxlab.parallel.mesh import RULES, constrain

PREFILL_CHUNK = 512
"""The maximum number of prompt tokens per prefill call, which bounds memory."""
FLOAT32_PARAMS = ("scale", "log_rate", "step_bias", "conv")
"""The parameters that the model reads in float32: of norms and of the delta rule."""


def _shard_cache(cache: Caches) -> Caches:
    layers = (None,) if isinstance(cache, KVCache) else ()
    names = (*layers, "batch", None, "kv_heads", None)

    def shard(x: Any) -> Any:
        if isinstance(x, DeltaCache):
            recent_bwm = constrain(x.recent_bwm, "batch")
            return DeltaCache(recent_bwm, constrain(x.state_bhev, "batch", "heads"))
        return constrain(x, *names)

    return jax.tree.map(shard, cache, is_leaf=lambda x: isinstance(x, DeltaCache))


def _forward(model, params, cache, tokens_bt, positions_bt, **inputs):
    inputs |= {"positions_bt": positions_bt, "cache": cache}
    result: Any = gpt.GPT(model).apply({"params": params}, tokens_bt, **inputs)
    return result[0], _shard_cache(result[1])


@partial(jax.jit, static_argnames=("model", "rows", "slots"))
def _new_cache(model: GPTSizes, rows: int, slots: int) -> Caches:
    return _shard_cache(empty_sampling_cache(model, rows, slots))


class LazyJit:
    """`jax.jit` with the compiler options of the platform that it is called for."""

    def __init__(self, function: Callable[..., Any], **jit_options: Any) -> None:
        functools.update_wrapper(self, function)
        self._jit = partial(jax.jit, function, **jit_options)
        self._by_platform: dict[bool, Any] = {}

    @property
    def _jitted(self) -> Any:
        if (is_cpu := on_cpu()) not in self._by_platform:
            options = cpu_compiler_options("float32", few_rows=True) if is_cpu else {}
            self._by_platform[is_cpu] = self._jit(compiler_options=options)
        return self._by_platform[is_cpu]

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._jitted(*args, **options)

    def __getattr__(self, name: str) -> Any:
        """Forwards other attributes, such as `lower`, to the jitted function."""
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._jitted, name)


@partial(LazyJit, static_argnames="model", donate_argnames="cache")
def prefill(
    model: GPTSizes,
    params: optax.Params,
    cache: Caches,
    tokens_bt: Int[Array, "b t"],
    start: Int[Array, ""],
    **inputs: Array,
) -> Caches:
    """Writes the tokens at positions start, start + 1, ... to the donated cache.

    `inputs` are further arguments of `gpt.GPT`, such as image embeddings.
    """
    time_t = jnp.arange(tokens_bt.shape[1])
    positions_bt = jnp.broadcast_to(start + time_t[None], tokens_bt.shape)
    return _forward(model, params, cache, tokens_bt, positions_bt, **inputs)[1]


@partial(
    LazyJit,
    static_argnames=("model", "temperature", "top_k", "top_p", "vocab"),
    donate_argnames="cache",
)
def decode(
    model: GPTSizes,
    params: optax.Params,
    cache: Caches,
    token_b: Int[Array, " b"],
    position_b: Int[Array, " b"],
    key: chex.PRNGKey,
    *,
    temperature: float = 0.0,
    top_k: int = 0,
    top_p: float = 1.0,
    vocab: int | None = None,
    shift_b: Int[Array, " b"] | None = None,
) -> tuple[Int[Array, " b"], Int[Array, " b"], Caches]:
    """Runs one decode step: feeds each sequence its token and samples the next.

    Returns the sampled tokens (replicated), their positions and the updated cache,
    whose input is donated. `key` is the same for all steps; the sequence index and
    position are folded in. `shift_b` offsets the RoPE positions from `position_b`,
    after images. For the sampling options, see `generate_tokens`.
    """
    inputs = {}
    if shift_b is not None:
        inputs["places_bte"] = (position_b + shift_b)[:, None, None]
    logits_btv, cache = _forward(
        model, params, cache, token_b[:, None], position_b[:, None], **inputs
    )
    position_b = position_b + 1
    sampling = {"temperature": temperature, "top_k": top_k, "top_p": top_p}
    token_b = sample_at_position(logits_btv[:, 0, :vocab], key, position_b, **sampling)
    return constrain(token_b, None), position_b, cache


def bucket_length(size: int) -> int:
    """Rounds a length up to a bucket, to limit recompilation.

    The buckets are 32, 64, ..., 256, 320, ...: four per doubling, so at most 25%
    padding.
    """
    step = max(32, 1 << max((size - 1).bit_length() - 3, 0))
    return max(-(-size // step), 1) * step


class GenerationShapes(NamedTuple):
    """The bucketed shapes that `prefill` and `decode` are compiled for."""

    chunk: int
    """Prompt tokens per prefill call."""
    padded: int
    """Total prefill length, a multiple of `chunk`."""
    slots: int
    """Length of the KV cache."""


def choose_shapes(
    prompts: Sequence[Sequence[int] | np.ndarray], tokens: int
) -> GenerationShapes:
    """Chooses the shapes for generating `tokens` tokens after each prompt."""
    length = max(map(len, prompts)) - 1  # the first decode step takes the last token
    chunk = next((size for size in (8, 32, 128) if length <= 3 * size), PREFILL_CHUNK)
    chunk = min(chunk, PREFILL_CHUNK)
    padded = -(-length // chunk) * chunk
    needed = max(length + tokens, padded, 128)
    # An oversized cache costs less than a recompilation, unless it is long.
    power_of_two = 1 << (needed - 1).bit_length()
    slots = power_of_two if needed <= 2048 else bucket_length(needed)
    return GenerationShapes(chunk, padded, slots)


class Programs(NamedTuple):
    """Compiled `prefill` and `decode`, which take no static arguments."""

    prefill: Any
    decode: Any


def compile_generation(
    model: GPTSizes,
    prompts: Sequence[Sequence[int] | np.ndarray],
    *,
    tokens: int,
    temperature: float = 1.0,
    top_k: int = 0,
    top_p: float = 1.0,
    vocab: int | None = None,
    matrix_dtype: str = "float32",
) -> Programs:
    """Compiles generation ahead of time, for example while the parameters are loading.

    The arguments must match those later passed to `generate_tokens`, whose parameters
    must have the dtypes of `choose_param_dtype` for `matrix_dtype`.
    """
    _check_arguments(model, prompts, tokens, temperature, top_k, top_p)
    shape = len(prompts), choose_shapes(prompts, tokens)
    sampling = temperature, top_k, top_p, vocab
    return _compile(_without_remat(model), matrix_dtype, *shape, *sampling)


def choose_param_dtype(path: Sequence[Any], matrix_dtype: str) -> str:
    """Returns the dtype in which sampling reads a parameter."""
    is_float32 = getattr(path[-1], "key", None) in FLOAT32_PARAMS
    return "float32" if is_float32 else matrix_dtype


@functools.cache
def _compile(model, dtype, rows, size, temperature, top_k, top_p, vocab) -> Programs:
    int32 = partial(jax.ShapeDtypeStruct, dtype=jnp.int32)
    params = jax.tree.map_with_path(
        lambda path, x: jax.ShapeDtypeStruct(x.shape, choose_param_dtype(path, dtype)),
        gpt.param_shapes(model),
    )
    per_sequence = int32((rows,))
    cache = jax.eval_shape(lambda: empty_sampling_cache(model, rows, size.slots))
    key = jax.eval_shape(lambda: jax.random.key(0))
    sampling = dict(temperature=temperature, top_k=top_k, top_p=top_p, vocab=vocab)
    shared = model, params, cache
    inputs = {"lengths_b": per_sequence} if model.is_recurrent else {}
    lowered = (
        prefill.lower(*shared, int32((rows, size.chunk)), int32(()), **inputs),
        decode.lower(*shared, per_sequence, per_sequence, key=key, **sampling),
    )
    with ThreadPoolExecutor() as pool:
        return Programs(*pool.map(lambda x: x.compile(), lowered))


def _without_remat(model: GPTSizes) -> GPTSizes:
    # remat only affects training, and would be a needless compilation cache key.
    return dataclasses.replace(model, remat="none")


def generate_tokens(
    model: GPTSizes,
    params: optax.Params,
    prompts: Sequence[Sequence[int] | np.ndarray],
    *,
    tokens: int,
    key: chex.PRNGKey,
    temperature: float = 1.0,
    top_k: int = 0,
    top_p: float = 1.0,
    eos: int | Sequence[int] | None = None,
    vocab: int | None = None,
    programs: Programs | None = None,
) -> Iterator[np.ndarray]:
    """Generates continuations of a batch of prompts, streaming one step at a time.

    With sharded parameters, iterate inside `jax.set_mesh`. The KV cache is sized to
    fit, so only LongRoPE has a length limit.

    Args:
        model: a resolved config (`GPT.resolved`).
        params: its parameters.
        prompts: non-empty sequences of token ids, of any lengths.
        tokens: maximum number of new tokens.
        key: the PRNG key for sampling.
        temperature: sampling temperature; 0 is greedy.
        top_k: sample from the k most probable tokens; 0: from all.
        top_p: nucleus sampling threshold.
        eos: stop token(s). Iteration ends when every sequence has stopped.
        vocab: sample only ids below this, for a padded vocabulary; None: all.
        programs: the result of `compile_generation`; None: compile on demand.

    Yields:
        The next token of each sequence, int32[b]. Finished ones repeat their stop
        token.

    Raises:
        ConfigError: a prompt is missing, empty or outside the vocabulary, or a sampling
            parameter is out of range.

    Examples:
        >>> import jax
        >>> from jaxlab import config, models
        >>> sizes = config.GPT(layers=1, width=16, heads=2).resolved(vocab=64)
        >>> key = jax.random.key(0)
        >>> params = models.init_params(sizes, key)
        >>> len(list(models.generate_tokens(sizes, params, [[1]], tokens=3, key=key)))
        3
    """
    _check_arguments(model, prompts, tokens, temperature, top_k, top_p)
    sampling = dict(temperature=temperature, top_k=top_k, top_p=top_p, vocab=vocab)
    model = _without_remat(model)
    programs = programs or Programs(
        partial(prefill, model), partial(decode, model, **sampling)
    )
    return _decode_loop(model, params, prompts, tokens, key, programs, eos)


def _check_arguments(model, prompts, tokens, temperature, top_k, top_p):
    if not len(prompts):
        raise ConfigError("there is no prompt to continue")
    for row, prompt in enumerate(prompts):
        ids = np.asarray(prompt)
        if not ids.size:
            raise ConfigError(f"prompt {row} is empty; give it at least one token")
        if ids.min() < 0 or ids.max() >= model.vocab:
            bad = ids[(ids < 0) | (ids >= model.vocab)][0]
            raise ConfigError(
                f"prompt {row} has token {bad}, but the model's vocabulary ends at "
                f"{model.vocab - 1}; use the model's own tokenizer"
            )
    total = max(map(len, prompts)) + tokens
    if model.long_rope and total > model.long_rope.original_length:
        raise ConfigError(
            f"the prompt and the new tokens are {total:,}, but a model with LongRoPE "
            f"samples only up to {model.long_rope.original_length:,}; ask for fewer"
        )
    for name, value, low, high in (
        ("tokens", tokens, 0, np.inf),
        ("temperature", temperature, 0, np.inf),
        ("top_k", top_k, 0, np.inf),
        ("top_p", top_p, 0, 1),
    ):
        if not low <= value <= high:
            bounds = f"at least {low}" if high == np.inf else f"from {low} to {high}"
            raise ConfigError(f"{name} is {value}, and must be {bounds}")


def _decode_loop(model, params, prompts, tokens, key, programs, eos):
    if not tokens:
        return
    rows = len(prompts)
    (chunk, padded, slots) = choose_shapes(prompts, tokens)
    tokens_bt, length_b = pad_prompts(prompts, padded)
    cache = _new_cache(model, len(tokens_bt), slots)
    for start in range(0, padded, chunk):
        chunk_bt = tokens_bt[:, start : start + chunk]
        lengths_b = np.clip(length_b - 1 - start, 0, chunk)
        inputs = {"lengths_b": lengths_b} if model.is_recurrent else {}
        cache = programs.prefill(params, cache, chunk_bt, np.int32(start), **inputs)

    step = partial(programs.decode, params, key=key)
    position_b = length_b - 1
    last_b = tokens_bt[np.arange(len(tokens_bt)), position_b]
    finished_b = np.zeros(len(tokens_bt), bool)
    next_b, position_b, cache = step(cache, *_replicate(last_b, position_b))
    for remaining in reversed(range(tokens)):
        sampled_b = next_b
        if remaining:  # dispatch the next step before the host blocks on this one
            next_b, position_b, cache = step(cache, sampled_b, position_b)
        last_b = np.where(finished_b, last_b, np.asarray(sampled_b))
        yield last_b[:rows]
        if eos is not None:
            finished_b |= np.isin(last_b, eos)
            if finished_b[:rows].all():
                return


@jax.jit
def _replicate(*arrays: Any) -> list[Array]:
    """Shards `decode`'s first inputs like its outputs, so that it is compiled once."""
    return [constrain(x, None) for x in arrays]


def pad_prompts(
    prompts: Sequence[Sequence[int] | np.ndarray], padded: int
) -> tuple[np.ndarray, np.ndarray]:
    """Returns zero-padded prompts, int32[b, padded + 1], and their lengths, int32[b].

    Dummy prompts pad the batch to a multiple of its number of shards.
    """
    sizes = jax.sharding.get_abstract_mesh().shape
    shards = math.prod(sizes.get(axis, 1) for axis in RULES["batch"])
    prompts = [*prompts, *[[0]] * (-len(prompts) % shards)]
    length_b = np.array([len(prompt) for prompt in prompts], np.int32)
    tokens_bt = np.zeros((len(prompts), padded + 1), np.int32)
    for row, prompt in enumerate(prompts):
        tokens_bt[row, : len(prompt)] = prompt
    return tokens_bt, length_b
