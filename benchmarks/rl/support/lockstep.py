"""Synchronous, deterministic DART in one process, for the learning benchmarks.

It repeats the steps of `jaxlab.rl.train` in sequence: rollouts, curation, update.
"""

import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple

import gymnasium
import jax
import numpy as np

from jaxlab.rl.algorithm.curation import (
    Experience,
    PoolState,
    Source,
    is_informative,
    length_cap,
    needs_experience,
    pool_add,
    pool_sample,
    rollout_number,
    success_rate,
    task_probabilities,
)
from jaxlab.rl.config import FIRST_EVAL_SEED, Curation, RLRun
from jaxlab.rl.data_manager.scheduler import HISTORY_PER_TASK, group_seeds
from jaxlab.rl.data_manager.trajectory import Trajectory, collate
from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec, run_rollouts
from jaxlab.rl.policies.api import Learner, Policy
from jaxlab.rl.training.update import padded_batch_size

MAX_WAVES = 3
"""Maximum number of rollout waves per update."""


@dataclass
class CurationState:
    """The mutable state of data curation."""

    rewards: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    capped: dict[str, list[bool]] = field(default_factory=lambda: defaultdict(list))
    longest: dict[str, int] = field(default_factory=dict)
    pool: PoolState = field(default_factory=PoolState)
    stored: dict[str, Trajectory] = field(default_factory=dict)
    outcomes: list[tuple[str, bool]] = field(default_factory=list)
    """(task, whether it was trained on) for each group"""

    def record(
        self,
        members: Sequence[Trajectory],
        limits: dict[int, int],
        run: RLRun,
        version: int,
    ) -> None:
        """Records a group's rollouts; `limits` holds their step limits by id."""
        for traj in members:
            capped = traj.truncated and limits[traj.id] < run.envs.max_steps
            self.rewards[traj.task].append(traj.reward)
            self.capped[traj.task].append(capped)
            if traj.reward > 0:
                self.store(f"own-{traj.id}", traj, version, run.curation.per_task)

    def store(self, name: str, traj: Trajectory, version: int, per_task: int) -> None:
        """Adds a success to the experience pool, and records its length."""
        self.longest[traj.task] = max(self.longest.get(traj.task, 0), traj.length)
        item = Experience(traj.task, name, Source(traj.source), version)
        self.pool = pool_add(self.pool, item, per_task)
        self.stored[name] = traj
        kept = {x.trajectory for x in self.pool.items}
        self.stored = {k: v for k, v in self.stored.items() if k in kept}


class Round(NamedTuple):
    """The result of one update."""

    state: Any
    metrics: dict[str, float]
    """metrics of the update and of its rollouts"""
    actions: int
    """environment steps since the start"""


