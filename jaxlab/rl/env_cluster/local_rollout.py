"""In-process rollouts of a policy (for evaluation) or an expert (for cloning).

This is the synchronous counterpart of the env cluster, without fault tolerance.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from random import Random
from typing import Any, NamedTuple

import gymnasium
import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.rl.data_manager.trajectory import (
    Step,
    Trajectory,
    read_trajectories,
    stack_steps,
    write_trajectories,
)
from jaxlab.rl.envs.action_conversion import to_env_action, to_env_gesture
from jaxlab.rl.envs.api import (
    Action,
    Crash,
    Kind,
    copy_observation,
    expert_action,
    is_flagged_success,
    parse_action,
    score_episode,
    supports_done,
)
from jaxlab.rl.envs.elements import decode_page
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.api import Policy, build_image_input, stack_image_inputs
from jaxlab.system import logs

logger = logs.get_logger(__name__)
EXPERT_ATTEMPTS = 3
EPISODES_PER_CHUNK = 20
"""Demonstrations are collected and cached in chunks of this size."""


class EpisodeSpec(NamedTuple):
    """An episode to run."""

    id: int
    """Folded into the PRNG key, so it must be unique among episodes with one key."""
    task: str
    seed: int
    group: int = -1
    limit: int = 10**9
    """Step limit, unless the environment has a lower one."""


class ActiveEpisode(NamedTuple):
    """The state of a running episode."""

    spec: EpisodeSpec
    observation: dict[str, Any]
    steps: list[Step]
    total_reward: float = 0.0
    """The return so far."""


def run_rollouts(
    policy: Policy,
    params: optax.Params,
    envs: Sequence[gymnasium.Env],
    specs: Iterable[EpisodeSpec],
    key: jax.Array,
    *,
    temperature: float = 1.0,
    version: int = 0,
    options: dict[str, Any] | None = None,
    act: Callable[..., Any] | None = None,
) -> Iterator[Trajectory]:
    """Rolls out a policy and yields each trajectory as it finishes.

    The environments step together in a batch of fixed size. When an environment's
    episode ends, that environment takes the next of `specs`.

    Args:
        policy: the policy.
        params: its weights.
        envs: environments with equal spaces, whose `reset` takes the option `task`.
        specs: the episodes to run.
        key: the PRNG key. Sampling depends only on it and on the episode's spec.
        temperature: the sampling temperature; 0 is greedy.
        version: the version of the weights, which is only recorded in each step.
        options: further options for `reset`, such as {"shuffled": True}.
        act: a jitted `policy.act`; None: it is jitted here.
    """
    act_fn = jax.jit(policy.act) if act is None else act
    queue = iter(specs)

    def start_next(env: gymnasium.Env) -> ActiveEpisode | None:
        spec = next(queue, None)
        if spec is None:
            return None
        reset_options = {"task": spec.task} | (options or {})
        observation, _ = env.reset(seed=spec.seed, options=reset_options)
        return ActiveEpisode(spec, copy_observation(observation), steps=[])

    slots = [start_next(env) for env in envs]
    while any(slots):
        images, instructions, keys = _stack_policy_inputs(policy, slots, key)
        sampled = act_fn(params, images, instructions, keys, jnp.float32(temperature))
        sampled = jax.device_get(sampled)
        for index, slot in enumerate(slots):
            if slot is None:
                continue
            env = envs[index]
            tokens = sampled.tokens[index]
            action = to_env_action(env, policy.action(tokens), slot.observation["text"])
            _record_step(
                slot,
                tokens=tokens,
                logp=sampled.logp[index],
                entropy=sampled.entropy[index],
                version=version,
                temperature=temperature,
            )
            observation, reward, terminated, truncated, info = env.step(action)
            observation = copy_observation(observation)
            total = slot.total_reward + float(reward)
            done = bool(terminated or truncated)
            if done or len(slot.steps) >= slot.spec.limit:
                total, info = score_episode(env, total, info, done)
                yield _to_trajectory(slot, observation, total, info, not terminated)
                slots[index] = start_next(env)
            else:
                slots[index] = slot._replace(
                    observation=observation, total_reward=total
                )


def _stack_policy_inputs(
    policy: Policy, slots: Sequence[ActiveEpisode | None], key: jax.Array
) -> tuple[Any, np.ndarray, Any]:
    """Returns the images, instructions and PRNG keys of each slot's next step."""
    # Idle slots repeat an active one's observation, so that the batch keeps its shape
    # and nothing is recompiled. Their actions are ignored.
    filler = next(slot.observation for slot in slots if slot is not None)
    images = []
    instructions = []
    step_ids = []
    for slot in slots:
        if slot is None:
            observation = filler
            history = []
            step_ids.append((0, 0))
        else:
            observation = slot.observation
            recent = slot.steps[-policy.history_length :]
            history = [(step.image, step.tokens) for step in recent]
            step_ids.append((slot.spec.id, len(slot.steps)))
        images.append(build_image_input(policy, observation["image"], history))
        instructions.append(observation["instruction"])
    keys = _step_keys(key, np.array(step_ids, np.uint32))
    return stack_image_inputs(images), np.stack(instructions), keys


