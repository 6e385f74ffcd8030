"""The entry point of RL training: starts a run's processes and supervises them."""

import contextlib
import dataclasses
import functools
import json
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from gymnasium import Space

from jaxlab import config, config_resume
from jaxlab.config_json import check_secrets, get_recorded, read_json
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl import messages, protocol
from jaxlab.rl.config import Envs, RLRun, normalize_out, resolve_defaults, validate
from jaxlab.rl.dashboard.metrics import (
    RunStats,
    build_table,
    count_episodes,
    describe_collapse,
    describe_trajectory,
    filmstrip,
    format_dropped,
    format_status,
    table_rows,
)
from jaxlab.rl.dashboard.server import serve
from jaxlab.rl.data_manager import identity, pool, queries, retention
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.factory import describe_lower_limit, make_env
from jaxlab.rl.env_cluster.host import HUNG_CODE, HostSpec, host_main
from jaxlab.rl.envs.api import Crash, expert_action, has_expert
from jaxlab.rl.envs.bridge.remote import find_interpreter
from jaxlab.rl.envs.desktop.osworld_tasks import expand_tasks, is_osworld
from jaxlab.rl.envs.wrappers.screen import require_spaces
from jaxlab.rl.notices import collect_truncations
from jaxlab.rl.recording import transfer
from jaxlab.rl.recording.archive import find_folder
from jaxlab.rl.rollout_service.worker import WorkerSpec, worker_main
from jaxlab.rl.runtime.coordinator import Coordinator
from jaxlab.rl.runtime.local_backend import (
    MAX_CRASHES,
    USER_ERROR_CODE,
    Backend,
    LocalBackend,
)
from jaxlab.rl.runtime.progress import LOG_INTERVAL_S
from jaxlab.rl.stored_settings import adopt_stored_settings, pin_hub_models
from jaxlab.rl.training.trainer import TrainerSpec, trainer_main
from jaxlab.storage import locked_folder
from jaxlab.system import logs
from jaxlab.system.files import absolute_path, check_writable, write_text
from jaxlab.system.process_tree import kill_children_on_exit
from jaxlab.training import loggers, metrics

logger = logs.get_logger(__name__)
IMAGE_INTERVAL_S = 30.0
"""Time between episode images in TensorBoard."""
SAVE_TIMEOUT_S = 1800.0
"""Time for the trainer to finish its update and save, after a signal."""
SAVED_FOLDERS = ("blobs", "checkpoints", "spool", "weights")
"""The folders of a run without which it cannot save."""
EXIT_CAUSES = {
    messages.ORPHANED_CODE: "the coordinator was silent; is the machine overloaded?",
    HUNG_CODE: "its environments keep exceeding envs.step_timeout",
}


class EntryPoints(NamedTuple):
    """The main function of each kind of process."""

    host: Callable[[HostSpec], None] = host_main
    worker: Callable[[WorkerSpec], None] = worker_main
    learner: Callable[[TrainerSpec], None] = trainer_main


DEFAULT_ENTRY_POINTS = EntryPoints()
print_line = functools.partial(print, flush=True)


