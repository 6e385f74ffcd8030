"""DART's adaptive data curation (arXiv 2509.23866), as pure functions.

Randomness comes in as `draw`, uniform in [0, 1), so a run can be replayed. Curation has
four levels; the settings in parentheses turn each one off:

- task: `task_probabilities` (round robin) and `rollout_number` (n_min = n_max);
- trajectory: `length_cap` (probe_share = 1) and the experience pool (an empty pool);
- step: `entropy_mask`, which keeps high-entropy steps (quantile = 0);
- token: `loss.truncated_importance_weights` (identical policies).

"The authors' code" is Computer-use-agents/dart-gui. Docstrings note where it differs
from the paper, and where both leave a rule open.
"""

import enum
import math
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple, SupportsFloat

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
from jaxtyping import Array, Bool, Int, Real


def task_probabilities(
    tasks: Iterable[str], groups: Iterable[tuple[str, bool]]
) -> dict[str, float]:
    """Returns the probability of sampling each task for the next group.

    It is proportional to (informative groups + 1) / (groups + 1), so untried and always
    informative tasks are the most likely, and none reaches zero. The history is shared
    by all tasks, so a rarely sampled task drops out of it and is tried again. (DART
    itself schedules tasks round robin.)

    Args:
        tasks: the tasks to choose from.
        groups: (task, `is_informative`) of recent groups; other tasks are ignored.
    """
    counts = {task: [0, 0] for task in tasks}
    for task, informative in groups:
        if task in counts:
            counts[task][0] += informative
            counts[task][1] += 1
    weights = {task: (useful + 1) / (n + 1) for task, (useful, n) in counts.items()}
    total = sum(weights.values())
    return {task: weight / total for task, weight in weights.items()}


def rollout_number(
    success_rate: SupportsFloat | None,
    n_max: int = 8,
    n_min: int = 2,
    *,
    threshold: SupportsFloat = 0.6,
) -> int:
    """Returns a task's group size from its success rate (dynamic rollout number).

    This is n_max up to the threshold, and above it floor(9 / success_rate - 7) clipped
    to [n_min, n_max]: 8 at 0.6, 5 at 0.7, 4 at 0.8, 3 at 0.9, 2 at 1.0. The threshold
    is the paper's. The formula, tuned for n_max = 8, is from the authors' code, which
    never applies it (its threshold is 1). Their n_min is 1; ours is 2, because a group
    of one has no baseline.

    Args:
        success_rate: in [0, 1], from `success_rate`; None: not known yet.
        n_max: rollouts for a hard task; at least n_min.
        n_min: rollouts for a solved task; at least 1.
        threshold: success rate up to which a task keeps n_max.

    Raises:
        ValueError: an argument is out of range.

    Examples:
        >>> from jaxlab.rl import rollout_number
        >>> [rollout_number(rate) for rate in (None, 0.6, 0.8, 1.0)]
        [8, 8, 4, 2]
    """
    if not 1 <= n_min <= n_max:
        raise ValueError(f"rollouts need 1 <= n_min <= n_max, not {n_min} and {n_max}")
    if success_rate is None:
        return n_max
    rate = float(success_rate)
    if not 0 <= rate <= 1:
        raise ValueError(f"success_rate is {rate}; it must be in [0, 1]")
    if rate <= max(float(threshold), 0.0):
        return n_max
    # The floor on `rate` prevents an overflow when the threshold is tiny.
    return min(max(math.floor(9 / max(rate, 1e-9) - 7), n_min), n_max)


