"""Scores each valid action, and then each span of the instruction that it could type.

An action's score depends on its features, the page's, and the other actions'. That
network is permutation-equivariant, like Deep Sets (arXiv 1703.06114). Max pooling lets
an action depend on whether others exist: submit once no field is left to fill.

A span's score is the sum of a start score, an end score, and a score of each word
inside. They come from a convolution over the words, conditioned on the chosen action,
and are added to the fixed prior of `words.describe_words`.

Version 3 can decline. It also max-pools a layer over the instruction's words, so that
one word, such as a negation or a second verb, can outweigh the rest of a long sentence.

Shape suffixes: b batch, n actions, w words, s spans, f features, d width.
"""

import math
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from jaxlab.rl.policies.api import ActionScores, Policy, SampledActions
from jaxlab.rl.policies.element import table
from jaxlab.rl.policies.element.words import PRIOR_SCALE

Array = jax.Array | np.ndarray
Params = Mapping[str, Array]
MICRO_BATCH_SIZE = 32
INPUT_SCALE = 0.05
"""Initial standard deviation of the input weights; most features are 0."""
OFFSETS = (-2, -1, 0, 1, 2, 3, 4)
"""Offsets from the word most like a field's label, each of which is a feature."""
_IMPOSSIBLE = -1e30


class Choices(NamedTuple):
    """A categorical distribution for each example."""

    tokens: jax.Array
    """int32 [b, choices]; 0: padding."""
    logp: jax.Array


def build(hidden_size: int, version: int = 2) -> Policy:
    """Builds the policy, whose `instruction` input comes from `PageFeatures`."""
    return Policy(
        jax.jit(partial(init_params, hidden_size, version=version)),
        partial(act, version=version),
        partial(score, version=version),
        table.decode_action,
        table.encode_action,
        gestures=True,
        micro_batch_size=MICRO_BATCH_SIZE,
    )


def init_params(width: int, key: jax.Array, version: int = 2) -> Params:
    """Implements `Policy.init`."""
    if version == 4:
        # With weights of 0, a task of one record is learned just as in version 3.
        params = init_params(width, key, version=3)
        added = table.ACTION_FEATURES[4] - table.ACTION_FEATURES[3]
        return {**params, "action": jnp.pad(params["action"], ((0, added), (0, 0)))}
    hidden = width**-0.5
    shapes_and_scales = {
        "action": ((table.ACTION_FEATURES[version], width), INPUT_SCALE),
        "page": ((table.PAGE_FEATURES, 2 * width), INPUT_SCALE / 4),
        "own": ((width, width), hidden),
        "pooled": ((width, width), hidden / 2),
        "output": ((width,), hidden),
        "word": ((3 * table.WORD_FEATURES + len(OFFSETS), width), INPUT_SCALE / 2),
        "field": ((width, width), hidden / 2),
        "span": ((width, 3), hidden),
    }
    if version > 2:
        shapes_and_scales |= {
            "request": ((table.REQUEST_FEATURES, width), INPUT_SCALE),
            "intent": ((width, 2 * width), hidden / 4),
            "decline": ((width,), hidden / 4),
        }
    # One sample for all, since each further one takes long to compile.
    sizes = [math.prod(shape) for shape, _ in shapes_and_scales.values()]
    parts = jnp.split(jax.random.normal(key, (sum(sizes),)), np.cumsum(sizes)[:-1])
    named = zip(shapes_and_scales.items(), parts, strict=True)
    return {name: scale * x.reshape(shape) for (name, (shape, scale)), x in named}


def score_targets(
    params: Params, rows: table.Rows, temperature: ArrayLike
) -> tuple[Choices, jax.Array]:
    """Returns the first token's distribution, and the actions' states [b, n, d]."""
    tokens_bn = rows.actions[..., 0]
    page_b1d = _read_features(rows.page, 0) @ params["page"]
    bonus_bn = 0
    if "request" in params:
        request_bwd = jax.nn.relu(_read_features(rows.request, 0) @ params["request"])
        request_b1d = request_bwd.max(1, keepdims=True)
        page_b1d += request_b1d @ params["intent"]
        is_decline_bn = tokens_bn == table.DECLINE_TOKEN
        bonus_bn = jnp.where(is_decline_bn, request_b1d @ params["decline"], 0)
    gain_b1d, bias_b1d = jnp.split(page_b1d, 2, axis=-1)
    x_bnd = _read_features(rows.actions, table.ACTION_INTEGERS) @ params["action"]
    x_bnd = jax.nn.relu(x_bnd * (1 + jnp.tanh(gain_b1d)) + bias_b1d)
    pooled_b1d = jnp.where(tokens_bn[..., None] > 0, x_bnd, 0).max(1, keepdims=True)
    x_bnd += jax.nn.relu(x_bnd @ params["own"] + pooled_b1d @ params["pooled"])
    logits_bn = x_bnd @ params["output"] + bonus_bn
    return _normalize(tokens_bn, logits_bn, temperature), x_bnd