def train(
    run: RLRun,
    log_fn: logs.Sink | None = print_line,
    watch: Callable[[Coordinator, Backend], None] | None = None,
    mains: EntryPoints = DEFAULT_ENTRY_POINTS,
) -> None:
    """Trains a policy with DART to `run.steps` or until a signal, resuming if it can.

    It spawns processes, so call it under `if __name__ == "__main__":` in a script.

    Args:
        run: the configuration.
        log_fn: receives each log message; None: use the application's `logging` setup.
        watch: called with the coordinator and the backend on every loop iteration.
        mains: the processes' main functions; benchmarks substitute their own.

    Raises:
        UserError: the configuration or run folder is invalid, or a process fails; or a
            signal has stopped the run, and `exit_code` is 128 plus its number.

    Examples:
        >>> from jaxlab import rl
        >>> from jaxlab.rl.config import RLRun
        >>> rl.train(RLRun(out="runs/demo", steps=3))  # doctest: +SKIP
    """
    from jaxlab.training.signals import Stopped, catch_stop_signals, read_exit_code

    run = resolve_defaults(adopt_stored_settings(normalize_out(run)))
    tasks = expand_tasks(run.envs.id, run.envs.tasks)
    run = dataclasses.replace(run, envs=dataclasses.replace(run.envs, tasks=tasks))
    validate(run)
    read_exit_code()  # rejects a bad value now
    # PostgreSQL has its own sources of a password.
    check_secrets(config.to_json(run, stored=False) | {"store": None})
    for name in SAVED_FOLDERS:  # some are first used after behavior cloning
        check_writable(Path(run.out, name))
    if run.envs.python is not None:  # before a model is downloaded
        find_interpreter(run.envs.python)
    run = pin_hub_models(run)
    with logs.forward_to(log_fn), contextlib.ExitStack() as stack:
        needs_expert = not transfer.may_replace_expert(run)
        space = probe_env(run, needs_expert)
        stack.enter_context(locked_folder(run.out))
        out = Path(run.out)
        if not (out / "config.json").exists():  # otherwise once the trainer accepts it
            write_run_info(run, out)
        elif step := _find_latest_step(out):  # cloning alone can be continued freely
            config_resume.check_settings(run, read_json(out / "config.json"), step)
        with Store(out, run.store) as store:
            identity.claim_rows(store.folder, store.database)
            pool.merge_replay_table(store)
            stored = read_json(out / "config.json")["objective"]
            if run.objective.replay and not get_recorded(stored, "replay"):
                pool.add_stored_successes(store)
            transfer.import_recordings(run, store)
            if not needs_expert and transfer.lacks_demonstrations(run, store):
                probe_env(run)  # no recording was usable, so an expert is needed
            retention.delete_orphan_blobs(store)
            stats = RunStats(run)
            stats.restore_results(store.database)
            env_steps = queries.count_env_steps(store.database)
        signals = stack.enter_context(catch_stop_signals())
        backend = open_backend(run)
        keys = messages.new_keys(backend.address)
        coordinator = Coordinator(run, stack.enter_context(messages.listen(keys)))
        coordinator.store_writer.thread.start()
        # Other processes may have a different working directory, and log no metrics.
        absolute = dataclasses.replace(run, out=str(absolute_path(out)), loggers=())
        child_keys = keys._replace(master_secret="")
        add_processes(backend, absolute, child_keys, space, mains, env_steps)
        loop = MainLoop(coordinator, backend, stats)
        dashboard = None
        if run.dashboard_port is not None:
            dashboard = stack.enter_context(serve(coordinator, stats))
            # The user needs its token, which expires with this process.
            logger.info(f"dashboard: {dashboard.address}", redact=False)
        try:
            with loop.live_display():
                while not coordinator.finished and not signals:
                    loop.tick()
                    if dashboard is not None:
                        dashboard.tick()
                    if watch is not None:
                        watch(coordinator, backend)
            is_interrupted = bool(signals) and not coordinator.finished
            if is_interrupted:
                logger.info(f"received {signals[0]}; saving")
        finally:
            loop.close(awaits_save=bool(signals))
        if is_interrupted:
            raise Stopped(signals, f"update {loop.step}")
        _warn_of_collapse(run)


def _warn_of_collapse(run: RLRun) -> None:
    with Store(run.out, run.store) as store:
        for task in run.envs.tasks:
            history = queries.success_history(store.database, task)
            if description := describe_collapse(history):
                logger.warning(f"warning: {task}: {description}")