def length_cap(
    longest_success: SupportsFloat | None,
    l_max: int = 30,
    l_min: int = 1,
    *,
    draw: SupportsFloat = 1.0,
    probe_share: SupportsFloat = 0.05,
    slack: SupportsFloat = 1.25,
    extra: int = 2,
) -> int:
    """Returns a rollout's step limit (DART's dynamic trajectory length).

    This is ceil(slack * longest_success) + extra, clipped to [l_min, l_max]. The paper
    (there is no code for it) caps at the longest success itself, which can only shrink.
    So we add slack, and run some uncapped probes to find longer solutions. A rollout
    that the cap truncates is scored like any other, so it usually counts as a failure.

    Args:
        longest_success: steps of the task's longest success; None: none yet, no cap.
        l_max: upper bound on the cap.
        l_min: lower bound on the cap.
        draw: uniform in [0, 1), one per rollout; below `probe_share` the rollout is a
            probe. The default gives no probe.
        probe_share: fraction of rollouts that are uncapped.
        slack: multiplier on the longest success.
        extra: steps added after the multiplier.

    Raises:
        ValueError: an argument is out of range.

    Examples:
        >>> from jaxlab.rl import length_cap
        >>> length_cap(8), length_cap(8, draw=0.01)
        (12, 30)
    """
    if not 1 <= l_min <= l_max:
        raise ValueError(f"steps need 1 <= l_min <= l_max, not {l_min} and {l_max}")
    for name, value in (("draw", draw), ("probe_share", probe_share)):
        if not 0 <= float(value) <= 1:
            raise ValueError(f"{name} is {value}; it must be in [0, 1]")
    is_probe = float(draw) < float(probe_share) or float(probe_share) == 1
    if longest_success is None or is_probe:
        return l_max
    longest = float(longest_success)
    if longest < 0:
        raise ValueError(f"longest_success is {longest}; it must be at least 0")
    return min(max(math.ceil(float(slack) * longest) + extra, l_min), l_max)


def success_rate(
    rewards: Iterable[SupportsFloat | None],
    capped: Iterable[object] | None = None,
    window: int = 16,
) -> float | None:
    """Returns the fraction of recent rollouts with reward 1; None if none counts.

    Args:
        rewards: in [0, 1], oldest first. None entries (the environment crashed, which
            is no failure of the policy) are skipped.
        capped: whether each was truncated by a `length_cap` below l_max, to skip those
            that failed. That overestimates a task whose failures wander until they are
            truncated. None: all count, as in DART and in `train`.
        window: how many of the rollouts that count are averaged.

    Raises:
        ValueError: `capped` has a different length, or `window` is below 1.
    """
    if window < 1:
        raise ValueError(f"window is {window}; it must be at least 1")
    values = [None if reward is None else float(reward) for reward in rewards]
    flags = [False] * len(values) if capped is None else capped
    counted = [
        value >= 1
        for value, was_capped in zip(values, flags, strict=True)
        if value is not None and (value >= 1 or not was_capped)
    ]
    recent = counted[-window:]
    return sum(recent) / len(recent) if recent else None


def needs_experience(rewards: Iterable[SupportsFloat]) -> bool:
    """Returns whether every rollout of a group failed, so it needs a pool success.

    A partial reward is a failure.
    """
    return max(map(float, rewards), default=math.inf) < 1


def is_informative(
    rewards: Iterable[SupportsFloat], mean_max: SupportsFloat = 1.0
) -> bool:
    """Returns whether a group, with any injected success, gives a learning signal.

    Equal rewards have zero advantage. Like `acc_max` in the authors' code, `mean_max`
    also rejects groups whose mean reward reaches it; 1 rejects solved groups.
    """
    values = [float(reward) for reward in rewards]
    if len(values) < 2 or min(values) == max(values):
        return False
    return sum(values) / len(values) < float(mean_max)


class Source(enum.StrEnum):
    """The origin of a trajectory in the experience pool."""

    ORACLE = "oracle"
    """A scripted expert."""
    SELF = "self"
    """An earlier version of the policy."""
    HUMAN = "human"


class Experience(NamedTuple):
    """A successful trajectory in the experience pool; steps are stored elsewhere."""

    task: str
    trajectory: str
    """Trajectory id, unique in the pool."""
    source: Source
    version: int
    """Policy version when it was added."""
    injected: int = 0
    """Number of times it was injected into a group."""

    def age(self, version: int) -> int:
        """Returns the number of policy versions since it was added."""
        return version - self.version


