"""The trainer process: leases groups, updates the policy, publishes and checkpoints.

Groups count as used only once a checkpoint trained on them is completely on disk. A
restarted trainer resumes from its last checkpoint and publishes it under a new version,
because workers have already acted with the lost ones.

With `trainers` above 1 the processes form one JAX job and run this code in lockstep.
Process 0 alone leases, records versions and reports, and broadcasts its decisions.
"""

import contextlib
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import chex
import gymnasium
import jax
import numpy as np

from jaxlab._compat import use_compilation_cache
from jaxlab.config_json import to_policy_json
from jaxlab.core.lora import weight_name
from jaxlab.core.param_types import merge_params, split_adapters
from jaxlab.core.state import with_frozen, with_shardings
from jaxlab.errors import UserError
from jaxlab.health.worker import Monitor, monitor
from jaxlab.parallel.multihost import broadcast_from_process_0, on_all_processes
from jaxlab.rl import messages, protocol
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager import pool, queries
from jaxlab.rl.data_manager.scheduler import make_group_filter
from jaxlab.rl.data_manager.schema import GroupDecision, Lease, PoolEntry, TrajectoryRef
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory, collate
from jaxlab.rl.envs.gestures import Invalid
from jaxlab.rl.messages import heartbeat_ticks
from jaxlab.rl.rollout_service import features
from jaxlab.rl.rollout_service.weight_store import prune_weights
from jaxlab.rl.runtime.local_backend import USER_ERROR_CODE
from jaxlab.rl.training import sharding
from jaxlab.system import logs

if TYPE_CHECKING:
    from jaxlab.checkpoint import Checkpoints
    from jaxlab.rl.training.update import LearnerState

CONSUMER = "learner"
"""The owner of the leases. It is fixed, so a restarted trainer can release them."""
NOTICE_COUNTS = tuple(16 * 4**power for power in range(12))
"""Counts of rejected groups at which the user is notified."""
SOLVED_STREAK = 256
"""With `curation.max_rejected`, this many groups without a failure end the run."""
_LEASE_RENEWAL_S = 10.0
"""A lease lasts 60 s (`Store.renew`), so it survives several failed renewals."""
_LEASE_POLL_S = 0.02
"""The trainer polls for groups, since the store does not notify it."""
_STOP_TIMEOUT_S = 30.0
"""A finished trainer keeps its channel open for this long, or until "stop" arrives."""
_KEPT_VERSIONS = 2
"""Workers are sent the latest version, and may still be loading the one before it.
A worker that finds its file pruned is sent a newer version."""


class TrainerSpec(NamedTuple):
    """The picklable arguments of the trainer process."""

    name: str
    keys: messages.Keys
    run: RLRun
    space: gymnasium.Space
    """The environments' observation space."""
    index: int = 0
    """Its rank among the trainer processes."""
    attempt: str = ""
    """Shared by the trainer processes that start together."""
    env_steps: int = 0
    """The stored actions before any process started. A resumed run's workers may use up
    `max_env_steps` while the trainer loads."""


def trainer_main(spec: TrainerSpec) -> None:
    """Trains to `run.steps`, or until the coordinator sends "stop"."""
    stopping = threading.Event()
    saved = threading.Event()
    beat = partial(_heartbeat, spec, stopping, saved)
    heartbeat = threading.Thread(target=beat, daemon=True)
    heartbeat.start()
    store = Store(spec.run.out, spec.run.store)
    store.database.log_retries = False  # the main process already logs outages
    with store, messages.connect(spec.keys) as channel:
        try:
            with _join_job(spec), _save_on_signal(spec, stopping):
                Trainer(spec, channel, store, stopping).train()
        finally:
            saved.set()
        if spec.index == 0:
            channel.send("finished", {})
        heartbeat.join(_STOP_TIMEOUT_S)


