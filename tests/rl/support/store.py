"""Example trajectories, and shortcuts for filling a store."""

import numpy as np

from benchmarks.rl.support.audit import group_counts
from jaxlab.rl.data_manager.schema import GroupDecision
from jaxlab.rl.data_manager.trajectory import (
    Step,
    Trajectory,
    stack_steps,
)


def example(steps=3, seed=0, **fields) -> Trajectory:
    rng = np.random.default_rng(seed)

    def step(t):
        ends = rng.integers(1, 4)
        tokens = np.where(np.arange(4) < ends, rng.integers(0, 9, 4), -1)
        return Step(
            rng.integers(0, 255, (8, 6, 3), np.uint8),
            tokens,
            -rng.random(4),
            rng.random(4),
            version=5 + t,
            worker=1,
            wait=0.25,
            busy=0.5,
        )

    defaults = {
        "id": 7,
        "task": "click",
        "seed": 11,
        "group": 2,
        "text": "PRESS ONE",
        "instruction": np.array([3, 1, 0], np.int32),
        "final": np.zeros((8, 6, 3), np.uint8),
        "reward": 0.5,
    }
    return stack_steps([step(t) for t in range(steps)], **(defaults | fields))


def same(a: Trajectory, b: Trajectory) -> bool:
    return all(
        np.array_equal(x, y) if isinstance(x, np.ndarray) else x == y
        for x, y in zip(a, b, strict=True)
    )


class Clock:
    now = 1000.0

    def __call__(self):
        return self.now


def keep_all(group, task, rewards, pool):
    return GroupDecision(True)


def lease(
    store, count=1, version=0, max_lag=2, choose=keep_all, consumer="a", **options
):
    return store.lease(count, version, max_lag, choose, consumer=consumer, **options)


def add(store, task="click", seed=3, size=2, version=0):
    return store.add_group(task, seed, [(10, False)] * size, version)


def finish(store, request, reward=1.0, version=0, steps=2, **fields):
    traj = example(steps, seed=request.rollout, id=request.rollout, task=request.task)
    traj = traj._replace(
        seed=request.seed,
        group=request.group,
        reward=reward,
        version=np.full(steps, version, np.int32),
        **fields,
    )
    return traj, store.put(traj)


def add_done(store, rewards=(1.0, 0.0), version=0, **options):
    requests = add(store, size=len(rewards), **options)
    for request, reward in zip(requests, rewards, strict=True):
        finish(store, request, reward, version)
    return requests


def counts(store):
    return group_counts(store.database)