class PoolState(NamedTuple):
    """The experience pool: successes to inject into groups that failed entirely."""

    items: tuple[Experience, ...] = ()
    """In insertion order."""


def pool_add(pool: PoolState, experience: Experience, per_task: int = 16) -> PoolState:
    """Returns a new pool with a successful trajectory added.

    Args:
        pool: the current pool.
        experience: the entry to add; adding it again has no effect.
        per_task: capacity per task. The policy's own successes are evicted first,
            oldest version first, since it produces new ones; demonstrations go last.

    Raises:
        ValueError: `per_task` is below 1.

    Examples:
        >>> from jaxlab.rl import Experience, PoolState, Source, pool_add, pool_sample
        >>> pool = pool_add(PoolState(), Experience("click", "a", Source.ORACLE, 0))
        >>> pool, sampled = pool_sample(pool, "click", version=3, draw=0.5)
        >>> sampled.trajectory, pool.items[0].injected
        ('a', 1)
    """
    if per_task < 1:
        raise ValueError(f"per_task is {per_task}; it must be at least 1")
    if any(item.trajectory == experience.trajectory for item in pool.items):
        return pool
    items = (*pool.items, experience)
    indices = [i for i, item in enumerate(items) if item.task == experience.task]

    def priority(i: int) -> tuple[bool, int, int]:
        return items[i].source != Source.SELF, items[i].version, i

    evicted = set(sorted(indices, key=priority)[: max(len(indices) - per_task, 0)])
    return PoolState(tuple(x for i, x in enumerate(items) if i not in evicted))


def pool_sample(
    pool: PoolState,
    task: str,
    version: int,
    draw: SupportsFloat,
    *,
    max_age: int | None = None,
    max_injections: int | None = None,
) -> tuple[PoolState, Experience | None]:
    """Samples one of a task's pooled successes uniformly, and counts the injection.

    The paper injects a random pre-collected success if `needs_experience`; the authors'
    code takes the latest one, however old or often used. We sample at random, with
    limits on age and reuse. The success keeps its recorded rollout log-probabilities; a
    demonstration uses the trainer's own (importance weight 1).

    Args:
        pool: the current pool.
        task: the task whose group failed.
        version: the current policy version.
        draw: uniform in [0, 1).
        max_age: versions for which the policy's own successes stay eligible
            (demonstrations do not age); None: no limit.
        max_injections: times that one success may be injected; None: no limit.

    Returns:
        The updated pool and the entry as it was before, or (pool, None) if the task has
        no eligible entry.

    Raises:
        ValueError: `draw` is not in [0, 1).
    """
    if not 0 <= float(draw) < 1:
        raise ValueError(f"draw is {draw}; it must be in [0, 1)")
    eligible = [
        index
        for index, item in enumerate(pool.items)
        if item.task == task
        and not _is_stale(item, version, max_age)
        and (max_injections is None or item.injected < max_injections)
    ]
    if not eligible:
        return pool, None
    index = eligible[int(float(draw) * len(eligible))]
    chosen = pool.items[index]
    updated = chosen._replace(injected=chosen.injected + 1)
    items = (*pool.items[:index], updated, *pool.items[index + 1 :])
    return PoolState(items), chosen


def pool_expire(pool: PoolState, version: int, max_age: int) -> PoolState:
    """Returns the pool without the policy's own successes older than `max_age`."""
    return PoolState(tuple(x for x in pool.items if not _is_stale(x, version, max_age)))


def pool_source_counts(pool: PoolState) -> dict[Source, int]:
    """Counts the pool's entries by source."""
    counts = Counter(item.source for item in pool.items)
    return {source: counts[source] for source in Source}


def _is_stale(item: Experience, version: int, max_age: int | None) -> bool:
    from_policy = item.source == Source.SELF
    return from_policy and max_age is not None and item.age(version) > max_age