@contextlib.contextmanager
def _save_on_signal(spec: TrainerSpec, stopping: threading.Event) -> Iterator[None]:
    """Postpones SIGTERM and SIGHUP until the block has stopped.

    A scheduler or a closing terminal signals all of a job's processes at once.
    """
    # JAX catches SIGTERM in a job of several processes, and Ray in an actor.
    if spec.run.trainers > 1 or threading.current_thread() != threading.main_thread():
        yield
        return
    received = []

    def request_stop(signum: int, frame: object) -> None:
        received.append(signum)
        stopping.set()

    signums = [signal.SIGTERM, signal.SIGHUP]
    signums = [x for x in signums if signal.getsignal(x) == signal.SIG_DFL]
    for signum in signums:
        signal.signal(signum, request_stop)
    try:
        yield
    except SystemExit:  # behavior cloning has saved
        if not received:
            raise
    finally:
        for signum in signums:
            signal.signal(signum, signal.SIG_DFL)
    if received:
        signal.raise_signal(received[0])


@contextlib.contextmanager
def _join_job(spec: TrainerSpec) -> Iterator[None]:
    """Runs the block as one of the trainer's processes.

    If there are several, a process that fails exits at once, and the main process
    restarts all of them. A normal exit would deadlock: the failed process would wait at
    JAX's shutdown barrier for peers that are waiting for it.
    """
    try:
        sharding.join_trainers(spec.run, spec.index, spec.attempt, spec.keys.address)
        yield
    except Exception as error:
        if spec.run.trainers == 1:
            raise
        expected = isinstance(error, UserError)
        text = f"error: {error}" if expected else traceback.format_exc()
        print(text, file=sys.stderr, flush=True)
        os._exit(USER_ERROR_CODE if expected else 1)
    finally:
        jax.distributed.shutdown()


def _tick_until_saved(
    channel: messages.Channel, stopping: threading.Event, saved: threading.Event
) -> Iterator[None]:
    """Yields at each heartbeat, and sets `stopping` when "stop" arrives."""
    yield from heartbeat_ticks(channel)
    stopping.set()
    # A silent trainer would be killed as frozen during its last update or its save.
    while not saved.wait(messages.HEARTBEAT_INTERVAL_S):
        channel.receive(0.0)  # the replies only repeat "stop"
        yield


def _heartbeat(
    spec: TrainerSpec, stopping: threading.Event, saved: threading.Event
) -> None:
    """Sends heartbeats and renews leases, also during a long update."""
    store = Store(spec.run.out, spec.run.store)
    renewed = time.monotonic()
    store.database.retry_timeout = 1.0  # heartbeats must not block on the server
    with store, messages.connect(spec.keys) as channel:
        for _ in _tick_until_saved(channel, stopping, saved):
            channel.send("beat", protocol.Beat(name=spec.name, totals={}))
            if spec.index == 0 and time.monotonic() - renewed > _LEASE_RENEWAL_S:
                renewed = time.monotonic()
                with contextlib.suppress(UserError):  # the main thread waits it out
                    store.renew(CONSUMER)


@dataclass
class _GroupWait:
    """The counts of one update's wait for groups with differing rewards."""

    max_rejected: int | None
    rejected: int = 0
    best: float = 0.0
    """The highest reward so far."""

    @property
    def is_exhausted(self) -> bool:
        """Whether the update should accept a smaller batch."""
        return self.max_rejected is not None and self.rejected >= self.max_rejected


