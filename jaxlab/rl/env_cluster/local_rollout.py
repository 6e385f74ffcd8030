"""In-process rollouts of an environment's expert, for cloning.

This is the synchronous counterpart of the env cluster, without fault tolerance.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from random import Random
from typing import NamedTuple

import gymnasium

from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.trajectory import (
    Trajectory,
    read_trajectories,
    write_trajectories,
)
from jaxlab.rl.env_cluster.episode import ActiveEpisode
from jaxlab.rl.envs.action_conversion import to_env_gesture
from jaxlab.rl.envs.api import (
    Action,
    Crash,
    Kind,
    expert_action,
    parse_action,
    supports_done,
)
from jaxlab.rl.envs.elements import decode_page
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.policies.api import Policy
from jaxlab.rl.seeds import FIRST_EVAL_SEED
from jaxlab.system import logs

logger = logs.get_logger(__name__)
EXPERT_ATTEMPTS = 3
EPISODES_PER_CHUNK = 20
"""Demonstrations are collected and cached in chunks of this size."""


class EpisodeSpec(NamedTuple):
    """An episode to run."""

    id: int
    """Its number, from which a sampled episode's PRNG keys are derived."""
    task: str
    seed: int
    group: int = -1
    limit: int = 10**9
    """Step limit, unless the environment has a lower one."""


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
    episode = ActiveEpisode(env, spec.task, spec.seed)
    while not episode.has_ended and len(episode.steps) < spec.limit:
        expert = expert_action(env)
        if expert is None and not (episode.steps and supports_done(env)):
            break
        action = expert
        text = episode.observation["text"]
        if action is None and decode_page(text) is not None:
            action = ElementAction("finish")
        if not isinstance(action, ElementAction):
            action = parse_action(action or Action(Kind.DONE).to_dict(), vocab_size)[0]
            action = to_env_gesture(env, action, text) if policy.gestures else action
        tokens = policy.tokens(action)
        episode.step(policy.action(tokens), tokens)
        if expert is None and not episode.total_reward > 0:
            return None
    if not episode.has_ended:
        return None
    truncated = bool(episode.truncated)
    demo = episode.finish(group=spec.group, truncated=truncated, source="oracle")
    if "harm" in episode.info and not episode.info.get("success", True):
        return demo._replace(reward=0.0)  # one with any reward would be cloned
    return demo


def collect_demonstrations(
    policy: Policy,
    envs: Sequence[gymnasium.Env],
    specs: Sequence[EpisodeSpec],
    stopped: Callable[[], bool] = lambda: False,
    folder: Path | None = None,
) -> Iterator[Trajectory]:
    """Yields the expert's demonstrations, with clicks at the center of their targets.

    Args:
        policy: the policy in whose action tokens the demonstrations are recorded.
        envs: environments with an `oracle_action`. Each runs in its own thread, and
            their number does not affect the result.
        specs: the episodes to run. Fewer are yielded if `run_expert` drops some, or
            after a stop.
        stopped: is called before each episode; True skips the episode.
        folder: a cache of episodes, which are then not run again; None: no cache.
    """
    chunks = itertools.batched(specs, EPISODES_PER_CHUNK, strict=False)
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


def plan_demonstrations(run: RLRun, tasks: Sequence[str]) -> list[EpisodeSpec]:
    """Returns a run's demonstrations of `tasks`, in which a repeated one weighs more.

    They are ordered by task, since loading a new page is slower than a reset.
    """
    count = run.cloning.episodes
    seeds = Random(run.seed).sample(range(FIRST_EVAL_SEED), count)
    return [
        EpisodeSpec(i, tasks[i * len(tasks) // count], seed, limit=run.envs.max_steps)
        for i, seed in enumerate(seeds)
    ]