def entropy_mask(
    entropy: Real[ArrayLike, " step"],
    group: Int[ArrayLike, " step"] | None = None,
    quantile: SupportsFloat | Array = 0.2,
    *,
    mask: Bool[ArrayLike, " step"] | None = None,
) -> Bool[Array, " step"]:
    """Returns a mask of the high-entropy steps of each group, to train on.

    This is DART's indicator 1[H >= q(H)], where H is a step's mean token entropy at
    rollout time and q the quantile over its group. (The authors' code comments it out.)
    Of n steps, floor(quantile * n) are dropped, or fewer if there are ties at the
    threshold, so at least 1 - quantile of every group is kept; an interpolated quantile
    would keep 1 of 2 steps at 0.2. NaN (unknown) counts as the highest.

    Args:
        entropy: in nats; any real dtype, compared in float32 or wider.
        group: group id of each step, in any order (within int32 unless x64 is on).
            None: one group.
        quantile: in [0, 1]; 0 keeps all steps, 1 only the highest. May be traced.
        mask: False for padding, which is neither counted nor kept.

    Raises:
        ValueError: `quantile` is out of range, or `group` has the wrong shape.

    Examples:
        >>> import numpy as np
        >>> from jaxlab.rl import entropy_mask
        >>> entropy_mask(np.array([0.1, 0.9, 0.5, 0.7]), quantile=0.5).tolist()
        [False, True, False, True]
    """
    if not isinstance(quantile, jax.Array):
        quantile = float(quantile)
        if not 0 <= quantile <= 1:
            raise ValueError(f"quantile is {quantile}; it must be in [0, 1]")
    values = jnp.asarray(entropy)
    values = values.astype(jnp.promote_types(values.dtype, jnp.float32))
    if values.size == 0:
        return jnp.zeros(values.shape, bool)
    # Demonstrated steps have no recorded entropy, and must not be dropped for that.
    values = jnp.where(jnp.isnan(values), jnp.inf, values)
    index, sizes = group_index(values.shape[0], group, mask)
    drop = jnp.floor(quantile * sizes).astype(jnp.int32)
    # Even at quantile 1, a group keeps its step of highest entropy.
    drop = jnp.clip(drop, 0, jnp.maximum(sizes - 1, 0))
    # Sort by group, then entropy: each threshold is the group's first kept entry.
    ascending = values[jnp.lexsort((values, index))]
    position = jnp.cumsum(sizes) - sizes + drop
    threshold = ascending[jnp.minimum(position, values.shape[0] - 1)]
    kept = values >= threshold[index]
    return kept if mask is None else kept & jnp.asarray(mask, bool)


def group_index(
    steps: int, group: ArrayLike | None = None, mask: ArrayLike | None = None
) -> tuple[Int[Array, " step"], Int[Array, " segment"]]:
    """Converts group ids to dense segment ids; works under `jax.jit`.

    Returns each step's segment id, int32[steps], and each segment's size, int32[steps +
    1], for `steps` >= 1. Steps where `mask` is False get the id `steps`; without
    `group`, all others form one group. Raises ValueError unless `group` and `mask` have
    one entry per step.
    """
    for name, value in (("group", group), ("mask", mask)):
        if value is not None and jnp.shape(value) != (steps,):
            raise ValueError(
                f"{name} has shape {jnp.shape(value)} instead of ({steps},): "
                "one entry for each step"
            )
    index = jnp.zeros(steps, jnp.int32)
    if group is not None:
        # Under jit the number of groups must be static, and `steps` bounds it.
        index = jnp.unique(group, return_inverse=True, size=steps)[1]
        index = index.astype(jnp.int32)
    if mask is not None:
        index = jnp.where(jnp.asarray(mask, bool), index, steps)
    sizes = jax.ops.segment_sum(jnp.ones(steps, jnp.int32), index, steps + 1)
    return index, sizes