class Trainer:
    """Owns the train state, and checkpoints and publishes it."""

    def __init__(
        self,
        spec: TrainerSpec,
        channel: messages.Channel,
        store: Store,
        stopping: threading.Event,
    ) -> None:
        from jaxlab.parallel.distributed import find_unused_accelerator
        from jaxlab.rl.training import update
        from jaxlab.rl.training.pool import PoolCache
        from jaxlab.rl.training.publisher import Publisher

        if message := find_unused_accelerator():
            channel.send("line", {"line": f"warning: {message}"})
        use_compilation_cache()
        self.run = spec.run
        self.channel = channel
        self.stopping = stopping
        self.store = store
        self.publisher = Publisher(spec.run)
        self.mesh = sharding.make_trainer_mesh(self.run)
        self.policy = features.cache_features(
            self.run.policy.build(spec.space), Path(self.run.out) / "features"
        )
        if self.run.trainers > 1 and self.policy.encode is not None:
            encode = sharding.encode_locally(self.policy.encode)
            self.policy = self.policy._replace(encode=encode)
        self.learner = update.build_learner(self.run, self.policy)
        self.pool = PoolCache(self.run, store, self.policy.history_length, self._log)
        self.padded_size = update.padded_batch_size
        self.key = jax.random.key(self.run.seed)
        self.env_steps = 0  # counted only if `max_env_steps` is set
        self.solved_streak = 0  # the latest groups in which no rollout failed
        # A finished run that is rerun has none.
        self.has_new_rollouts = spec.env_steps < (self.run.max_env_steps or 0)
        self.stop_reason = ""
        self.abstract = jax.eval_shape(
            lambda key: self.learner.init(self.policy.init(key)), self.key
        )
        if self.mesh is not None:
            shardings = sharding.fsdp_shardings(self.abstract, self.mesh)
            self.abstract = with_shardings(self.abstract, shardings)
        self.health = Monitor()
        self.step = 0
        self.state: Any = None

    def train(self) -> None:
        """Runs the training loop, resuming from the latest checkpoint."""
        from jaxlab import checkpoint
        from jaxlab.checkpoint.manager import check_free_space
        from jaxlab.rl.training import behavior_cloning

        run = self.run
        out = Path(self.run.out)
        config = self.run.checkpoint
        with contextlib.ExitStack() as stack:
            enter = stack.enter_context
            if self.mesh is not None:
                enter(jax.set_mesh(self.mesh))
            checkpoints = enter(
                checkpoint.open_checkpoints(
                    out / "checkpoints",
                    keep_last=config.keep_last,
                    keep_best=0,
                    keep_every=config.keep_every,
                )
            )
            check_free_space(checkpoints, _replace_frozen(self.abstract, None))
            restored = self._restore(checkpoints)
            self.state, self.step = restored or (self._initial_state(), 0)
            self.version = broadcast_from_process_0(self._release_leases)
            env_steps = queries.count_env_steps(self.store.database)
            self._publish(None)
            body = {"step": self.step, "env_steps": env_steps, "resumed": True}
            self._send("trained", body)
            if restored is None:
                self._save(checkpoints)  # so that cloning is never repeated
            broadcast_from_process_0(lambda: behavior_cloning.delete_artifacts(run))
            if run.monitor:  # a profile of several updates would be huge
                enter(logs.forward_to(_print_finding))
                self.health = enter(monitor(out / "monitor", profile="never"))
            saved_step = self.step
            while self.step < run.steps and self._update():
                if config.every and self.step % config.every == 0:
                    self._save(checkpoints)
                    saved_step = self.step
            if self.step > saved_step:
                self._save(checkpoints)

    def _send(self, kind: str, body: dict[str, Any]) -> None:
        if jax.process_index() == 0:
            self.channel.send(kind, body)

    def _log(self, line: str) -> None:
        self._send("line", {"line": line})

    def _release_leases(self) -> int:
        """Frees the groups that no checkpoint includes; returns the latest version."""
        self.store.release(CONSUMER)
        latest = queries.latest_version(self.store.database)
        return -1 if latest is None else latest.version

    def _initial_params(self) -> chex.ArrayTree:
        from jax.experimental.multihost_utils import broadcast_one_to_all

        from jaxlab.rl.training.update import cast_frozen

        with sharding.on_host():
            params = cast_frozen(self.run, self.policy.init(self.key))
            params = features.calibrate_policy(self.run, self.policy, params)
        if self.policy.calibrate is not None and jax.process_count() > 1:
            trained, frozen = split_adapters(params)  # their screens may have differed
            params = merge_params(broadcast_one_to_all(trained), frozen)
        return sharding.place_weights(params)

    def _initial_state(self) -> "LearnerState":
        from jaxlab.rl.training import behavior_cloning

        params = self._initial_params()
        if self.run.cloning.updates:
            params = behavior_cloning.run_behavior_cloning(
                self.run,
                self.policy,
                params,
                self.store,
                self._send,
                self.stopping.is_set,
                self.publisher,
            )
        return self.learner.init(params)

    def _restore(self, checkpoints: "Checkpoints") -> tuple[Any, int] | None:
        """Returns the latest checkpoint's state, on this mesh, and its step."""
        from jaxlab import checkpoint
        from jaxlab.checkpoint.manager import latest_description, latest_leaves

        target = self.abstract
        frozen = self.abstract.train.frozen
        sha256 = latest_description(checkpoints).get("frozen")
        stored = latest_leaves(checkpoints)

        def as_stored(path: tuple, x: Any) -> Any:
            dtype = stored.get(f"train/frozen/{weight_name(path)}", str(x.dtype))
            return x.update(dtype=jax.numpy.dtype(dtype.partition("[")[0]))

        # Up to 0.2.0, each checkpoint held the frozen weights, in float32.
        frozen = None if sha256 else jax.tree.map_with_path(as_stored, frozen)
        restored = checkpoint.restore(
            checkpoints,
            _replace_frozen(target, frozen),
            description=self._description(),
            partial=sha256 is not None,
        )
        if restored is None or sha256 is None:
            return restored
        return _replace_frozen(restored[0], self._load_frozen(sha256)), restored[1]

    def _load_frozen(self, sha256: str) -> chex.ArrayTree:
        """Reads the frozen weights, or creates them again if their file is lost."""
        frozen: Any = None
        with contextlib.suppress(OSError, ValueError):
            frozen = self.publisher.read_frozen(sha256, self.abstract.params)
        # Creating the weights is collective, so all processes take the same branch.
        if on_all_processes(frozen is not None):
            return sharding.place_weights(frozen)
        params = self._initial_params()
        self.publisher.save_frozen(params)
        if self.publisher.frozen_sha256 != sha256:
            raise UserError(
                f"{self.publisher.frozen_path} was missing or corrupt, and the "
                "initial weights are no longer those of this run; restore the file or "
                "the pretrained model, or choose another run folder (--out)"
            )
        return split_adapters(params)[1]

    def _poll_groups(self) -> Iterator[tuple[Lease | None, int]]:
        """Polls the store for the next update's groups, and yields each result.

        A result is a pair: the lease, or None if too few groups are ready, and the
        number of groups rejected so far. With replay, a lease may have no groups. The
        iteration ends if the run should end.
        """
        run = self.run
        wait = _GroupWait(run.curation.max_rejected)
        if wait.max_rejected is None and run.objective.replay:
            # Replay can learn without any informative group, so the wait is bounded.
            wait.max_rejected = 2 * run.groups
        lease_groups = partial(
            self.store.lease,
            run.groups,
            self.version,
            run.rollout.max_lag,
            partial(self._filter_group, wait),
            consumer=CONSUMER,
            # A group of one has no baseline, so its advantage is zero.
            smallest=1 if run.curation.keep_uninformative else 2,
        )
        while not self.stopping.is_set():
            accept_partial = wait.is_exhausted
            if not self.stop_reason:
                self.stop_reason = self._find_stop_reason(accept_partial)
            if self.stop_reason and self.has_new_rollouts and self._can_replay():
                # One last update learns from the successes since the previous one.
                self.has_new_rollouts = False
                yield lease_groups(least=0), wait.rejected
            if self.stop_reason:
                self._log(f"stopping after update {self.step}: {self.stop_reason}")
                return
            self.has_new_rollouts = True
            least = None
            if accept_partial:
                least = 0 if self._can_replay() else 1
            yield lease_groups(least=least, wait_for_stragglers=True), wait.rejected

    def _filter_group(
        self,
        wait: _GroupWait,
        group: int,
        task: str,
        rewards: Sequence[float],
        read_pool: Callable[[], list[PoolEntry]],
    ) -> GroupDecision:
        """Applies curation to a ready group, and explains a long wait to the user."""
        successes = queries.group_successes(self.store.database, group)
        decide = make_group_filter(self.run.curation, self.version, self.run.seed)
        decision = decide(group, task, rewards, read_pool, successes)
        wait.best = max(wait.best, *rewards)
        self.solved_streak = self.solved_streak + 1 if all(successes) else 0
        if decision.keep:
            return decision
        wait.rejected += 1
        if wait.rejected in NOTICE_COUNTS and not self._can_replay():
            bounded = wait.max_rejected is not None
            step = self.step + 1
            self._log(format_wait_notice(step, wait.rejected, wait.best, bounded))
        return decision

    def _can_replay(self) -> bool:
        return self.run.objective.replay > 0 and pool.has_entries(self.store)

    def _find_stop_reason(self, accept_partial: bool) -> str:
        """Returns the reason to end the run before `steps`; empty if there is none."""
        if (limit := self.run.max_env_steps) is not None:
            self.env_steps = queries.count_env_steps(self.store.database)
            if self.env_steps >= limit:
                return f"reached max_env_steps {limit}"
        if accept_partial and self.solved_streak >= SOLVED_STREAK:
            return (
                f"no rollout failed in {self.solved_streak} groups, so there is no "
                "learning signal left"
            )
        return ""

    def _wait_for_groups(self) -> tuple[Lease, int] | None:
        """Returns process 0's lease and rejected count; None: the run should end."""
        polls = self._poll_groups()
        while poll := broadcast_from_process_0(lambda: next(polls, None)):
            lease, rejected = poll
            if lease is not None:  # a broadcast turns named tuples into lists
                groups = tuple(tuple(map(_to_entry, group)) for group in lease[1])
                return Lease(lease[0], groups), rejected
            time.sleep(_LEASE_POLL_S)
        return None

    def _update(self) -> bool:
        """Waits for enough groups and runs one update; False: the run should end."""
        start = time.monotonic()
        self.health.step(self.step + 1)
        with self.health.pause("rollouts"):  # its length varies, and is no fault
            leased = self._wait_for_groups()
        if leased is None:
            return False
        lease, rejected = leased
        waited = time.monotonic() - start

        with self.health.section("input"):
            groups = []
            for group in lease.groups:
                groups.append([self.store.load(entry) for entry in group])
        metrics = self._train(groups)
        self.step += 1
        figures = self._describe_batch(lease, groups)  # before the version changes
        with self.health.section("publish"):
            self._publish(lease.id)

        figures["rejected"] = rejected
        figures["wait_seconds"] = waited
        figures["update_seconds"] = time.monotonic() - start - waited
        body = {
            "step": self.step,
            "env_steps": self.env_steps,
            "version": self.version,
            "metrics": metrics,
            "figures": figures,
        }
        self._send("trained", body)
        return True

    def _train(self, groups: list[list[Trajectory]]) -> dict[str, float]:
        """Trains on the groups and on the experience pool; returns the metrics."""
        batch = None
        if groups and self.run.objective.policy_gradient:
            with self.health.section("input"):
                steps = sum(traj.length for traj in chain.from_iterable(groups))
                batch = collate(
                    groups,
                    version=self.version,
                    steps=self.padded_size(steps),
                    screens=self.policy.history_length,
                )
        sizes = {}
        if self.run.objective.replay:
            encode = self.policy.encode
            with self.health.pause("replay"):  # it reads each new success
                self.pool.refresh(encode and partial(encode, self.state.params))
            sizes = self.pool.compute_metrics()
        sample_pool = self.pool.sample if self.pool.successes else None
        update = self.health.wrap(self.learner.update)
        self.state, metrics = update(self.state, batch, sample_pool)
        return metrics | {f"replay/{name}": float(x) for name, x in sizes.items()}

    def _describe_batch(
        self, lease: Lease, groups: list[list[Trajectory]]
    ) -> dict[str, float]:
        """Returns the size and staleness of an update's groups."""
        trajectories = list(chain.from_iterable(groups))
        # Trajectories injected from the pool do not count toward staleness.
        sampled = []
        entries = chain.from_iterable(lease.groups)
        for entry, traj in zip(entries, trajectories, strict=True):
            if isinstance(entry, TrajectoryRef):
                sampled.append(traj)
        if sampled:
            lag = self.version - np.concatenate([traj.version for traj in sampled])
        else:  # the update consisted of replay
            lag = np.zeros(1)
        figures = {
            "lag_mean": float(lag.mean()),
            "lag_max": int(lag.max()),
            "steps": sum(traj.length for traj in trajectories),
            "trajectories": len(trajectories),
            "injected": len(trajectories) - len(sampled),
        }
        if sampled and self.policy.gestures:
            actions = [self.policy.action(x) for traj in sampled for x in traj.tokens]
            invalid = sum(isinstance(action, Invalid) for action in actions)
            figures["invalid"] = invalid / len(actions)
        return figures

    def _publish(self, lease: int | None) -> None:
        self.version += 1
        path = f"weights/{self.version}.safetensors"
        sha256 = self.publisher.save(path, self.state.params)
        if jax.process_index() == 0:
            self.store.publish(self.version, self.step, path, sha256, lease)
            prune_weights(Path(self.run.out) / "weights", _KEPT_VERSIONS)

    def _save(self, checkpoints: "Checkpoints") -> None:
        """Saves all but the frozen weights, then marks the groups behind it as used."""
        from jaxlab import checkpoint

        state = _replace_frozen(self.state, None)
        with self.health.pause("checkpoint"):
            checkpoint.save(checkpoints, self.step, state, self._description())
            # If a crash interrupts the write, its groups must be trained on again.
            checkpoints.wait()
        if jax.process_index() == 0:
            self.store.acknowledge(self.version, CONSUMER)

    def _description(self) -> dict[str, Any]:
        model = to_policy_json(self.run.policy)
        if self.run.frozen_dtype != "auto":
            model["frozen_dtype"] = self.run.frozen_dtype
        frozen = self.publisher.frozen_sha256
        return {"model": model} | ({} if frozen is None else {"frozen": frozen})


