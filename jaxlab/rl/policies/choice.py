"""The functions of a policy that scores all valid actions in one forward pass.

Shape suffixes: b batch, n actions, r responses to a prompt.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
from jaxtyping import Array, Float, Int

from jaxlab.models.kernels import MASKED
from jaxlab.rl.policies.api import ActionScores, SampledActions, build_act


class Choices(NamedTuple):
    """The valid actions of a batch of prompts; the result of `Policy.prefill`."""

    actions_bn2: Int[Array, "b n 2"]
    """The token to sample for each action, and an equivalent one; padding: negative."""
    logits_bn: Float[Array, "b n"]


Prefill = Callable[[Any, Any, Any], Choices]


def build_functions(prefill: Prefill) -> dict[str, Any]:
    """Returns the fields of `Policy` that follow from `prefill`."""
    return {
        "act": build_act(prefill, decode),
        "score": partial(score, prefill),
        "score_shared": partial(score_shared, prefill),
        "prefill": prefill,
        "decode": decode,
    }


def decode(
    params: Any, choices: Choices, keys: Array, temperature: ArrayLike
) -> SampledActions:
    """Implements `Policy.decode`."""
    logp_bn = _normalize(choices, jnp.full((len(keys), 1), temperature))[:, 0]
    index_b1 = jax.vmap(jax.random.categorical)(keys, logp_bn)[:, None]
    return SampledActions(
        jnp.take_along_axis(choices.actions_bn2[..., 0], index_b1, 1),
        jnp.take_along_axis(logp_bn, index_b1, 1),
        _compute_entropy(logp_bn),
    )


def score(
    prefill: Prefill,
    params: Any,
    images: Any,
    instruction: Any,
    tokens: Any,
    mask: Any,
    temperature: ArrayLike = 1.0,
) -> ActionScores:
    """Implements `Policy.score`."""
    responses = tokens[:, None], mask[:, None], jnp.reshape(temperature, (-1, 1))
    scores = score_shared(prefill, params, images, instruction, *responses)
    return ActionScores(scores.logp[:, 0], scores.entropy[:, 0])


def score_shared(
    prefill: Prefill,
    params: Any,
    images: Any,
    instruction: Any,
    tokens: Any,
    mask: Any,
    temperature: ArrayLike = 1.0,
) -> ActionScores:
    """Implements `Policy.score_shared`; an unlisted action has no gradient."""
    choices = prefill(params, images, instruction)
    logp_brn = _normalize(choices, jnp.broadcast_to(temperature, tokens.shape[:2]))
    is_taken_brn = (choices.actions_bn2[:, None] == tokens[..., None]).any(-1) & mask
    logp_br1 = jnp.where(is_taken_brn, logp_brn, 0).sum(-1, keepdims=True)
    return ActionScores(logp_br1, _compute_entropy(logp_brn))


def _normalize(
    choices: Choices, temperature_br: Float[Array, "b r"]
) -> Float[Array, "b r n"]:
    """Returns the actions' log-probabilities at each temperature."""
    temperature_br1 = jnp.maximum(temperature_br, 1e-6)[..., None]
    logits_brn = choices.logits_bn[:, None] / temperature_br1
    is_listed_b1n = choices.actions_bn2[:, None, :, 0] >= 0
    return jax.nn.log_softmax(jnp.where(is_listed_b1n, logits_brn, MASKED))


def _compute_entropy(logp: Array) -> Array:
    return -(jnp.exp(logp) * logp).sum(-1, keepdims=True)
