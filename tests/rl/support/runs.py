"""Tiny RL runs, a synchronous reference, and checks of their stores."""

import collections
import contextlib
import os
import signal
from unittest import mock

import jax
import numpy as np

from benchmarks.rl.support.audit import group_counts, max_staleness
from jaxlab import config
from jaxlab.optimizers import AdamW
from jaxlab.rl import launch
from jaxlab.rl.config import Curation, Envs, RLRun, Rollout
from jaxlab.rl.data_manager.scheduler import RolloutScheduler
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Step, collate, stack_steps
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.runtime.local_backend import LocalBackend, run_child_in
from jaxlab.rl.training import update
from tests.support.fork_server import start_forked

CONSTANT = AdamW(lr=3e-2, schedule="constant", warmup=1, weight_decay=0.0)
PRELOADED = (
    "flax.linen",
    "jaxlab.checkpoint.manager",
    "jaxlab.rl.launch",
    "jaxlab.rl.training.update",
    "orbax.checkpoint",
    "pytest",  # test files define environments and entry points
)


def tiny(out, **fields) -> RLRun:
    defaults = {
        "steps": 3,
        "groups": 2,
        "envs": Envs(tasks=("color",), hosts=1, slots=3, max_steps=3),
        "rollout": Rollout(max_lag=0, buckets=(1,)),
        "curation": Curation(n_max=4, keep_uninformative=True, experience=False),
        "optimizer": CONSTANT,
        "checkpoint": config.Checkpoint(every=2),
    }
    return RLRun(out=str(out), **(defaults | fields))


def smallest(out, **fields) -> RLRun:
    """Returns the tiny run with one rollout worker, which saves a process."""
    return tiny(out, rollout=Rollout(max_lag=0, buckets=(1,), workers=1), **fields)


class _ForkingBackend(LocalBackend):
    def start(self, process):
        if process.name.startswith("host"):
            return super().start(process)
        arguments = dict(os.environ), process.main, process.spec
        return start_forked(run_child_in, *arguments, preload=PRELOADED)


def fork_processes():
    """Returns a patch with which workers and trainers are forked after their imports.

    Those take half of a tiny run's CPU time. `capfd` misses the processes' output.
    """
    return mock.patch.object(launch, "LocalBackend", _ForkingBackend)


def train_forked(run: RLRun, *arguments, **options) -> None:
    """Calls `launch.train` with `fork_processes`."""
    with fork_processes():
        launch.train(run, *arguments, **options)


def roll_out(run, policy, act, params, version, request, env, root) -> list:
    """Runs one rollout in this process."""
    observation, _ = env.reset(seed=request.seed, options={"task": request.task})
    steps, reward, terminated, truncated = [], 0.0, False, False
    while not terminated and not truncated and len(steps) < request.cap:
        key = jax.random.fold_in(jax.random.fold_in(root, request.rollout), len(steps))
        inputs = (observation[name][None] for name in ("image", "instruction"))
        sampled = act(params, *inputs, key[None])
        tokens, logp, entropy = (np.asarray(x)[0] for x in sampled)
        steps.append(Step(observation["image"], tokens, logp, entropy, version))
        action = policy.action(tokens).to_dict()
        observation, step_reward, terminated, truncated, _ = env.step(action)
        reward += step_reward
    return stack_steps(
        steps,
        id=request.rollout,
        task=request.task,
        seed=request.seed,
        group=request.group,
        text=observation["text"],
        instruction=observation["instruction"],
        final=observation["image"],
        reward=float(reward),
        cap_truncated=not terminated
        and not truncated
        and request.cap < run.envs.max_steps,
    )


def synchronous(run: RLRun, folder) -> list:
    """Returns the weights after each update of synchronous, single-process GRPO."""
    with Store(folder) as store, contextlib.closing(make_env(run.envs)) as env:
        return _synchronous(run, store, env)


def _synchronous(run, store, env):
    policy = run.policy.build(env.observation_space)
    act = jax.jit(lambda p, i, w, k: policy.act(p, i, w, k, run.rollout.temperature))
    root = jax.random.key(run.seed)
    learner = update.build_learner(run, policy)
    state = learner.init(policy.init(root))
    versions = [jax.device_get(state.params)]
    store.publish(0, 0, "none", "00")
    scheduler = RolloutScheduler(run, store)
    for version in range(run.steps):
        groups = collections.defaultdict(list)
        for request in scheduler.plan(99, 0, 0):
            traj = roll_out(run, policy, act, state.params, version, request, env, root)
            store.put(traj)
            groups[request.group].append(traj)
        batch = list(groups.values())
        steps = sum(traj.length for group in batch for traj in group)
        state, _ = learner.update(
            state, collate(batch, version, update.padded_batch_size(steps))
        )
        versions.append(jax.device_get(state.params))
        with store.database.transaction() as t:
            t.execute("UPDATE grouping SET state = 'USED'")
        store.publish(version + 1, version + 1, "none", "00")
    return versions


def killer(*names):
    """Returns a `watch` callback that kills the named processes after one update."""
    left = list(names)

    def watch(coordinator, backend):
        if coordinator.version < 1:
            return
        for name in [name for name in left if backend.pid(name) is not None]:
            os.kill(backend.pid(name), signal.SIGKILL)
            left.remove(name)

    watch.left = left
    return watch


def check_store(run):
    """Asserts that each trajectory is stored once, used once and not too stale."""
    with Store(run.out, run.store) as store:
        query = store.database.query
        paths = query("SELECT rollout, path, sha256 FROM trajectory")
        assert len({row[0] for row in paths}) == len(paths)
        done = {row[0] for row in query("SELECT id FROM rollout WHERE state = 'DONE'")}
        assert done == {row[0] for row in paths}
        assert max_staleness(store.database) <= run.rollout.max_lag
        assert not query("SELECT id FROM grouping WHERE state = 'TRAINED'")
        used = query(
            "SELECT COUNT(*), COUNT(DISTINCT grouping.lease) FROM grouping"
            " WHERE state = 'USED'"
        )
        assert used == [(run.steps * run.groups, run.steps)]
        versions = query("SELECT version, step, saved FROM checkpoint ORDER BY version")
        counts = group_counts(store.database)
        return versions, counts
