"""Rollout scheduling: the four modes, the staleness bound, and data curation.

`group_capacity` limits new groups by the trainer's backlog, and `RolloutScheduler.plan`
by the free environments. The modes differ only in what they wait for:

- rollout: a free environment takes the next rollout at once (DART);
- task: a group's environments are released when the whole group has finished;
- batch: nothing starts until the batch has finished and been trained on;
- lockstep: like batch, and the coordinator makes all environments step together.

A group's task and members are fixed when it starts; other groups do not wait for its
stragglers. A new group is trained after all pending ones, so its staleness is known in
advance: pending groups / groups per batch. No group starts that would be too stale, and
the trainer waits for stragglers or drops them (see `stragglers`).
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import NamedTuple

from jaxlab.rl.algorithm.curation import (
    Experience,
    PoolState,
    Source,
    is_informative,
    length_cap,
    needs_experience,
    pool_sample,
    rollout_number,
    success_rate,
    task_probabilities,
)
from jaxlab.rl.config import Curation, RLRun
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.schema import (
    GroupDecision,
    ModelVersion,
    PoolEntry,
    RolloutRequest,
    TaskStats,
)
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.seeds import FIRST_EVAL_SEED

HISTORY_PER_TASK = 16
"""Dynamic task sampling looks at this many recent groups, times the task count."""


class PendingGroups(NamedTuple):
    """Counts of the groups that await training, by state."""

    open: int = 0
    """Groups with unfinished rollouts."""
    ready: int = 0
    leased: int = 0
    """Groups in the current update."""

    @property
    def total(self) -> int:
        """The number of pending groups."""
        return sum(self)


def group_capacity(mode: str, pending: PendingGroups, batch: int, max_lag: int) -> int:
    """Returns how many groups may start without exceeding the staleness bound.

    `batch` is in groups per update, and `max_lag` in versions. With `max_lag` 0 the run
    is synchronous: an update's groups start together, with the latest weights.
    """
    if mode in ("batch", "lockstep") or max_lag == 0:
        # Rejected groups are replaced in a further wave.
        missing = batch - pending.ready - pending.leased
        return 0 if pending.open else max(missing, 0)
    # A group that starts now must be in one of the next max_lag + 1 batches. This limit
    # is ours: the authors' code only discards stale rollouts afterwards, which wastes
    # the environments' time.
    return max((max_lag + 1) * batch - pending.total, 0)


def count_free_slots(
    mode: str, slots: int, running: int, queued: int, held: int
) -> int:
    """Returns how many environments need a new rollout; the result may be negative.

    Args:
        mode: the scheduling mode, `rollout.mode`.
        slots: the number of live environments.
        running: the number of rollouts that are running.
        queued: the number of rollouts that wait for an environment.
        held: the number of all rollouts of unfinished groups. In the mode "task", each
            occupies an environment until its whole group has finished.
    """
    return slots - (max(held, running + queued) if mode == "task" else running + queued)


def plan_group(
    curation: Curation, stats: TaskStats, max_steps: int, rng: Random
) -> list[tuple[int, bool]]:
    """Returns (step limit, is probe) for each rollout of a new group."""
    size = curation.n_max
    if curation.dynamic_rollouts:
        size = rollout_number(
            success_rate(stats.rewards),
            curation.n_max,
            curation.n_min,
            threshold=curation.threshold,
        )
    plan = []
    for _ in range(size):
        draw = rng.random()
        cap = max_steps
        if curation.dynamic_length:
            cap = length_cap(
                stats.longest, max_steps, draw=draw, probe_share=curation.probe_share
            )
        plan.append((cap, curation.dynamic_length and draw < curation.probe_share))
    return plan


def group_seeds(curation: Curation, first: int, size: int) -> list[int]:
    """Returns a training seed for each rollout of a new group."""
    return [(first + i * curation.own_seeds) % FIRST_EVAL_SEED for i in range(size)]


def make_group_filter(
    curation: Curation, version: int, seed: int
) -> Callable[..., GroupDecision]:
    """Returns the filter that keeps, rejects or adds a pooled success to a group.

    It is a `GroupFilter` that also accepts whether each rollout succeeded. Without
    that, only a reward of 1 is a success.
    """

    def filter_group(
        group: int,
        task: str,
        rewards: Sequence[float],
        pool: Callable[[], list[PoolEntry]],
        successes: Sequence[bool] | None = None,
    ) -> GroupDecision:
        injected = None
        if curation.experience and needs_experience(successes or rewards):
            entries = _select_injectable(pool(), curation.per_task)
            items = tuple(
                Experience(task, str(x.id), Source(x.source), x.version, x.injected)
                for x in entries
            )
            _, sampled = pool_sample(
                PoolState(items),
                task,
                version,
                Random(f"{seed}/inject/{group}").random(),
                max_age=curation.max_age,
                max_injections=curation.max_injections,
            )
            if sampled is not None:
                injected = next(x for x in entries if str(x.id) == sampled.trajectory)
                rewards = [*rewards, 1.0]
        keep = curation.keep_uninformative or is_informative(rewards)
        return GroupDecision(keep, injected if keep else None)

    return filter_group


def _select_injectable(entries: list[PoolEntry], count: int) -> list[PoolEntry]:
    """Returns the entries that `pool_add` would keep at this capacity, in order."""
    ranked = sorted(entries, key=lambda x: (x.source != "self", x.version, x.id))
    return sorted(ranked[-count:])


class RolloutScheduler:
    """Starts groups of rollouts. All persistent state is in the store."""

    def __init__(self, run: RLRun, store: Store) -> None:
        self.run = run
        self.store = store
        self.started = queries.started_group_counts(store.database)
        self.latest: ModelVersion | None = None

    @property
    def version(self) -> int:
        """The latest published version, or -1 if there is none."""
        return -1 if self.latest is None else self.latest.version

    def plan(self, slots: int, running: int, queued: int) -> list[RolloutRequest]:
        """Starts as many groups as capacity allows, and returns their rollouts."""
        requests: list[RolloutRequest] = []
        started = dict(self.started)
        mode = self.run.rollout.mode
        max_lag = self.run.rollout.max_lag
        rows = queries.pending_groups(self.store.database)
        # Read second, so that it includes any update that has consumed pending groups.
        self.latest = queries.latest_version(self.store.database)
        if self.latest is None or self.run.steps == 0:  # cloning needs no rollouts
            return requests
        synchronous = mode in ("batch", "lockstep") or max_lag == 0
        counts = {
            state: sum(n for _, s, n, _ in rows if s == state)
            for state in ("OPEN", "READY", "LEASED")
        }
        pending = PendingGroups(counts["OPEN"], counts["READY"], counts["LEASED"])
        held = sum(int(size) for _, state, _, size in rows if state == "OPEN")
        paused = queries.paused_tasks(self.store.database)
        backlog = {task: 0 for task in self.run.envs.tasks if task not in paused}
        for task, _, count, _ in rows:
            if task in backlog:
                backlog[task] += count
        capacity = group_capacity(mode, pending, self.run.groups, max_lag)
        slots_needed = self.run.curation.n_max if mode == "task" else 1
        with self.store.database.transaction():
            for _ in range(capacity):
                free_slots = count_free_slots(
                    mode, slots, running, queued + len(requests), held + len(requests)
                )
                # An idle run always starts a group, even one with more rollouts than
                # there are environments.
                idle = not pending.open and not requests
                if not synchronous and free_slots < slots_needed and not idle:
                    break
                group = self._start_group(backlog, started)
                if not group:
                    break
                requests += group
        self.started = started  # only after the commit
        return requests

    def _start_group(
        self, backlog: dict[str, int], started: dict[str, int]
    ) -> list[RolloutRequest]:
        if not backlog:  # every task is paused
            return []
        index = sum(started.values())
        task = self._next_task(backlog, started, index)
        backlog[task] += 1
        started[task] = started.pop(task, 0) + 1  # moves the task to the end
        rng = Random(f"{self.run.seed}/{index}")
        seed = rng.randrange(FIRST_EVAL_SEED)
        stats = queries.task_stats(self.store.database, task)
        caps = plan_group(self.run.curation, stats, self.run.envs.max_steps, rng)
        seeds = group_seeds(self.run.curation, seed, len(caps))
        return self.store.add_group(task, seeds, caps, self.version)

    def _next_task(
        self, backlog: dict[str, int], started: dict[str, int], index: int
    ) -> str:
        """Chooses the task of the next group.

        With `curation.dynamic_tasks` the task is sampled, and otherwise it is the least
        recently started one. Choosing the task with the smallest backlog instead would
        always favor tasks whose groups are rejected.

        Args:
            backlog: the number of pending groups of each task that is not paused.
            started: the tasks that have had a group, least recently started first.
            index: the new group's number, which seeds the sampling.
        """
        if not self.run.curation.dynamic_tasks:
            order = {task: rank for rank, task in enumerate(started, 1)}
            return min(backlog, key=lambda task: (order.get(task, 0), backlog[task]))
        window = HISTORY_PER_TASK * len(backlog)
        groups = queries.recent_group_outcomes(self.store.database, window)
        probs = task_probabilities(backlog, groups)
        rng = Random(f"{self.run.seed}/task/{index}")
        return rng.choices(list(probs), list(probs.values()))[0]