def run_expert(
    policy: Policy, env: gymnasium.Env, specs: Iterable[EpisodeSpec]
) -> Iterator[Trajectory]:
    """Yields episodes of the environment's expert, in the policy's action tokens.

    Each action is round-tripped through the tokens before it is executed, so the policy
    can reproduce every success. An episode that crashes or does not finish is tried
    again, since a page may only have been slow, and is then dropped with a warning.
    Failed episodes are yielded.
    """
    for spec in specs:
        trajectory = None
        reason = f"the expert had no action, or needed more than {spec.limit}"
        for _ in range(EXPERT_ATTEMPTS):
            try:
                trajectory = _run_expert_episode(policy, env, spec)
            except Crash as error:
                reason = str(error)
            if trajectory and (trajectory.is_success or not trajectory.truncated):
                break
        if trajectory is None:
            logger.warning(
                f"warning: dropped the demonstration of {spec.task}, seed {spec.seed}, "
                f"after {EXPERT_ATTEMPTS} attempts: {reason}"
            )
        else:
            yield trajectory


def _run_expert_episode(
    policy: Policy, env: gymnasium.Env, spec: EpisodeSpec
) -> Trajectory | None:
    """Runs one expert episode; returns None if it is stuck or does not finish.

    When the expert has no more actions, DONE is appended if that earns a reward.
    """
    vocab_size = int(env.action_space["token"].n)  # pyright: ignore
    observation, _ = env.reset(seed=spec.seed, options={"task": spec.task})
    slot = ActiveEpisode(spec, copy_observation(observation), [])
    terminated = False
    truncated = False
    total = 0.0
    info = {}
    while not (terminated or truncated) and len(slot.steps) < spec.limit:
        expert = expert_action(env)
        if expert is None and not (slot.steps and supports_done(env)):
            break
        action = expert
        text = slot.observation["text"]
        if action is None and decode_page(text) is not None:
            action = ElementAction("finish")
        if not isinstance(action, ElementAction):
            action = parse_action(action or Action(Kind.DONE).to_dict(), vocab_size)[0]
            action = to_env_gesture(env, action, text) if policy.gestures else action
        tokens = policy.tokens(action)
        unknown = np.full(len(tokens), np.nan, np.float32)
        _record_step(slot, tokens, unknown, unknown, -1)
        executed = to_env_action(env, policy.action(tokens), text)
        observation, reward, terminated, truncated, info = env.step(executed)
        observation = copy_observation(observation)
        total += float(reward)
        slot = slot._replace(observation=observation)
        if expert is None and not total > 0:
            return None
    if not slot.steps or not (terminated or truncated):
        return None
    total, info = score_episode(env, total, info, True)
    if "harm" in info and not info.get("success", True):
        total = 0.0  # a demonstration with any reward would be cloned
    return _to_trajectory(
        slot, observation, total, info, bool(truncated), id=-1, source="oracle"
    )


