"""Runs a run's processes as actors on a Ray cluster (extra `cluster`).

Ray only schedules the actors and reports their deaths; messages use the same encrypted
channel as on one machine. The run folder must be on a shared file system.
"""

import math
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.rl.config import RLRun, count_trainer_devices
from jaxlab.rl.runtime.local_backend import USER_ERROR_CODE, Backend, ManagedProcess
from jaxlab.system import logs, ray_cluster
from jaxlab.system.process_tree import kill_children_on_exit

logger = logs.get_logger(__name__)
RESERVE_TIMEOUT_S = 120.0


def plan_gpus(run: RLRun, gpus: Sequence[int]) -> tuple[int, float]:
    """Returns the GPUs of each trainer process and of each rollout worker.

    `gpus` has each host's number. The workers get one each of those that the trainers
    leave, or equal fractions if there are fewer.

    Raises:
        UserError: the cluster has GPUs, but the trainers do not fit on them.
    """
    if not sum(gpus):
        return 0, 0.0
    each = count_trainer_devices(run)
    if sum(count // each for count in gpus) < run.trainers:
        raise UserError(
            f"{run.trainers} trainer processes need {each} GPUs each on one host, but "
            f"Ray's hosts have {[n for n in gpus if n]}; change --trainers, "
            "--mesh.fsdp or --mesh.data"
        )
    left = sum(gpus) - each * run.trainers
    share = 10_000 // math.ceil(run.rollout.workers / left) if left else 0
    return each, share / 10_000  # Ray counts in units of 1e-4


class ProcessActor:
    """A Ray actor that hosts one of the run's processes."""

    def __init__(self, folder: str = ".", module_paths: Sequence[str] = ()) -> None:
        """Adopts the main process's working folder and `sys.path`, as a child does."""
        sys.path += [path for path in module_paths if path not in sys.path]
        try:
            os.chdir(folder)
        except OSError as error:
            logger.warning(
                f"warning: this host cannot enter the working folder {folder} "
                f"({error.strerror}), so relative paths start at {os.getcwd()}"
            )

    def main(self, main: Callable[[Any], None], spec: object) -> None:
        """Runs `main(spec)`, then kills any child processes that it left."""
        os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
        try:
            with kill_children_on_exit():
                main(spec)
        except SystemExit as error:
            if error.code:  # Ray takes even an orderly exit for a death
                raise


class RayBackend(Backend):
    """Starts processes as Ray actors, on the cluster that `ray_cluster.join` selects.

    Raises UserError if Ray is missing or unreachable, or the cluster has several
    machines and the run has no PostgreSQL store, or it lacks the trainers' GPUs.
    """

    def __init__(self, run: RLRun) -> None:
        super().__init__()
        try:
            import ray  # pyright: ignore[reportMissingImports]
        except ImportError:
            raise UserError(format_missing_extra("--engine ray", "cluster")) from None
        self._ray: Any = ray
        num_actors = run.envs.hosts + run.rollout.workers + run.trainers
        address = run.ray_address
        options = {"log_to_driver": True, "ignore_reinit_error": True}
        try:
            self._owned = ray_cluster.join(ray, address, num_actors, **options)
        except Exception as error:  # many types; a slow node raises a bare Exception
            location = address or os.environ.get("RAY_ADDRESS") or "this host"
            raise UserError(f"no Ray cluster at {location}: {error}") from error
        hosts = sum(node["Alive"] for node in ray.nodes())
        if hosts > 1 and run.store is None:
            raise UserError(
                f"the Ray cluster has {hosts} hosts, but SQLite is local to one; set "
                "--store postgresql://..., or --engine local"
            )
        remote = "://" in os.environ.get("RAY_ADDRESS", "")
        if address is not None or remote or hosts > 1:
            self.address = ray.util.get_node_ip_address()
        # Request no CPUs if the cluster is too small, so that the run still starts.
        self._cpus = int(ray.cluster_resources().get("CPU", 0) >= num_actors)
        # The second thread answers other calls while the first runs `main`.
        self._actor = self._ray.remote(max_restarts=0, max_concurrency=2)(ProcessActor)
        gpus = [int(x["Resources"].get("GPU", 0)) for x in ray.nodes() if x["Alive"]]
        self._trainer_gpus, self._worker_gpus = plan_gpus(run, gpus)
        self._trainer_group = self._reserve(run.trainers) if sum(gpus) else None
        if sum(gpus) and not self._worker_gpus:
            logger.warning(
                f"warning: the trainers take all {sum(gpus)} GPUs of the cluster, so "
                "the rollout workers run on CPUs; --engine local shares a host's GPUs"
            )

    def _reserve(self, trainers: int) -> Any:
        """Reserves the trainers' GPUs at once, before workers spread over the hosts."""
        util = self._ray.util
        group = util.placement_group([{"GPU": self._trainer_gpus}] * trainers)
        if not group.wait(RESERVE_TIMEOUT_S):
            util.remove_placement_group(group)
            raise UserError(
                f"{trainers * self._trainer_gpus} GPUs for the trainers were not free "
                f"within {RESERVE_TIMEOUT_S:.0f} s; `ray status` shows what uses them"
            )
        return group

    def start(self, process: ManagedProcess) -> Any:
        """Starts an actor, which sees only the GPUs that it has reserved."""
        from ray.util.scheduling_strategies import (  # pyright: ignore[reportMissingImports]
            PlacementGroupSchedulingStrategy,
        )

        options: dict[str, Any] = {"num_cpus": self._cpus, "num_gpus": 0}
        if process.name.startswith("host"):
            # Ray would kill the watchdogs that close a dead host's environments.
            variables = {"RAY_kill_child_processes_on_worker_exit": "false"}
            options["runtime_env"] = {"env_vars": variables}
        elif process.name.startswith("worker"):
            options["num_gpus"] = self._worker_gpus
        elif process.name.startswith("learner") and self._trainer_group is not None:
            bundle = PlacementGroupSchedulingStrategy(
                self._trainer_group, process.spec.index
            )
            options = {"num_cpus": 0, "num_gpus": self._trainer_gpus}
            options["scheduling_strategy"] = bundle
        actor = self._actor.options(**options).remote(os.getcwd(), sys.path)
        return actor, actor.main.remote(process.main, process.spec)

    def code(self, handle: Any) -> int | None:
        """Returns 0, `USER_ERROR_CODE`, 1 after a crash, or None while running."""
        _, done = handle
        ready, _ = self._ray.wait([done], timeout=0)
        if not ready:
            return None
        try:
            self._ray.get(done)
        except Exception as error:  # raised by the actor, or by Ray if it died
            if isinstance(cause := getattr(error, "cause", None), UserError):
                logger.error(f"error: {cause}")
                return USER_ERROR_CODE
            logger.error(f"{type(error).__name__}: {error}")
            return 1
        return 0

    def kill(self, handle: Any) -> None:
        """Kills an actor immediately."""
        self._ray.kill(handle[0])

    def stop(self, seconds: float, listen: Callable[[], None] = lambda: None) -> None:
        """Stops all actors, and the cluster if this process started it."""
        super().stop(seconds, listen)
        if self._trainer_group is not None:
            self._ray.util.remove_placement_group(self._trainer_group)
        if self._owned:
            self._ray.shutdown()
