"""Measures MiniWoB++'s expert success rates, and its steps/s against Farama's.

    python -m benchmarks.rl.miniwob_env > rl_miniwob.json
    python -m benchmarks.rl.miniwob_env --rate ""     # success rates only
    python -m benchmarks.rl.miniwob_env --episodes 0  # throughput only

`ceilings`: success rates of the scripted experts and of a random policy on seeds from
1000000, with 95 % Wilson intervals. An expert below 1 indicates problems that are
unsolvable, or that it does not handle.

`rate`: throughput of the same random clicks on the same tasks, in interleaved rounds,
with one thread per environment. Ours runs 1, 4 and 8 tabs of one browser; Farama's,
unmodified (`gymnasium.make("miniwob/...")`), runs 1 and 4 browsers. Times include
resets and screenshots. `memory` is the total PSS of our browsers in bytes.
"""

import statistics
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

import numpy as np

from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.rl.envs.api import Action, Kind
from jaxlab.rl.envs.web.adapters import selenium_paths
from jaxlab.rl.envs.web.browser_pool import BROWSER_POOL
from jaxlab.rl.envs.web.cdp import Browser
from jaxlab.rl.envs.web.miniwob import MiniWoBEnv
from jaxlab.rl.envs.web.miniwob_tasks import TASKS
from jaxlab.rl.evaluation import evaluate, report
from jaxlab.rl.seeds import FIRST_EVAL_SEED
from jaxlab.system.flags import parse_options

TIMED_TASKS = ("click-button", "click-checkboxes", "enter-text", "login-user")


@dataclass(frozen=True)
class Options:
    """Prints MiniWoB++'s expert success rates and throughput, as JSON."""

    episodes: int = 100
    """episodes per task and actor; 0: skip the success rates"""
    tasks: tuple[str, ...] = tuple(TASKS)
    """tasks whose success rates are measured"""
    workers: int = 4
    """browser tabs used for the success rates"""
    rate: str = "ours:1 ours:4 ours:8 farama:1 farama:4"
    """implementations to time, each with its number of environments"""
    rounds: int = 3
    """interleaved rounds; medians and extremes are reported"""
    seconds: float = 10.0
    """duration of one measurement"""


def measure_ceilings(options: Options) -> dict[str, Any]:
    """Returns the success rates of the experts and of a random policy."""
    seeds = range(FIRST_EVAL_SEED, FIRST_EVAL_SEED + options.episodes)

    def log_progress(episode: evaluate.Episode) -> None:
        if episode.seed == seeds[-1]:
            print(f"{episode.actor} {episode.task}", file=sys.stderr)

    episodes = evaluate.evaluate(
        lambda task: MiniWoBEnv(task, timeout=30.0),
        None,
        options.tasks,
        seeds,
        ("oracle", "random"),
        workers=options.workers,
        on_episode=log_progress,
    )
    result = report.summarize(episodes)
    print(evaluate.format_table(result), file=sys.stderr)
    return result


class JaxlabDriver:
    """Drives jaxlab's environment with clicks."""

    def __init__(self, task: str) -> None:
        self.env, self.seed = MiniWoBEnv(task, timeout=60.0), 0
        self.env.reset(seed=0)

    def step(self, xy: tuple[float, float]) -> None:
        """Clicks once, and resets if the episode is over."""
        _, _, terminated, truncated, _ = self.env.step(Action(Kind.CLICK, xy).to_dict())
        if terminated or truncated:
            self.seed += 1
            self.env.reset(seed=self.seed)

    def close(self) -> None:
        """Closes the environment."""
        self.env.close()


class FaramaDriver:
    """Drives Farama's unmodified environment with clicks."""

    def __init__(self, task: str) -> None:
        import gymnasium
        import miniwob
        from miniwob.action import ActionTypes

        gymnasium.register_envs(miniwob)
        with selenium_paths():
            self.env = gymnasium.make(f"miniwob/{task}-v1", disable_env_checker=True)
        types = list(self.env.unwrapped.action_space_config.action_types)
        self.click, self.seed = types.index(ActionTypes.CLICK_COORDS), 0
        self.steps = 0
        self.env.reset(seed=0)

    def step(self, xy: tuple[float, float]) -> None:
        """Clicks once, and resets if the episode is over or at our step limit."""
        at = np.array([xy[0] * 160, xy[1] * 210], np.float32)
        _, _, terminated, _, _ = self.env.step(
            {"action_type": self.click, "coords": at}
        )
        self.steps += 1
        if terminated or self.steps >= TASKS[self.env.unwrapped.subdomain]:
            self.seed, self.steps = self.seed + 1, 0
            self.env.reset(seed=self.seed)

    def close(self) -> None:
        """Closes the environment."""
        self.env.close()


def measure_rate(
    make: Callable[[str], Any], num_envs: int, seconds: float
) -> dict[str, float]:
    """Returns the total steps/s, start-up time and memory of some environments."""
    start_time = time.perf_counter()
    envs = [make(TIMED_TASKS[n % len(TIMED_TASKS)]) for n in range(num_envs)]
    startup_s = time.perf_counter() - start_time
    counts, deadline = [0] * num_envs, time.perf_counter() + seconds

    def work(index: int) -> None:
        rng = Random(index)
        while time.perf_counter() < deadline:
            envs[index].step((rng.random(), rng.random()))
            counts[index] += 1

    threads = [threading.Thread(target=work, args=(n,)) for n in range(num_envs)]
    start_time = time.perf_counter()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    elapsed = time.perf_counter() - start_time
    memory = BROWSER_POOL.memory()
    for env in envs:
        env.close()
    return {"steps_s": sum(counts) / elapsed, "start_s": startup_s, "memory": memory}


def measure_rates(options: Options) -> dict[str, Any]:
    """Measures all implementations in interleaved rounds."""
    makers = {"ours": JaxlabDriver, "farama": FaramaDriver}
    samples: dict[str, list[dict[str, float]]] = {
        name: [] for name in options.rate.split()
    }
    for _ in range(options.rounds):
        for name, values in samples.items():
            kind, _, number = name.partition(":")
            values.append(measure_rate(makers[kind], int(number), options.seconds))
            print(name, values[-1], file=sys.stderr)
    result: dict[str, Any] = {}
    for name, values in samples.items():
        result[name] = {
            key: {
                "median": float(f"{statistics.median(v[key] for v in values):.4g}"),
                "min": float(f"{min(v[key] for v in values):.4g}"),
                "max": float(f"{max(v[key] for v in values):.4g}"),
            }
            for key in values[0]
        }
    best = {
        kind: max(
            (r["steps_s"]["median"] for n, r in result.items() if n.startswith(kind)),
            default=0.0,
        )
        for kind in makers
    }
    if best["ours"] and best["farama"]:
        result["ours_over_farama"] = round(best["ours"] / best["farama"], 2)
    return result


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    options = parse_options(Options, arguments, "benchmarks.rl.miniwob_env")
    browser = Browser()
    result: dict[str, Any] = {"browser": browser.version}
    browser.close()
    if options.rate:
        result["rate"] = measure_rates(options)
    if options.episodes:
        result["ceilings"] = measure_ceilings(options)
    print_report(result, "miniwob", "selenium")


if __name__ == "__main__":
    run_main(main)
