"""Measures a step of an environment in another Python, with a full-HD screen.

    python -m benchmarks.rl.bridge > rl_bridge.json

The peer is gymnasium's `AsyncVectorEnv`, with pipes and with shared memory. It also
steps an environment in another process, but only of the same Python. "adapted" adds
`ScreenAdapter`, as a run does. The sides take turns at every step.
"""

import contextlib
import sys
import time
from dataclasses import dataclass, replace

import numpy as np
from gymnasium.vector import AsyncVectorEnv

from benchmarks.common.report import print_report
from benchmarks.rl.support.still_screen import SHAPE, StillScreen
from jaxlab.cli import run_main
from jaxlab.rl.config import Envs
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.api import Action, Kind
from jaxlab.rl.envs.bridge.env import BridgedEnv
from jaxlab.system.flags import parse_options


@dataclass(frozen=True)
class Options:
    """Times steps through the bridge and through its peers, and prints JSON."""

    python: str = sys.executable
    """interpreter of the bridged environment, which needs gymnasium"""
    steps: int = 300
    """steps of each side"""


def main(arguments: list[str]) -> None:
    """Runs the benchmark."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.bridge")
    envs = Envs(id=f"{StillScreen.__module__}:StillScreen", size=SHAPE[:2])
    point = np.zeros(2, np.float32)
    click = Action(Kind.CLICK).to_dict()
    sides = {
        "vector_pipes": (AsyncVectorEnv([StillScreen], False), point[None]),
        "vector_shared_memory": (AsyncVectorEnv([StillScreen], True), point[None]),
        "bridge": (BridgedEnv(options.python, envs.id, {}, envs.step_timeout), point),
        "adapted_bridge": (make_env(replace(envs, python=options.python)), click),
        "adapted_in_process": (make_env(envs), click),
    }
    milliseconds: dict[str, list[float]] = {name: [] for name in sides}
    with contextlib.ExitStack() as stack:
        for env, _ in sides.values():
            stack.callback(env.close)
            env.reset()
        for _ in range(options.steps):
            for name, (env, action) in sides.items():
                start = time.perf_counter()
                env.step(action)
                milliseconds[name].append(1000 * (time.perf_counter() - start))
    results = {
        name: {f"p{q}_ms": round(float(np.percentile(times, q)), 2) for q in (50, 95)}
        for name, times in milliseconds.items()
    }
    print_report(results, "gymnasium")


if __name__ == "__main__":
    run_main(main)
