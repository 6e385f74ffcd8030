"""Executes runs on a Ray cluster whose nodes mount the workspace at the same path.

Each run is a detached actor named after it, so it outlives the driver, and a resumed
driver finds it by name. The actor starts the same worker as a local run.
"""

import contextlib
import importlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.research.experimentation import environment, worker
from jaxlab.system import ray_cluster


class RayExecutor:
    """A `runner.Executor` that uses Ray; needs the extra `cluster`."""

    def __init__(self, options: dict[str, Any]) -> None:
        try:
            self._ray: Any = importlib.import_module("ray")
        except ImportError:
            raise UserError(
                format_missing_extra("--option executor=ray", "cluster")
            ) from None
        ray = self._ray
        self._env = environment.run_environment(options)
        if not ray.is_initialized():
            ray_cluster.join(
                ray,
                options.get("ray_address"),
                os.process_cpu_count() or 1,
                namespace="jaxlab.research",
                log_to_driver=False,
            )
        has_gpus = "GPU" in ray.cluster_resources()
        self._resources = {
            "num_cpus": float(options.get("run_cpus", 1)),
            "num_gpus": float(options.get("run_gpus", has_gpus)),
        }

    def start(self, folder: Path) -> None:
        """Starts a detached actor for the run."""
        actor = self._ray.remote(_RunActor).options(
            name=folder.name, lifetime="detached", max_concurrency=2, **self._resources
        )
        command = [sys.executable, "-I", "-S", worker.__file__, str(folder)]
        handle = actor.remote()  # its methods may hold only a weak reference to it
        handle.run.remote(command, self._env)

    def running(self, folder: Path) -> bool:
        """Returns whether the run has an actor and no result yet."""
        with contextlib.suppress(ValueError):
            self._ray.get_actor(folder.name)
            return not (folder / "result.json").exists()
        return False

    def end(self, folder: Path) -> None:
        """Terminates the run's worker."""
        with contextlib.suppress(ValueError, self._ray.exceptions.RayError):
            actor = self._ray.get_actor(folder.name)
            self._ray.get(actor.end.remote(), timeout=worker.GRACE_SECONDS + 5)


class _RunActor:
    def __init__(self) -> None:
        self._process: subprocess.Popen | None = None

    def run(self, command: list[str], env: dict[str, str]) -> None:
        """Runs the worker to completion, then exits the actor."""
        ray: Any = importlib.import_module("ray")
        if gpus := ray.get_gpu_ids():
            env = env | {"CUDA_VISIBLE_DEVICES": ",".join(map(str, gpus))}
        self._process = subprocess.Popen(command, env=env, start_new_session=True)
        self._process.wait()
        ray.actor.exit_actor()

    def end(self) -> None:
        """Sends SIGTERM to the worker, which terminates its trainer."""
        if self._process is not None:
            self._process.terminate()
            self._process.wait(worker.GRACE_SECONDS + 2)
