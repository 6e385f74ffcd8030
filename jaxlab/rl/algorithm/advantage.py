"""Step-wise GRPO advantages: rewards normalized within each group."""

import jax
import jax.numpy as jnp
from jax.lax import stop_gradient
from jax.typing import ArrayLike
from jaxtyping import Array, Bool, Float, Int, Real

from jaxlab.rl.algorithm.curation import group_index


def stepwise_advantage(
    reward: Real[ArrayLike, " step"],
    group: Int[ArrayLike, " step"],
    eps: ArrayLike = 1e-6,
    *,
    mask: Bool[ArrayLike, " step"] | None = None,
) -> Float[Array, " step"]:
    """Computes each step's advantage within its group (DART's step-wise GRPO).

    The advantage is (R - mean) / (std + eps) over the steps of the group, so long
    trajectories weigh more. The std divides by n, as in the paper; the authors' code
    divides by n - 1 and leaves a group of one its raw reward. Here each group's
    advantages sum to zero, and are exactly zero if its rewards are all equal.

    Args:
        reward: reward of the trajectory that each step belongs to; any real dtype.
        group: group id of each step, in any order (within int32 unless x64 is on).
        eps: added to the std.
        mask: False for padding, which is not counted and gets advantage 0.

    Returns:
        Advantages in float32 or wider, with the gradient stopped.

    Raises:
        ValueError: `group` or `mask` does not have one entry per step.

    Examples:
        >>> import numpy as np
        >>> from jaxlab.rl import stepwise_advantage
        >>> stepwise_advantage(np.array([1.0, 0.0]), np.array([7, 7])).round().tolist()
        [1.0, -1.0]
    """
    rewards = stop_gradient(promote_to_float32(reward))
    if rewards.size == 0:
        return rewards
    steps = rewards.shape[0]
    index, sizes = group_index(steps, group, mask)
    if mask is not None:
        rewards = jnp.where(jnp.asarray(mask, bool), rewards, 0)
    count = jnp.maximum(sizes, 1).astype(rewards.dtype)

    # The padding has a segment of its own, after at most `steps` groups.
    def mean(values: Array) -> Array:
        return (jax.ops.segment_sum(values, index, steps + 1) / count)[index]

    deviation = rewards - mean(rewards)
    advantage = deviation / (jnp.sqrt(mean(jnp.square(deviation))) + eps)
    # The mean of equal rewards has a rounding error that eps would not hide.
    highest = jax.ops.segment_max(rewards, index, steps + 1)[index]
    lowest = jax.ops.segment_min(rewards, index, steps + 1)[index]
    differs = highest > lowest
    if mask is not None:
        differs &= jnp.asarray(mask, bool)
    return jnp.where(differs, advantage, 0)


def promote_to_float32(values: ArrayLike) -> Array:
    """Promotes to at least float32; a log-ratio in bfloat16 would be noise."""
    array = jnp.asarray(values)
    return array.astype(jnp.promote_types(array.dtype, jnp.float32))
