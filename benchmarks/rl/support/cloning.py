"""Clones demonstrations in this process, for benchmarks and tests."""

from collections.abc import Iterator, Sequence

import jax
import optax

from jaxlab.rl.config import Cloning
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.policies.api import Policy
from jaxlab.rl.training.update import cloning_updates, full_params


def clone_policy(
    config: Cloning,
    policy: Policy,
    params: optax.Params,
    demonstrations: Sequence[Trajectory],
    seed: int,
) -> Iterator[tuple[optax.Params, dict[str, jax.Array]]]:
    """Like `cloning_updates`, but yields the parameters instead of the state."""
    for train, metrics in cloning_updates(config, policy, params, demonstrations, seed):
        yield full_params(train), metrics