def collect_demonstrations(
    policy: Policy,
    envs: Sequence[gymnasium.Env],
    tasks: Sequence[str],
    count: int,
    seed: int,
    limit: int,
    max_seed: int,
    stopped: Callable[[], bool] = lambda: False,
    folder: Path | None = None,
) -> Iterator[Trajectory]:
    """Yields the expert's demonstrations, with clicks at the center of their targets.

    Episodes are ordered by task, since loading a new page is slower than a reset.

    Args:
        policy: the policy in whose action tokens the demonstrations are recorded.
        envs: environments with an `oracle_action`. Each runs in its own thread, and
            their number does not affect the result.
        tasks: the tasks to demonstrate; repeat a task to increase its weight.
        count: the number of episodes to run. Fewer are yielded if `run_expert` drops
            some, or after a stop.
        seed: the seed from which the episodes' seeds are sampled.
        limit: the most steps of an episode.
        max_seed: all episode seeds are below this.
        stopped: is called before each episode; True skips the episode.
        folder: a cache of episodes, which are then not run again; None: no cache.
    """
    specs = [
        EpisodeSpec(i, *problem, limit=limit)
        for i, problem in enumerate(sample_problems(tasks, count, seed, max_seed))
    ]
    chunks = [
        specs[start : start + EPISODES_PER_CHUNK]
        for start in range(0, count, EPISODES_PER_CHUNK)
    ]
    free: SimpleQueue[gymnasium.Env] = SimpleQueue()
    for env in envs:
        free.put(env)

    def run_chunk(chunk_index: int, chunk: Sequence[EpisodeSpec]) -> list[Trajectory]:
        path = None if folder is None else folder / f"{chunk_index}.trajectories"
        if path is not None and (cached := read_trajectories(path)) is not None:
            return cached
        remaining = itertools.takewhile(lambda _: not stopped(), chunk)
        env = free.get()
        try:
            demos = list(run_expert(policy, env, remaining))
        finally:
            free.put(env)
        if path is not None and not stopped():
            write_trajectories(path, demos)
        return demos

    with ThreadPoolExecutor(len(envs)) as pool:
        for demos in pool.map(run_chunk, itertools.count(), chunks):
            yield from demos


def sample_problems(
    tasks: Sequence[str], count: int, seed: int, max_seed: int
) -> list[tuple[str, int]]:
    """Returns the task and seed of each of `count` demonstrations."""
    seeds = sample_seeds(seed, count, max_seed)
    return [(tasks[i * len(tasks) // count], seeds[i]) for i in range(count)]


def sample_seeds(seed: int, count: int, max_seed: int) -> list[int]:
    """Samples `count` distinct seeds below `max_seed`."""
    return Random(seed).sample(range(max_seed), count)


@jax.jit
def _step_keys(key: jax.Array, ids: jax.Array) -> jax.Array:
    """Derives one PRNG key per (episode id, step)."""

    def fold(pair: jax.Array) -> jax.Array:
        return jax.random.fold_in(jax.random.fold_in(key, pair[0]), pair[1])

    return jax.vmap(fold)(ids)


def _record_step(
    slot: ActiveEpisode,
    tokens: np.ndarray,
    logp: np.ndarray,
    entropy: np.ndarray,
    version: int,
    temperature: float = 1.0,
) -> None:
    seen = slot.observation
    step = Step(seen["image"], tokens, logp, entropy, version, temperature=temperature)
    slot.steps.append(step._replace(instruction=seen["instruction"], text=seen["text"]))


def _to_trajectory(
    slot: ActiveEpisode,
    observation: dict[str, Any],
    total_reward: float,
    info: Mapping[str, Any],
    truncated: bool,
    **overrides: object,
) -> Trajectory:
    spec = slot.spec
    fields = {
        "id": spec.id,
        "task": spec.task,
        "seed": spec.seed,
        "group": spec.group,
        "final": observation["image"],
        "reward": total_reward,
        "flagged_success": is_flagged_success(total_reward, info) or None,
        "truncated": truncated,
    }
    return stack_steps(slot.steps, **(fields | overrides))