def train(
    run: RLRun,
    policy: Policy,
    learner: Learner,
    state: Any,
    envs: Sequence[gymnasium.Env],
    demonstrations: Sequence[Trajectory] = (),
    staleness: int = 0,
) -> Iterator[Round]:
    """Yields updates indefinitely.

    Args:
        run: supplies `groups`, `seed`, `envs.tasks`, `envs.max_steps` and `curation`.
        policy: the policy to roll out.
        learner: the update functions.
        state: the initial learner state.
        envs: environments, stepped as one batch.
        demonstrations: initial contents of the experience pool.
        staleness: updates by which the rollout weights trail the trainer's.
    """
    curation, curation_state, rng = (
        run.curation,
        CurationState(),
        Random(f"{run.seed}/groups"),
    )
    act, key = jax.jit(policy.act), jax.random.key(run.seed)
    actions = started = waves = version = 0
    updated = True
    for number, traj in enumerate(demonstrations):
        if traj.reward > 0:
            curation_state.store(f"shown-{number}", traj, 0, curation.per_task)
    published: deque[Any] = deque(maxlen=staleness + 1)
    while True:
        if updated:
            published.append(jax.device_put(jax.tree.map(np.array, state.params)))
        kept: list[list[Trajectory]] = []
        rollouts: list[Trajectory] = []
        injected = used = rejected = shrunk = capped = 0
        start = time.process_time()
        for _ in range(MAX_WAVES):
            missing = run.groups - len(kept)
            specs = [
                spec
                for group in range(started, started + missing)
                for spec in _plan_group(run, curation_state, group, rng)
            ]
            started, waves = started + missing, waves + 1
            wave = run_rollouts(
                policy,
                published[0],
                envs,
                specs,
                jax.random.fold_in(key, waves),
                temperature=run.rollout.temperature,
                version=version + 1 - len(published),
                act=act,
            )
            finished = sorted(wave, key=lambda traj: traj.id)
            rollouts += finished
            for members in _by_group(finished):
                extra = _sample_success(
                    run.curation, curation_state, members, version, rng
                )
                curation_state.record(
                    members, {spec.id: spec.limit for spec in specs}, run, version
                )
                size = sum(traj.length for traj in members + extra)
                keep = curation.keep_uninformative or is_informative(
                    [traj.reward for traj in members + extra]
                )
                curation_state.outcomes.append((members[0].task, keep))
                rejected += not keep
                shrunk += len(members) < curation.n_max
                capped += sum(curation_state.capped[members[0].task][-len(members) :])
                if keep:
                    kept.append(members + extra)
                    used, injected = used + size, injected + len(extra)
            if len(kept) == run.groups:
                break
        rollout_end = time.process_time()
        metrics: dict[str, float] = {}
        if updated := bool(kept):
            batch = collate(kept, version, padded_batch_size(used))
            state, raw = learner.update(state, batch)
            metrics = {name: float(x) for name, x in jax.device_get(raw).items()}
            version += 1
        actions += sum(traj.length for traj in rollouts)
        metrics |= {
            "sampled_success": sum(traj.reward for traj in rollouts) / len(rollouts),
            "length": sum(traj.length for traj in rollouts) / len(rollouts),
            "rollouts": len(rollouts),
            "groups": len(kept),
            "injected": injected,
            "rejected": rejected,
            "shrunk": shrunk,
            "capped": capped,
            "batch_steps": used,
            "act_cpu_s": rollout_end - start,
            "learn_cpu_s": time.process_time() - rollout_end,
        }
        yield Round(state, metrics, actions)


def _by_group(ended: Sequence[Trajectory]) -> list[list[Trajectory]]:
    groups: dict[int, list[Trajectory]] = {}
    for traj in ended:
        groups.setdefault(traj.group, []).append(traj)
    return list(groups.values())


def _plan_group(
    run: RLRun, curation_state: CurationState, group: int, rng: Random
) -> list[EpisodeSpec]:
    """Plans the rollouts of a new group."""
    curation, max_steps = run.curation, run.envs.max_steps
    tasks = run.envs.tasks
    task = tasks[group % len(tasks)]
    if curation.dynamic_tasks:
        probs = task_probabilities(
            tasks, curation_state.outcomes[-HISTORY_PER_TASK * len(tasks) :]
        )
        task = rng.choices(tasks, [probs[name] for name in tasks])[0]
    number = curation.n_max
    if curation.dynamic_rollouts:
        number = rollout_number(
            success_rate(curation_state.rewards[task], curation_state.capped[task]),
            curation.n_max,
            curation.n_min,
            threshold=curation.threshold,
        )
    seeds, specs = group_seeds(curation, rng.randrange(FIRST_EVAL_SEED), number), []
    for index, seed in enumerate(seeds):
        cap, draw = max_steps, rng.random()
        if curation.dynamic_length:
            longest = curation_state.longest.get(task)
            probe_share = curation.probe_share
            cap = length_cap(longest, max_steps, draw=draw, probe_share=probe_share)
        specs.append(
            EpisodeSpec(group * curation.n_max + index, task, seed, group, cap)
        )
    return specs


def _sample_success(
    curation: Curation,
    curation_state: CurationState,
    members: Sequence[Trajectory],
    version: int,
    rng: Random,
) -> list[Trajectory]:
    """Returns a pooled success for a failed group, as a list of at most one."""
    if not curation.experience or not needs_experience([m.reward for m in members]):
        return []
    curation_state.pool, sampled = pool_sample(
        curation_state.pool,
        members[0].task,
        version,
        rng.random(),
        max_age=curation.max_age,
        max_injections=curation.max_injections,
    )
    return [] if sampled is None else [curation_state.stored[sampled.trajectory]]
