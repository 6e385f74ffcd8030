"""Policies for `form_env`, and a trainer that shuffles the rewards of each group."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from benchmarks.rl.support import form_env
from benchmarks.rl.support.form_env import FEATURES, PAGES
from jaxlab.rl.config import TinyPolicy
from jaxlab.rl.data_manager.trajectory import Batch, Trajectory, collate
from jaxlab.rl.envs.api import Action, Kind
from jaxlab.rl.policies.api import ActionScores, Policy, SampledActions
from jaxlab.rl.training import trainer

ACTIONS = form_env.BUTTONS + 1
BIAS_SCALE = 0.5
"""Makes the bias learn more slowly than the weights of the cues."""
Params = dict[str, jax.Array]


@dataclass(frozen=True)
class FormPolicy(TinyPolicy):
    """A linear head for each page."""

    def build(self, space: object) -> Policy:
        """Builds the policy, whose one token is the action."""
        return Policy(
            init_params,
            sample_actions,
            score_actions,
            action=lambda tokens: Action(Kind.TYPE, token=int(tokens[0])),
            tokens=lambda action: np.array([action.token], np.int32),
            micro_batch_size=64,
        )


def init_params(key: jax.Array) -> Params:
    """Returns weights with which all actions are equally likely."""
    return {
        "head": jnp.zeros((PAGES, FEATURES, ACTIONS)),
        "bias": jnp.zeros((PAGES, ACTIONS)),
    }


def compute_logits(params: Params, pages: ArrayLike) -> jax.Array:
    """Returns the logits [batch, ACTIONS] for rows of `Form.tokens`."""
    pages = jnp.asarray(pages)
    ids = pages[:, 0]
    features = (pages[:, 1:] - form_env.FEATURE_ZERO) / form_env.FEATURE_SCALE
    logits = (features[:, :, None] * params["head"][ids]).sum(1)
    return logits + BIAS_SCALE * params["bias"][ids]


def _log_probs(params: Params, pages: ArrayLike, temperature: ArrayLike) -> jax.Array:
    temperature = jnp.maximum(jnp.reshape(temperature, (-1, 1)), 1e-6)
    return jax.nn.log_softmax(compute_logits(params, pages) / temperature)


def score_actions(
    params: Params,
    images: object,
    pages: ArrayLike,
    tokens: jax.Array,
    mask: object,
    temperature: ArrayLike = 1.0,
) -> ActionScores:
    """Implements `Policy.score`."""
    log_probs = _log_probs(params, pages, temperature)
    chosen = jax.nn.one_hot(tokens[:, 0], ACTIONS)
    logp = (log_probs * chosen).sum(1, keepdims=True)
    entropy = -(jnp.exp(log_probs) * log_probs).sum(1, keepdims=True)
    return ActionScores(logp, entropy)


def sample_actions(
    params: Params,
    images: object,
    pages: ArrayLike,
    keys: jax.Array,
    temperature: ArrayLike,
) -> SampledActions:
    """Implements `Policy.act`."""
    log_probs = _log_probs(params, pages, temperature)
    tokens = jax.vmap(jax.random.categorical)(keys, log_probs)[:, None]
    scores = score_actions(params, images, pages, tokens, None, temperature)
    return SampledActions(tokens, *scores)


def shuffle_rewards(
    group: Sequence[Trajectory], rng: np.random.Generator
) -> list[Trajectory]:
    """Returns a group whose rewards are assigned to its trajectories at random."""
    rewards = rng.permutation([trajectory.reward for trajectory in group])
    return [x._replace(reward=float(r)) for x, r in zip(group, rewards, strict=True)]


def shuffling_trainer(spec: trainer.TrainerSpec) -> None:
    """Runs a trainer whose policy gradient, but not its replay, gets wrong rewards."""
    rng = np.random.default_rng(spec.run.seed)

    def collate_shuffled(groups: Sequence[Any], **options: Any) -> Batch:
        return collate([shuffle_rewards(group, rng) for group in groups], **options)

    trainer.collate = collate_shuffled
    trainer.trainer_main(spec)
