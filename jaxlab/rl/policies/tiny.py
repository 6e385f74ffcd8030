"""A bilinear pointer policy with a few hundred parameters, for tests and benchmarks.

An action is two tokens: click or done, then a cell of an 8 by 8 grid. A cell's logit is
a bilinear form of its color mean and standard deviation and the summed word embeddings
of the instruction. That is enough to learn to click the red box.
"""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from jaxlab.errors import ConfigError
from jaxlab.rl.envs.api import Action, Kind
from jaxlab.rl.policies.api import ActionScores, Policy, SampledActions

GRID = 8
Array = jax.Array | np.ndarray
Params = Mapping[str, Any]


def build(width: int, space: Any) -> Policy:
    """Builds the policy for an observation space whose sides are multiples of 8."""
    screen_height, screen_width, _ = space["image"].shape
    if screen_height % GRID or screen_width % GRID:
        raise ConfigError(
            f"TinyPolicy needs screen sides that are multiples of {GRID}, not "
            f"{screen_width} x {screen_height}: set policy=PointerPolicy(...)"
        )
    vocab_size = int(space["instruction"].high.max()) + 1

    def init(key: jax.Array) -> dict[str, jax.Array]:
        a, b = jax.random.split(key)
        return {
            "words": 0.5 * jax.random.normal(a, (vocab_size, width)),
            "cells": 0.5 * jax.random.normal(b, (7, width)),
            "kind": jnp.array([2.0, 0.0]),
        }

    def logits(params: Params, images: Array, instruction: Array) -> tuple[Array, ...]:
        batch, h, w, _ = images.shape
        patches = images.reshape(batch, GRID, h // GRID, GRID, w // GRID, 3) / 255.0
        mean = patches.mean((2, 4))
        std = patches.std((2, 4))
        cells = jnp.concatenate([mean, std, jnp.ones_like(mean[..., :1])], -1)
        is_word = (instruction > 0)[..., None]
        query = (params["words"][instruction] * is_word).sum(1)
        scores = jnp.einsum("byxf,fw,bw->byx", cells, params["cells"], query)
        kinds = jnp.broadcast_to(params["kind"], (batch, 2))
        return kinds, scores.reshape(batch, GRID * GRID)

    def act(
        params: Params,
        images: Array,
        instruction: Array,
        keys: Array,
        temperature: ArrayLike,
    ) -> SampledActions:
        scale = 1 / jnp.maximum(temperature, 1e-6)
        kinds, cells = (scale * x for x in logits(params, images, instruction))
        subkeys = jax.vmap(jax.random.split)(keys)
        kind = jax.vmap(jax.random.categorical)(subkeys[:, 0], kinds)
        cell = jax.vmap(jax.random.categorical)(subkeys[:, 1], cells)
        tokens = jnp.stack([kind, jnp.where(kind == 0, cell, -1)], 1)
        return SampledActions(tokens.astype(jnp.int32), *_score(kinds, cells, tokens))

    def score(
        params: Params,
        images: Array,
        instruction: Array,
        tokens: Array,
        mask: Array,
        temperature: ArrayLike = 1.0,
    ) -> ActionScores:
        scale = 1 / jnp.maximum(jnp.reshape(temperature, (-1, 1)), 1e-6)
        kinds, cells = (scale * x for x in logits(params, images, instruction))
        return ActionScores(*_score(kinds, cells, jnp.where(mask, tokens, 0)))

    def action(tokens: np.ndarray) -> Action:
        if tokens[0]:
            return Action(Kind.DONE)
        y, x = divmod(int(tokens[1]), GRID)
        return Action(Kind.CLICK, ((x + 0.5) / GRID, (y + 0.5) / GRID))

    def tokens(action: Action) -> np.ndarray:
        if action.kind != Kind.CLICK:
            return np.array([1, -1], np.int32)
        x, y = (min(int(v * GRID), GRID - 1) for v in action.xy)
        return np.array([0, y * GRID + x], np.int32)

    return Policy(init, act, score, action, tokens)


def _score(kinds: Array, cells: Array, tokens: Array) -> tuple[jax.Array, jax.Array]:
    """Returns the log-probability and entropy of each token, both [batch, 2]."""
    logp = []
    entropy = []
    for position, logits in enumerate((kinds, cells)):
        log_probs = jax.nn.log_softmax(logits)
        chosen = jnp.maximum(tokens[:, position], 0)
        logp.append(jnp.take_along_axis(log_probs, chosen[:, None], 1)[:, 0])
        entropy.append(-(jnp.exp(log_probs) * log_probs).sum(1))
    return jnp.stack(logp, 1), jnp.stack(entropy, 1)
