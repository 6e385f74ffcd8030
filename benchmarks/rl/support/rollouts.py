"""Samples a policy's episodes in this process, for benchmarks and tests."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import gymnasium
import jax
import numpy as np
import optax

from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.episode import ActiveEpisode
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec
from jaxlab.rl.policies.api import Policy, build_image_input, stack_image_inputs
from jaxlab.rl.rollout_service.worker import derive_step_keys


def run_rollouts(
    policy: Policy,
    params: optax.Params,
    env: gymnasium.Env,
    specs: Iterable[EpisodeSpec],
    key: jax.Array,
    *,
    temperature: float = 1.0,
    act: Callable[..., Any] | None = None,
) -> Iterator[Trajectory]:
    """Rolls out a policy and yields each trajectory, whose steps have version 0.

    Args:
        policy: the policy.
        params: its weights.
        env: an environment whose `reset` takes the option `task`.
        specs: the episodes to run.
        key: the PRNG key. Sampling depends only on it and on the episode's spec.
        temperature: the sampling temperature; 0 is greedy.
        act: a jitted `policy.act`; None: it is jitted here.
    """
    act = jax.jit(policy.act) if act is None else act
    for spec in specs:
        episode = ActiveEpisode(env, spec.task, spec.seed)
        while not episode.has_ended and len(episode.steps) < spec.limit:
            seen = episode.observation
            history = [(step.image, step.tokens) for step in episode.steps]
            images = build_image_input(policy, seen["image"], history)
            inputs = stack_image_inputs([images]), seen["instruction"][None]
            keys = derive_step_keys(key, np.array([(spec.id, len(history))], np.uint32))
            sampled = act(params, *inputs, keys, np.float32(temperature))
            tokens, logp, entropy = (x[0] for x in jax.device_get(sampled))
            fields = {"logp": logp, "entropy": entropy, "temperature": temperature}
            episode.step(policy.action(tokens), tokens, version=0, **fields)
        yield episode.finish(id=spec.id, group=spec.group)