def probe_env(run: RLRun, needs_expert: bool = True) -> Space:
    """Resets each task once as a check, and returns the observation space.

    Raises ConfigError if the environment or a task is unknown or unfit for the policy.
    """
    with kill_children_on_exit(), contextlib.closing(make_env(run.envs)) as env:
        require_spaces(env, run.envs.id)
        needed_tokens = 0
        try:
            expert_ok = not run.cloning.updates or not needs_expert
            expert_tasks = run.cloning.tasks or run.envs.tasks
            tasks = run.envs.tasks
            if is_osworld(run.envs.id):  # `expand_tasks` has checked all their files
                tasks = tasks[:1]
            for task in tasks:
                with collect_truncations() as lengths:
                    env.reset(seed=0, options={"task": task})
                needed_tokens = max([needed_tokens, *lengths])
                expert = task in expert_tasks and has_expert(env)
                expert_ok = expert_ok or (expert and expert_action(env) is not None)
        except ValueError as error:
            raise ConfigError(f"envs.tasks: {error}") from error
        except Crash as error:
            raise UserError(f"envs.id {run.envs.id}: {error}") from error
        _check_tokens(run, needed_tokens)
        if warning := describe_lower_limit(env, run.envs):
            logger.warning(warning)
        if not expert_ok:
            raise ConfigError(
                f"cloning.updates is {run.cloning.updates}, but {run.envs.id} has no "
                f"expert to clone, and {find_folder(run)} no usable recording of its "
                "tasks; run `jaxlab record CONFIG`, add an oracle_action() method "
                "or a WebProblem's solution, or set it to 0"
            )
        run.policy.build(env.observation_space)
        return env.observation_space


def _check_tokens(run: RLRun, needed: int) -> None:
    """Refuses a new run whose first problems do not fit in the default `envs.tokens`.

    Another limit is the user's choice, and a stored policy was trained with its own.
    """
    is_default = run.envs.tokens == Envs.tokens
    is_new = not Path(run.out, "config.json").exists()
    if needed > run.envs.tokens and is_default and is_new:
        raise ConfigError(
            f"the policy would see only {run.envs.tokens} of the {needed} tokens of an "
            f"instruction or page; set --envs.tokens to {needed} or more"
        )


def _find_latest_step(out: Path) -> int:
    from jaxlab.checkpoint.layout import list_committed

    return max(list_committed(out / "checkpoints"), default=0)


def write_run_info(run: RLRun, out: Path) -> None:
    """Saves the configuration and package versions needed to reproduce the run."""
    from jaxlab.training.run_info import collect_versions, write_config

    write_config(run, out)
    write_text(out / "versions.json", json.dumps(collect_versions(), indent=1) + "\n")


def open_backend(run: RLRun) -> Backend:
    """Returns the backend for `run.engine`; raises UserError if Ray is unavailable."""
    if run.engine == "local":
        return LocalBackend()
    from jaxlab.rl.runtime.ray_backend import RayBackend

    return RayBackend(run)


def add_processes(
    backend: Backend,
    run: RLRun,
    keys: messages.Keys,
    space: Space,
    mains: EntryPoints,
    env_steps: int,
) -> None:
    """Registers the env hosts, rollout workers and trainers with the backend.

    `env_steps` becomes the trainers' `TrainerSpec.env_steps`.
    """
    policy = run.policy.build(space)
    history = policy.history_length, policy.max_screens
    for index in range(run.envs.hosts):
        name = f"host{index}"
        spool = str(Path(run.out) / "spool" / name)
        backend.add(name, mains.host, HostSpec(name, keys, run.envs, spool, *history))
    for index in range(run.rollout.workers):
        name = f"worker{index}"
        spec = WorkerSpec(name, index, keys, run, space)
        backend.add(name, mains.worker, spec)
    attempt = uuid.uuid4().hex
    for index in range(run.trainers):
        name = f"learner{index or ''}"
        spec = TrainerSpec(name, keys, run, space, index, attempt, env_steps)
        backend.add(name, mains.learner, spec)


