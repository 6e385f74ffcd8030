"""Environments, workers and trainers that simulate latency by sleeping.

The times follow the paper's regime: lognormal step times, Pareto episode lengths, and
blocking inference and updates. So the benchmarks measure waiting, not compute.
"""

import hashlib
import math
import os
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

from jaxlab.rl.env_cluster import host
from jaxlab.rl.envs.api import observation_space
from jaxlab.rl.envs.web.miniwob import MiniWoBEnv
from jaxlab.rl.policies import tiny
from jaxlab.rl.rollout_service import worker
from jaxlab.rl.training import update
from jaxlab.rl.training.trainer import TrainerSpec, trainer_main

gymnasium.register(id="Latent-v0", entry_point=f"{__name__}:LatentEnv")
gymnasium.register(id="LatentWeb-v0", entry_point=f"{__name__}:latent_web")
SCALE = "JAXLAB_LATENT_SCALE"


class LatentEnv(gymnasium.Env):
    """Sleeps; an episode is 3 to 30 steps long and succeeds at random.

    The environment variable JAXLAB_LATENT_SCALE is a factor on all its times.
    """

    median, spread = 0.12, 0.8
    """Median step time in seconds, and the standard deviation of its logarithm."""

    def __init__(self) -> None:
        self.scale = float(os.environ.get(SCALE, "1"))
        self.observation_space = observation_space(16, 16, 8, 4, 16)
        self.action_space = spaces.Discrete(1)
        self._rng = Random()
        self._left = 0

    def _see(self) -> dict[str, Any]:
        image = np.zeros((16, 16, 3), np.uint8)
        return {"image": image, "instruction": np.zeros(4, np.int32), "text": "wait"}

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Takes 0.5 to 1.5 s, times the scale."""
        time.sleep(self.scale * self._rng.uniform(0.5, 1.5))
        self._left = min(int(3 * self._rng.paretovariate(1.1)), 30)
        return self._see(), {}

    def step(self, action: Any) -> tuple[dict[str, Any], float, bool, bool, dict]:
        """Takes 50 ms to 3 s, times the scale."""
        seconds = self._rng.lognormvariate(math.log(self.median), self.spread)
        time.sleep(self.scale * min(max(seconds, 0.05), 3.0))
        self._left -= 1
        ended = self._left <= 0
        return self._see(), float(ended and self._rng.random() < 0.5), ended, False, {}


def latent_web() -> gymnasium.Env:
    """Returns MiniWoB++ in Chromium with 50 to 500 ms (times the scale) added per step.

    The last two pixel rows are cropped, so that screenshots fit the tiny policy.
    """
    scale = float(os.environ.get(SCALE, "1"))
    rng, rows = Random(), 208

    class Slow(gymnasium.Wrapper):
        def step(self, action: Any) -> Any:
            seconds = rng.lognormvariate(math.log(LatentEnv.median), LatentEnv.spread)
            time.sleep(scale * min(max(seconds, 0.05), 0.5))
            return self.env.step(action)

    def crop(observation: dict[str, Any]) -> dict[str, Any]:
        return observation | {"image": observation["image"][:rows]}

    env = Slow(MiniWoBEnv())
    full_space: Any = env.observation_space
    image = spaces.Box(0, 255, (rows, *full_space["image"].shape[1:]), np.uint8)
    space = spaces.Dict({**full_space, "image": image})
    return gymnasium.wrappers.TransformObservation(env, crop, space)


@dataclass(frozen=True)
class LatentPolicy:
    """A tiny policy, with latencies for `latent_worker` and `slow_trainer`."""

    act: float = 0.03
    """seconds per inference batch, including compute"""
    update: float = 8.0
    """seconds added to each update"""

    def build(self, space: Any) -> Any:
        """Builds the tiny policy, which ignores the latencies."""
        return tiny.build(4, space)


def slow_trainer(spec: TrainerSpec) -> None:
    """Runs a trainer whose updates take `LatentPolicy.update` seconds longer."""
    build = update.build_learner

    def slow(run: Any, policy: Any) -> Any:
        learner = build(run, policy)

        def update(*arguments: Any) -> Any:
            time.sleep(run.policy.update)
            return learner.update(*arguments)

        return learner._replace(update=update)

    update.build_learner = slow
    trainer_main(spec)


class LatentPolicyServer(worker.PolicyServer):
    """A policy server whose batches take at least `LatentPolicy.act` seconds."""

    def __init__(self, spec: worker.WorkerSpec) -> None:
        super().__init__(spec)
        self.seconds = spec.run.policy.act

    def __call__(self, *arguments: Any) -> Any:
        """Serves a batch, then sleeps for the remaining time."""
        start = time.monotonic()
        responses = super().__call__(*arguments)
        time.sleep(max(self.seconds - (time.monotonic() - start), 0.0))
        return responses


def latent_worker(spec: worker.WorkerSpec) -> None:
    """A rollout worker whose batches take `LatentPolicy.act` seconds."""
    worker.PolicyServer = LatentPolicyServer
    worker.worker_main(spec)


def audited_host(spec: host.HostSpec) -> None:
    """Runs a host that also appends each finished rollout to an audit log."""
    write = host.write_bytes

    def audited(path: Any, data: bytes, sync: bool = True) -> None:
        write(path, data, sync)
        line = f"{Path(path).stem} {hashlib.sha256(data).hexdigest()}\n"
        with open(Path(spec.spool).parent / "finished", "a") as file:
            file.write(line)  # a single write in append mode is atomic

    host.write_bytes = audited
    host.host_main(spec)