def score_spans(
    params: Params,
    rows: table.Rows,
    x_bnd: jax.Array,
    target_b: jax.Array,
    temperature: ArrayLike,
) -> Choices:
    """Returns the distribution of the second token, given the first."""
    chosen_bn = rows.actions[..., 0] == target_b[:, None]
    field_bd = jnp.where(chosen_bn[..., None], x_bnd, 0).sum(1)
    anchor_b = jnp.where(chosen_bn, rows.actions[..., 1], 0).sum(1)
    own_bwf = _read_features(rows.words, table.WORD_INTEGERS)
    padded = jnp.pad(own_bwf, ((0, 0), (1, 1), (0, 0)))
    position_w = np.arange(own_bwf.shape[1])
    distance_bw = position_w[None] - anchor_b[:, None]
    offset_bwf = distance_bw[..., None] == np.array(OFFSETS)[None, None]
    x_bwf = jnp.concatenate([padded[:, :-2], own_bwf, padded[:, 2:], offset_bwf], -1)
    x_bwd = jax.nn.relu(x_bwf @ params["word"] + (field_bd @ params["field"])[:, None])
    scores = x_bwd @ params["span"] + PRIOR_SCALE * own_bwf[..., :3]
    start_bw, end_bw, inside_bw = jnp.unstack(scores, axis=-1)
    total_bw = inside_bw.cumsum(1)
    logits_bww = (start_bw + inside_bw - total_bw)[:, :, None]
    logits_bww += (end_bw + total_bw)[:, None]
    starts_bw1 = rows.words[:, :, None, 0]
    ends_b1w = rows.words[:, None, :, 1]
    valid_bww = (ends_b1w > 0) & (position_w[:, None] <= position_w)[None]
    tokens_bww = jnp.where(valid_bww, table.encode_span(starts_bw1, ends_b1w), 0)
    flat = len(target_b), -1
    return _normalize(tokens_bww.reshape(flat), logits_bww.reshape(flat), temperature)


def act(
    params: Params,
    images: Array,
    instruction: Array,
    keys: Array,
    temperature: ArrayLike,
    version: int = 2,
) -> SampledActions:
    """Implements `Policy.act`."""
    rows = table.split_rows(jnp.asarray(instruction), version)
    keys_b2 = jax.vmap(jax.random.split)(keys)
    targets, x_bnd = score_targets(params, rows, temperature)
    first = _sample(targets, keys_b2[:, 0])
    spans = score_spans(params, rows, x_bnd, first.tokens, temperature)
    second = _sample(spans, keys_b2[:, 1])
    is_typing_b = table.is_typing(first.tokens)
    parts = zip(first, second, (-1, 0, 0), strict=True)
    return SampledActions(
        *(jnp.stack([a, jnp.where(is_typing_b, b, pad)], 1) for a, b, pad in parts)
    )


def score(
    params: Params,
    images: Array,
    instruction: Array,
    tokens: Array,
    mask: Array,
    temperature: ArrayLike = 1.0,
    version: int = 2,
) -> ActionScores:
    """Implements `Policy.score`; a token that is not listed has no gradient."""
    rows = table.split_rows(jnp.asarray(instruction), version)
    target_b, text_b = jnp.unstack(jnp.asarray(tokens), axis=1)
    # A demonstration may name one of `Page.values` instead of its span.
    values_bw = rows.words[..., 2]
    is_value_bw = np.arange(values_bw.shape[1])[None] == text_b[:, None]
    value_b = jnp.where(is_value_bw, values_bw, 0).sum(1)
    span_b = jnp.where(text_b < table.MAX_CHARACTERS, value_b, text_b)
    targets, x_bnd = score_targets(params, rows, temperature)
    spans = score_spans(params, rows, x_bnd, target_b, temperature)
    logp = [_look_up(targets, target_b), _look_up(spans, span_b)]
    entropy = [_compute_entropy(targets), _compute_entropy(spans)]
    return ActionScores(*(jnp.where(mask, jnp.stack(x, 1), 0) for x in (logp, entropy)))


def _read_features(rows: jax.Array, integers: int) -> jax.Array:
    """Returns the features of int32 [b, rows, width] as float32 [b, rows, f]."""
    features = jax.lax.bitcast_convert_type(rows[..., integers:], jnp.int8)
    features = features.reshape(*rows.shape[:2], -1)
    return features.astype(jnp.float32) / table.FEATURE_SCALE


def _normalize(tokens: jax.Array, logits: jax.Array, temperature: ArrayLike) -> Choices:
    logits /= jnp.maximum(jnp.reshape(temperature, (-1, 1)), 1e-6)
    logp = jax.nn.log_softmax(jnp.where(tokens > 0, logits, _IMPOSSIBLE))
    return Choices(tokens, logp)


def _sample(choices: Choices, keys: jax.Array) -> SampledActions:
    """Returns one token of each example; all arrays are [b]."""
    # Inverse transform sampling needs one random number, not one for each choice.
    cumulative = jnp.exp(choices.logp).cumsum(1)
    threshold_b = (1 - jax.vmap(jax.random.uniform)(keys)) * cumulative[:, -1]
    index_b1 = jnp.argmax(cumulative >= threshold_b[:, None], axis=1)[:, None]
    tokens_b, logp_b = (jnp.take_along_axis(x, index_b1, 1)[:, 0] for x in choices)
    return SampledActions(tokens_b, logp_b, _compute_entropy(choices))


def _look_up(choices: Choices, token_b: jax.Array) -> jax.Array:
    is_chosen = (choices.tokens == token_b[:, None]) & (choices.tokens > 0)
    return jnp.where(is_chosen, choices.logp, 0).sum(1)


def _compute_entropy(choices: Choices) -> jax.Array:
    return -(jnp.exp(choices.logp) * choices.logp).sum(1)