def _print_finding(message: str) -> None:
    """Prints a message of the monitor to stderr, unless it is the monitor's summary.

    The summary advises against time spent waiting, but this trainer is meant to wait
    for rollouts.
    """
    if not message.startswith("monitor:"):
        print(message, file=sys.stderr, flush=True)


def _replace_frozen(state: Any, frozen: chex.ArrayTree | None) -> Any:
    return state._replace(train=with_frozen(state.train, frozen))


def _to_entry(fields: Sequence[Any]) -> TrajectoryRef | PoolEntry:
    is_rollout = len(fields) == len(TrajectoryRef._fields)
    return (TrajectoryRef if is_rollout else PoolEntry)._make(fields)


def format_wait_notice(step: int, rejected: int, best: float, bounded: bool) -> str:
    """Explains why update `step` is waiting, after `rejected` equal-reward groups.

    `best` is their highest reward; `bounded` is whether `max_rejected` is set.
    """
    if best <= 0:
        hint = "all rewards were 0; try behavior cloning, shaping or an easier task"
    elif bounded:
        hint = f"the run ends if no rollout fails in {SOLVED_STREAK} groups in a row"
    else:
        hint = "set curation.max_rejected to limit the wait"
    return (
        f"update {step} is waiting for groups with differing rewards (a learning "
        f"signal); {rejected} had equal rewards: {hint}"
    )
