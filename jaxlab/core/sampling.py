"""Temperature, top-k and top-p sampling, and generation without a KV cache.

A sampled token depends only on the key, the sequence's index, the position and the
logits. One seed thus gives one completion, and a shorter one is its prefix.

Dims: b batch, t sequence, v vocabulary, n candidates (the most likely tokens).
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, Int

from jaxlab.core.model import Apply, Model

TOP_P_CANDIDATES = 1024
"""Number of most likely tokens that top-p tries before it sorts the vocabulary."""


def sample_token(
    logits_bv: Float[Array, "b v"],
    key_b: Array,
    temperature: float = 1.0,
    top_k: int = 0,
    top_p: float = 1.0,
) -> Int[Array, " b"]:
    """Samples one token for each sequence.

    Applies temperature, then top-k, then top-p. All three are static, so greedy
    decoding and plain sampling compile without a sort.

    Args:
        logits_bv: unnormalized log-probabilities.
        key_b: a random key for each sequence.
        temperature: divides the logits; 0 is greedy, with ties to the lowest id.
        top_k: keeps exactly the k most likely tokens, with ties to lower ids; 0 keeps
            all.
        top_p: keeps the fewest most likely tokens, at least one, whose total
            probability reaches this (Holtzman et al., arXiv 1904.09751).

    Returns:
        Token ids, int32.
    """
    if temperature == 0:
        return _argmax(logits_bv)
    # At most 0 before the division, so that no temperature overflows.
    logits = logits_bv.astype(jnp.float32)
    logits = (logits - jnp.max(logits, axis=-1, keepdims=True)) / temperature
    vocab = logits.shape[-1]
    sample = partial(_sample_candidates, key_b, top_p=top_p)
    count = min(top_k or vocab, vocab)
    if top_p == 1 and count == vocab:
        return sample(logits)
    if count == vocab > TOP_P_CANDIDATES:
        # A few tokens almost always reach top_p, and top_k finds them 100 times faster
        # than a full sort.
        log_z_b1 = jax.nn.logsumexp(logits, axis=-1, keepdims=True)
        top_bn, tokens_bn = jax.lax.top_k(logits, TOP_P_CANDIDATES)
        enough = jnp.all(jnp.sum(jnp.exp(top_bn - log_z_b1), axis=-1) >= top_p)
        return jax.lax.cond(
            enough,
            lambda: sample(top_bn, tokens_bn, log_z_b1),
            lambda: sample(*jax.lax.top_k(logits, vocab), log_z_b1),
        )
    return sample(*jax.lax.top_k(logits, count))


def _sample_candidates(
    key_b: Array,
    logits_bn: Float[Array, "b n"],
    tokens_bn: Int[Array, "b n"] | None = None,
    log_z_b1: Float[Array, "b 1"] | None = None,
    *,
    top_p: float,
) -> Int[Array, " b"]:
    """Samples among candidates, which must be sorted for top-p.

    A candidate's Gumbel noise depends on its index, not on the number of candidates.
    """
    if top_p < 1:
        if log_z_b1 is None:
            log_z_b1 = jax.nn.logsumexp(logits_bn, axis=-1, keepdims=True)
        cumulative_bn = jnp.cumsum(jnp.exp(logits_bn - log_z_b1), axis=-1)
        before_bn = jnp.pad(cumulative_bn[:, :-1], ((0, 0), (1, 0)))
        keep_bn = (before_bn < top_p).at[:, 0].set(True)
        logits_bn = jnp.where(keep_bn, logits_bn, -jnp.inf)
    noise = jax.vmap(lambda key: jax.random.gumbel(key, logits_bn.shape[1:]))(key_b)
    choice_b = _argmax(logits_bn + noise)
    if tokens_bn is not None:
        choice_b = jnp.take_along_axis(tokens_bn, choice_b[:, None], axis=-1)[:, 0]
    return choice_b.astype(jnp.int32)


def _argmax(x_bn: Float[Array, "b n"]) -> Int[Array, " b"]:
    """Returns the first maximum's index; `jnp.argmax` is three times slower on CPU."""
    max_b1 = jnp.max(x_bn, axis=-1, keepdims=True)
    last = x_bn.shape[-1] - 1
    index_bn = jax.lax.broadcasted_iota(jnp.int32, x_bn.shape, 1)
    return jnp.min(jnp.where(x_bn == max_b1, index_bn, last), axis=-1)


def sample_at_position(
    logits_bv: Float[Array, "b v"],
    key: Array,
    position_b: Int[Array, " b"],
    **sampling: Any,
) -> Int[Array, " b"]:
    """Samples each sequence's token, folding its index and position into `key`.

    `logits_bv` covers the allowed tokens; `sampling` holds keywords of `sample_token`.
    """
    key_b = jax.vmap(partial(jax.random.fold_in, key))(jnp.arange(len(position_b)))
    key_b = jax.vmap(jax.random.fold_in)(key_b, position_b)
    return sample_token(logits_bv, key_b, **sampling)


def get_generate_fn(model: Model, length: int) -> Callable[..., Iterator[np.ndarray]]:
    """Returns the model's own `generate`, or the generic one over its `apply`."""
    return model.generate or partial(generate, model.apply, length=length)


def generate(
    apply: Apply,
    params: optax.Params,
    prompts: Sequence[Sequence[int] | np.ndarray],
    *,
    length: int,
    tokens: int,
    key: Array,
    temperature: float = 1.0,
    top_k: int = 0,
    top_p: float = 1.0,
    eos: int | Sequence[int] | None = None,
    vocab: int | None = None,
) -> Iterator[np.ndarray]:
    """Generates completions with any model, with one full forward pass per token.

    Args:
        apply: the model, which sees at most the last `length` tokens.
        params: its weights.
        prompts: sequences of token ids, of any nonzero lengths.
        length: the sequence length that the model was trained with.
        tokens: number of tokens to generate for each prompt.
        key: random key; the same key gives the same completions.
        temperature: see `sample_token`; 0 is greedy.
        top_k: see `sample_token`.
        top_p: see `sample_token`.
        eos: token or tokens that end a sequence; generation stops when all have ended.
        vocab: only ids below this are sampled; None: all.

    Yields:
        The next token of each sequence, int32[b]. A finished sequence repeats its last
        token.
    """

    @jax.jit
    def step(
        params: optax.Params,
        window_bt: jax.Array,
        last_b: jax.Array,
        position_b: jax.Array,
    ) -> jax.Array:
        logits_btv = apply(params, window_bt)
        logits_bv = jnp.take_along_axis(logits_btv, last_b[:, None, None], axis=1)
        sampling = {"temperature": temperature, "top_k": top_k, "top_p": top_p}
        return sample_at_position(logits_bv[:, 0, :vocab], key, position_b, **sampling)

    sequences = [list(map(int, prompt)) for prompt in prompts]
    finished = [False] * len(sequences)
    for _ in range(tokens):
        window_bt = np.zeros((len(sequences), length), np.int32)
        for window_t, sequence in zip(window_bt, sequences, strict=True):
            window_t[: min(len(sequence), length)] = sequence[-length:]
        length_b = np.array([len(sequence) for sequence in sequences], np.int32)
        sampled_b = step(params, window_bt, np.minimum(length_b, length) - 1, length_b)
        for i, token in enumerate(np.asarray(sampled_b)):
            sequences[i].append(sequences[i][-1] if finished[i] else int(token))
            finished[i] = finished[i] or (
                eos is not None and sequences[i][-1] in np.ravel(eos)
            )
        yield np.array([sequence[-1] for sequence in sequences], np.int32)
        if all(finished):
            return
