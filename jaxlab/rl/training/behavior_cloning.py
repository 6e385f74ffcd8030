"""Behavior cloning of an expert's and a user's episodes, the phase before RL.

Until it finishes, the run's `imitation/` folder holds the demonstrations and a periodic
checkpoint, so an interrupted run resumes and reaches the same weights. Both are keyed
by a hash of the config fields, episodes and environment's code that they depend on.
Meanwhile the weights are offered to the env cluster for monitoring rollouts.
"""

import contextlib
import dataclasses
import hashlib
import importlib.util
import re
import shutil
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

from jaxlab import checkpoint
from jaxlab.checkpoint.manager import AllCorruptError
from jaxlab.config_json import to_hashed_repr
from jaxlab.core.state import State, with_frozen
from jaxlab.errors import UserError
from jaxlab.parallel.multihost import broadcast_from_process_0
from jaxlab.rl.config import Cloning, Envs, RLRun
from jaxlab.rl.data_manager import demonstrations, pool
from jaxlab.rl.data_manager.schema import PoolEntry
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.env_cluster.local_rollout import (
    collect_demonstrations,
    plan_demonstrations,
)
from jaxlab.rl.envs.api import has_expert
from jaxlab.rl.policies.api import Policy
from jaxlab.rl.rollout_service.weight_store import delete_weights
from jaxlab.rl.training.publisher import Publisher
from jaxlab.rl.training.update import (
    cloning_updates,
    full_params,
    select_demonstrations,
)
from jaxlab.training.loop.hosts import check_agreement

FOLDER = "imitation"
FORMAT_VERSION = 1
"""Version of the folder's format; data of another version is regenerated."""
SAVE_INTERVAL_S = 30.0
OFFER_INTERVAL_S = 10.0
REPORT_INTERVAL_S = 0.5
OVERHEAD_RATIO = 20
"""Saving and offering weights each take at most 1 / this of the wall time."""
LOG_EVERY = 20
MONITORING_PREFIX = "trial"
_DESCRIPTION = {"model": {}}
"""Empty, because the folder name already encodes the config."""

SendFn = Callable[[str, dict[str, Any]], Any]
"""Sends a message (kind, body) to the coordinator."""


def run_behavior_cloning(
    run: RLRun,
    policy: Policy,
    params: optax.Params,
    store: Store,
    send: SendFn,
    stopped: Callable[[], bool],
    publisher: Publisher | None = None,
) -> optax.Params:
    """Collects demonstrations, trains on them, and returns the cloned parameters.

    Needs `cloning.updates` above 0. Some successes go to the store's experience pool.
    A user's successes in the store are cloned too; then tasks need no expert.
    All trainer processes call it together; only process 0's `stopped` counts.

    Raises:
        SystemExit: `stopped` returned True; progress is saved for the next call.
        UserError: there is no successful demonstration.
    """
    entries = demonstrations.list_human(store, run.envs.tasks)
    tasks = (run.cloning.tasks or run.envs.tasks) + run.cloning.oversample_tasks
    tasks = broadcast_from_process_0(lambda: _find_expert_tasks(run, tasks, entries))
    code = broadcast_from_process_0(lambda: _hash_code(run.envs.id))
    keys = _cache_keys(run, tasks, [entry.sha256 for entry in entries])
    expert = Path(run.out, FOLDER, f"expert-{keys[0]}{code}")
    state = Path(run.out, FOLDER, f"state-{keys[1]}{code}")
    if code and jax.process_index() == 0:
        _migrate_cache(store, expert, state, code)
    if tasks:
        send("trained", {"step": -run.cloning.updates - 1, "shown": 0, "expert": {}})
    offer = partial(_offer_weights, run, publisher or Publisher(run), send)
    offer(params, -run.cloning.updates - 1)
    demos = []
    is_first = jax.process_index() == 0
    if is_first and tasks:
        demos = list(_collect(run, tasks, policy, store, send, stopped, expert))
        store.record_problems(demos)
    check_agreement({}, "")  # a barrier that, unlike a collective, may take hours
    if broadcast_from_process_0(stopped):
        raise SystemExit
    if not is_first and tasks:  # these come from process 0's cache
        demos = list(_collect(run, tasks, policy, store, send, lambda: False, expert))
    successes = select_demonstrations(demos)
    if tasks and len(successes) < run.cloning.episodes:
        line = (
            f"warning: cloning {len(successes)} of {run.cloning.episodes} "
            f"demonstrations: {len(demos) - len(successes)} failed, and "
            f"{run.cloning.episodes - len(demos)} crashed or did not finish"
        )
        send("line", {"line": line})
    human = [store.load(entry) for entry in entries]
    successes += _repeat_to_match(human, successes)
    if not successes:
        raise UserError(
            f"the expert of {run.envs.id} solved none of its {len(demos)} episodes, so "
            "there is nothing to clone; inspect it with `jaxlab env check`"
        )
    return _train(run, state, policy, params, successes, send, stopped, offer)