class MainLoop:
    """The main process's loop: routes messages, restarts processes, logs metrics."""

    def __init__(
        self, coordinator: Coordinator, backend: Backend, stats: RunStats
    ) -> None:
        self.run = coordinator.run
        self.coordinator = coordinator
        self.backend = backend
        self.stats = stats
        self.step = 0
        self._writer: Any = None
        self._live: Any = None
        self._last_poll = self._last_redraw = self._last_image = 0.0
        self._last_log = time.monotonic()
        self._last_hint = ""
        self._latest: Trajectory | None = None

    def log(self, line: str) -> None:
        """Logs a line, which postpones the next periodic status line."""
        self._last_log = time.monotonic()
        logger.info(line)

    def tick(self) -> None:
        """Runs one iteration of the loop."""
        self.coordinator.step(0.02)
        now = time.monotonic()
        if now - self._last_poll > 0.1:
            self._check_deadlines(now)
            for name in self.backend.poll():
                self._on_exit(name)
            self._check_environments()
            if count := self.coordinator.channel.num_dropped:
                self.coordinator.channel.num_dropped = 0
                self.coordinator.report_bad_message("undecodable", f"{count} in all")
        stored = self.coordinator.stored
        self.coordinator.stored = []
        self.stats.record_trajectories(stored)
        if stored:
            self._latest = stored[-1]
        lines = self.coordinator.log_lines
        self.coordinator.log_lines = []
        for line in lines:
            self.stats.wait_notice = self._last_hint = line
            self.log(line)
        self.stats.record_startup(self.coordinator)
        reports = self.coordinator.trainer_reports
        self.coordinator.trainer_reports = []
        for body in reports:
            self._on_trainer_report(body)
        if self._live is None and now - self._last_log > LOG_INTERVAL_S:
            self._log_status()
        if self._live is not None and now - self._last_redraw > 0.5:
            self._last_redraw = now
            self._live.update(
                build_table(table_rows(self.coordinator, self.stats, self.step))
            )

    def _check_deadlines(self, now: float) -> None:
        # Time in which this process was itself suspended or blocked does not count.
        seconds = min(now - self._last_poll, 1.0)
        self._last_poll = now
        processes = self.backend.processes
        running = [name for name, x in processes.items() if x.handle is not None]
        for name in self.coordinator.check_deadlines(seconds, running):
            self.backend.kill(processes[name].handle)

    def _log_status(self) -> None:
        status = format_status(self.coordinator, self.stats)
        if crashes := self.coordinator.env_crashes:
            status += f"; {crashes} env crashes since the last episode"
            status += f"; last error: {self.coordinator.last_env_error}"
        self.log(status)
        self._log_new_hint()

    def _log_new_hint(self) -> None:
        hint = self.stats.hint()
        if hint and hint != self._last_hint:
            self._last_hint = hint
            self.log(hint)

    def _on_exit(self, name: str) -> None:
        process = self.backend.processes[name]
        code = process.code
        crashes = len(process.deaths)
        if name.startswith("learner") and code == 0:
            # Its own message is lost if the connection broke just then.
            self.coordinator.finished |= name == "learner"
            return
        self.coordinator.on_process_exit(name)
        if code == USER_ERROR_CODE:
            raise UserError(f"{name} cannot continue; see the error above")
        # A signal is external; a nonzero exit is the process's own failure.
        failed = code is not None and code > 0
        if failed and crashes >= MAX_CRASHES and not name.startswith("host"):
            raise UserError(
                f"{name} crashed {MAX_CRASHES} times in a minute (exit code {code}; "
                "see above); stored data is kept, so rerun the same command to resume"
            )
        cause = f" ({EXIT_CAUSES[code]})" if code in EXIT_CAUSES else ""
        self.log(f"{name} exited with code {code}{cause}; restarting it")
        if name.startswith("learner"):
            self._restart_trainers(process.start_at)

    def _restart_trainers(self, start_at: float) -> None:
        """Restarts all trainer processes together, since none can rejoin a JAX job."""
        attempt = uuid.uuid4().hex
        for name, process in self.backend.processes.items():
            if name.startswith("learner"):
                if process.handle is not None:
                    self.backend.kill(process.handle)
                    self.coordinator.on_process_exit(name)
                process.handle = None
                process.start_at = start_at
                process.spec = process.spec._replace(attempt=attempt)

    def _check_environments(self) -> None:
        envs = self.run.envs
        crashes = self.coordinator.env_crashes
        if crashes > 10 * envs.hosts * envs.slots:
            raise UserError(
                f"environments of {envs.id} crashed {crashes} times without finishing "
                f"a rollout; last error: {self.coordinator.last_env_error}"
            )

    def _on_trainer_report(self, body: protocol.Trained) -> None:
        """Handles a trainer report. Behavior cloning has negative step numbers."""
        phase = self.stats.progress.current
        self.stats.record_progress(body)
        if self._live is None and self.stats.progress.current != phase:
            self._log_status()
        if "shown" in body:
            return
        if "imitation" in body:
            values = {f"imitation/{k}": v for k, v in body["imitation"].items()}
            rates = self.coordinator.monitoring.success_rates()
            values |= {f"imitation/success/{task}": r for task, r in rates.items()}
            self._writer.scalars(body["step"], values)
            return
        self.step = max(body["step"], 0)
        if body.get("resumed"):
            if self._writer is not None:
                self._writer.close()
            out = Path(self.run.out)
            configured = self.run.loggers
            write_run_info(self.run, out)
            self._writer = metrics.open_writer(out, body["step"], configured)
            self._writer.add(loggers.open_loggers(configured, out))
            self.stats.restart_timing(self.coordinator)
            return
        assert "figures" in body and "metrics" in body
        self.stats.record_update(body["figures"])
        if self.step % self.run.log_every and self.step != self.run.steps:
            return
        values = {f"rl/{name}": value for name, value in body["metrics"].items()}
        values |= {f"rl/{name}": value for name, value in body["figures"].items()}
        values |= self.stats.scalars(self.coordinator)
        self._writer.scalars(self.step, values)
        now = time.monotonic()
        if self._latest is not None and now - self._last_image > IMAGE_INTERVAL_S:
            self._last_image = now
            self._writer.image(self.step, "rl/episode", filmstrip(self._latest))
            self._writer.text(
                self.step, "rl/episode", describe_trajectory(self._latest)
            )
        if self._live is None:
            self._log_update(values)

    def _log_update(self, values: dict[str, float]) -> None:
        total = "" if self.run.max_env_steps else f"/{self.run.steps}"
        results = "success not known yet"
        if "rl/success" in values:
            results = (
                f"success {values['rl/success']:.3f}, reward {values['rl/reward']:.3f}"
            )
        self.log(
            f"update {self.step}{total}: {results}, "
            f"{count_episodes(self.coordinator, self.stats)} episodes, "
            f"staleness {values['rl/lag_mean']:.2f}, "
            f"{self.stats.format_activity(self.coordinator)}"
        )
        if self.stats.best > 0:  # the hint on zero rewards would repeat at each update
            self._log_new_hint()

    @contextlib.contextmanager
    def live_display(self) -> Iterator[None]:
        """Shows a live status table during the block, if stdout is a terminal."""
        if not sys.stdout.isatty():
            yield
            return
        from rich.live import Live

        with Live(refresh_per_second=2) as self._live:
            yield
        self._live = None

    def _wait_for_save(self, drain: Callable[[], None]) -> None:
        """Waits until a trainer process exits, as a large model takes minutes."""
        processes = self.backend.processes
        handles = [x.handle for x in processes.values() if x.name.startswith("learner")]
        start = time.monotonic()
        while all(x is not None and self.backend.code(x) is None for x in handles):
            drain()
            time.sleep(0.02)
            now = time.monotonic()
            self._check_deadlines(now)
            if now - start > SAVE_TIMEOUT_S:
                self.log(f"warning: the trainer did not save in {SAVE_TIMEOUT_S:.0f} s")
                return
            if now - max(self._last_log, start) > LOG_INTERVAL_S:
                self.log("waiting for the trainer to save; a second signal exits")

    def close(self, awaits_save: bool = False) -> None:
        """Stops all processes, including those that are still starting."""

        def drain() -> None:
            with contextlib.suppress(Exception):  # the store may have failed
                self.coordinator.step(0.02)

        self.coordinator.stop()
        if awaits_save and self._writer is not None:  # training has begun
            self._wait_for_save(drain)
        self.backend.stop(60.0, drain)  # a checkpoint may take a while
        drain()  # receives the last trajectories
        if awaits_save:  # the trainer may have finished another update
            for body in self.coordinator.trainer_reports:
                self._on_trainer_report(body)
        self.coordinator.store_writer.inbox.put(("stop", None))
        self.coordinator.store_writer.thread.join(20.0)
        if dropped := self.coordinator.store_writer.dropped:
            self.log(f"dropped rollouts: {format_dropped(dropped)}")
        if self._writer is not None:
            self._writer.close()