def _find_expert_tasks(
    run: RLRun, tasks: Sequence[str], entries: Sequence[PoolEntry]
) -> list[str]:
    """Returns those of `tasks` that have an expert, given a user's episodes."""
    if not entries:  # the launcher has checked that there is an expert
        return list(tasks)
    with_expert = set()
    with contextlib.closing(make_env(run.envs)) as env:
        for task in dict.fromkeys(tasks):
            env.reset(seed=0, options={"task": task})
            if has_expert(env):
                with_expert.add(task)
    return [task for task in tasks if task in with_expert]


def _repeat_to_match(
    human: Sequence[Trajectory], expert: Sequence[Trajectory]
) -> list[Trajectory]:
    """Repeats a user's episodes, so that they weigh about as much as the expert's.

    Each task of `human` gets up to as many episodes as `expert` has per task on
    average. Every episode is kept at least once.
    """
    per_task = len(expert) // max(len({demo.task for demo in expert}), 1)
    counts = Counter(demo.task for demo in human)
    return [x for x in human for _ in range(max(per_task // counts[x.task], 1))]


def delete_artifacts(run: RLRun) -> None:
    """Deletes the cloning files, once the result is in a regular checkpoint."""
    shutil.rmtree(Path(run.out) / FOLDER, ignore_errors=True)
    _prune_offers(run, 0)


def _collect(
    run: RLRun,
    tasks: Sequence[str],
    policy: Policy,
    store: Store,
    send: SendFn,
    stopped: Callable[[], bool],
    folder: Path,
) -> Iterator[Trajectory]:
    """Yields the expert's episodes and seeds the experience pool with successes."""
    config = run.cloning
    per_task = run.curation.per_task
    fills_pool = run.curation.experience and jax.process_index() == 0
    pool_quota = dict.fromkeys(tasks, per_task if fills_pool else 0)
    fills_replay = run.objective.replay > 0 and jax.process_index() == 0
    solved = defaultdict(list)
    last_report = 0.0
    with contextlib.ExitStack() as stack:
        envs = [
            stack.enter_context(contextlib.closing(make_env(run.envs)))
            for _ in range(run.envs.slots)
        ]
        specs = plan_demonstrations(run, tasks)
        demos = collect_demonstrations(policy, envs, specs, stopped, folder)
        for count, demo in enumerate(demos, 1):
            solved[demo.task].append(demo.is_success)
            if demo.is_success and (fills_replay or pool_quota[demo.task] > 0):
                pool_quota[demo.task] -= 1
                store.add_experience(demo, per_task, fills_replay)
            is_last = count == config.episodes
            if is_last or time.monotonic() - last_report > REPORT_INTERVAL_S:
                last_report = time.monotonic()
                rates = {task: float(np.mean(r)) for task, r in solved.items()}
                body = {"step": -config.updates - 1, "shown": count, "expert": rates}
                send("trained", body)
            yield demo


def _train(
    run: RLRun,
    folder: Path,
    policy: Policy,
    params: optax.Params,
    successes: Sequence[Trajectory],
    send: SendFn,
    stopped: Callable[[], bool],
    offer: Callable[[optax.Params, int], None],
) -> optax.Params:
    first = 0
    last = run.cloning.updates
    with checkpoint.open_checkpoints(folder, keep_last=1, keep_best=0) as checkpoints:

        def resume(state: State) -> tuple[State, int]:
            nonlocal first, params
            state, first = _restore(checkpoints, state) or (state, 0)
            send("trained", {"step": first - last - 1, "resumed": True})
            params = full_params(state)
            return state, first

        updates = cloning_updates(
            run.cloning, policy, params, successes, run.seed, resume
        )
        save_throttle = Throttle(SAVE_INTERVAL_S)
        offer_throttle = Throttle(OFFER_INTERVAL_S)
        for num_updates, (state, metrics) in enumerate(updates, 1):
            update = first + num_updates
            params = full_params(state)
            step = update - last - 1
            if update % LOG_EVERY == 0 or update == last:
                values = {name: float(metrics[name]) for name in ("loss", "entropy")}
                send("trained", {"step": step, "imitation": values})
            offer_due, save_due, stop = broadcast_from_process_0(
                lambda: (offer_throttle.due(), save_throttle.due(), stopped())
            )
            if offer_due:
                with offer_throttle:
                    offer(params, step)
            if save_due or stop:
                with save_throttle:
                    trained = with_frozen(state, None)
                    checkpoint.save(checkpoints, update, trained, _DESCRIPTION)
            if stop:
                raise SystemExit
    return params


class Throttle:
    """Rate-limits a task: the interval is at least `seconds`, more if it is slow."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._start = time.monotonic()
        self._next = self._start + seconds

    def due(self) -> bool:
        """Returns whether the interval since the last run has passed."""
        return time.monotonic() >= self._next

    def __enter__(self) -> None:
        self._start = time.monotonic()

    def __exit__(self, *error: object) -> None:
        now = time.monotonic()
        self._next = now + max(self.seconds, OVERHEAD_RATIO * (now - self._start))


def _restore(checkpoints: checkpoint.Checkpoints, state: State) -> Any:
    """Returns the checkpointed (state, update), or None if there is none."""
    target = with_frozen(state, None)
    try:
        restored = checkpoint.restore(
            checkpoints, target, description=_DESCRIPTION, partial=True
        )
    except AllCorruptError:  # restart from the cached demonstrations
        return None
    return restored and (with_frozen(restored[0], state.frozen), restored[1])


def _offer_weights(
    run: RLRun, publisher: Publisher, send: SendFn, params: optax.Params, step: int
) -> None:
    path = f"weights/{MONITORING_PREFIX}{step}.safetensors"
    sha256 = publisher.save(path, params)
    send("trial", {"version": step, "step": step, "path": path, "sha256": sha256})
    _prune_offers(run, 3)


def _prune_offers(run: RLRun, keep: int) -> None:
    paths = list((Path(run.out) / "weights").glob(f"{MONITORING_PREFIX}*.safetensors"))
    paths.sort(key=lambda path: int(path.stem.removeprefix(MONITORING_PREFIX)))
    for path in paths[: max(len(paths) - keep, 0)]:
        delete_weights(path)


def _cache_keys(
    run: RLRun, tasks: Sequence[str] | None = None, checksums: Sequence[str] = ()
) -> tuple[str, str]:
    """Returns the cache keys of the expert's episodes and of the train state.

    `tasks` are those that the expert demonstrates; None: all that the config names.
    `checksums` identify a user's episodes.
    """
    ignored = {k: getattr(Envs(), k) for k in ("hosts", "slots", "step_timeout")}
    if run.envs.page_version == 3:  # releases 0.6 and 0.7 hashed it as None
        ignored["page_version"] = None
    envs = dataclasses.replace(run.envs, **ignored)
    cloning = dataclasses.replace(run.cloning, recordings=None)
    demo_config = dataclasses.replace(
        cloning, updates=0, batch_size=0, optimizer=Cloning().optimizer, entropy=0.0
    )
    sections = ", ".join(map(to_hashed_repr, (run.policy, envs, demo_config)))
    expert = f"({FORMAT_VERSION}, {run.seed}, {sections})"
    if tasks is not None and {*tasks} != {*(cloning.tasks or run.envs.tasks)}:
        expert += repr(list(tasks))
    state = expert + to_hashed_repr(cloning) + "".join(checksums)
    return _hash(expert), _hash(state)


def _hash_code(env_id: str) -> str:
    """Returns a suffix of the cache keys for the code of a user's environment.

    That is its module, and the modules and packages beside it whose names occur in the
    code. The suffix is empty if the id names no module that this Python can find.
    """
    module, colon, _ = env_id.partition(":")
    spec = None
    with contextlib.suppress(ImportError, ValueError):
        spec = importlib.util.find_spec(module) if colon else None
    if spec is None or not spec.has_location or module.startswith("jaxlab."):
        return ""
    pending = [Path(str(spec.origin))]
    sources = {}
    while pending:
        path = pending.pop()
        if path in sources:
            continue
        sources[path] = path.read_text(errors="replace")
        words = set(re.findall(r"\w+", sources[path])) - {"jaxlab"}
        pending += [x for x in path.parent.glob("*.py") if x.stem in words]
        for package in path.parent.glob("*/__init__.py"):
            if package.parent.name in words:
                pending += package.parent.rglob("*.py")
    return f"-{_hash(repr(sorted(sources.values())))}"


def _migrate_cache(store: Store, expert: Path, state: Path, code: str) -> None:
    """Adopts the folders of releases up to 0.9, whose names lack the suffix `code`.

    If the expert's episodes are of other code, they leave the experience pool.
    """
    for folder in expert, state:
        unkeyed = folder.with_name(folder.name.removesuffix(code))
        if unkeyed.exists() and not folder.exists():
            unkeyed.rename(folder)
    if any(x != expert for x in expert.parent.glob("expert-*")):
        entries = pool.list_entries(store)
        pool.remove_entries(store, [x for x in entries if x.source == "oracle"])


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]
