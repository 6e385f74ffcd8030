"""Trains DART and Stable-Baselines3's PPO on the pixels of public gymnasium tasks.

    python -m benchmarks.rl.gym_pixels > rl_gym_pixels.json

Both see the environment's rendering at 48 x 64 pixels, have all of its actions, and get
the same number of environment steps in episodes of at most 20. DART is rewarded for
success, and PPO gets the environment's own rewards. The final policy runs 50 episodes
on new seeds, once with its likeliest actions and once with sampled ones. These tasks
have few initial states, so most of those also occur in training.

The arms are:

- dart: the settings of docs/rl.md;
- gradient: DART without replay, with AdamW at a rate of 3e-3. Each `gradient_*` changes
  one setting of it, to show why it fails;
- ppo: `CnnPolicy` with `PPO_SETTINGS`. It is also evaluated after half of its steps,
  since DART stops early once its rollouts no longer fail.

Settings were chosen on seeds from 100, on the task `empty`. DART's took 15 runs, and
were tried once on `lake`. PPO's first settings solved all 50 episodes, so they stayed.
Finished runs are kept in `--out`, so the same command resumes.
"""

import dataclasses
import itertools
import os
import shutil
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np

from benchmarks.common.report import print_report
from benchmarks.rl.support.commands import count_cpu_seconds
from benchmarks.rl.support.evaluation import cache_json, log, open_results
from jaxlab.cli import run_main
from jaxlab.config import AdamW, Optax
from jaxlab.errors import ConfigError
from jaxlab.rl.config import Cloning, Envs, Objective, PointerPolicy, RLRun, Rollout
from jaxlab.rl.envs.wrappers.observations import resize_image
from jaxlab.rl.seeds import FIRST_EVAL_SEED
from jaxlab.system.flags import parse_options

# jax and torch are imported in functions, since each env host imports this module.

TASKS: dict[str, tuple[str, dict[str, Any]]] = {
    "empty": ("minigrid:MiniGrid-Empty-Random-6x6-v0", {}),
    "obstacles": ("minigrid:MiniGrid-Dynamic-Obstacles-Random-5x5-v0", {}),
    "lake": ("FrozenLake-v1", {"is_slippery": False}),
}
"""The id and the arguments of each task's environment."""
EVAL_SEEDS = range(FIRST_EVAL_SEED, FIRST_EVAL_SEED + 50)
MAX_STEPS = 20
SUCCESS_RETURN = 0.5
IMAGE_SIZE = (48, 64)
"""DART's screen has a row of buttons below this image."""
GUIDE = RLRun(
    out="runs/grid",
    steps=1000,
    max_env_steps=30_000,
    envs=Envs(
        id=TASKS["empty"][0],
        tasks=("goal",),
        returns=(0.0, SUCCESS_RETURN),
        max_steps=MAX_STEPS,
        size=(64, 64),
        tokens=8,
        hosts=1,
        slots=16,
    ),
    policy=PointerPolicy(cell=8, stride=4),
    rollout=Rollout(workers=1, buckets=(8,)),
    objective=Objective(replay=16),
    cloning=Cloning(batch_size=32, entropy=0.1),
    optimizer=Optax(
        "contrib.muon",
        {"consistent_rms": 0.2, "beta": 0.9},
        lr=1e-3,
        schedule="constant",
        warmup=0,
    ),
)
PPO_ENVS = 8
PPO_SETTINGS = {"n_steps": 32, "n_epochs": 4, "ent_coef": 0.01, "gamma": 0.9}


@dataclass(frozen=True)
class Options:
    """Trains and evaluates each arm on several tasks and seeds, and prints JSON."""

    out: str = "runs/gym_pixels"
    """folder for runs and results; the same command resumes from it"""
    tasks: tuple[str, ...] = tuple(TASKS)
    """the tasks, each of which gets its own policy"""
    arms: tuple[str, ...] = ("dart", "ppo")
    """the arms to run"""
    seeds: tuple[int, ...] = (1, 2, 3)
    """training seeds, fixed beforehand"""
    steps: int = 30_000
    """environment steps of each run"""


def make_dart_arms() -> dict[str, RLRun]:
    """Returns the guide's settings, and the variants of the policy gradient alone."""
    adam = AdamW(lr=3e-3, weight_decay=0.0, schedule="constant")
    curation = replace(GUIDE.curation, max_rejected=8)
    base = replace(GUIDE, objective=Objective(), curation=curation, optimizer=adam)
    no_filter = replace(curation, entropy_quantile=0.0)
    no_pool = replace(curation, experience=False)
    return {
        "dart": GUIDE,
        "gradient": base,
        "gradient_low_rate": replace(base, optimizer=replace(adam, lr=3e-4)),
        "gradient_fresh": replace(base, rollout=replace(base.rollout, max_lag=0)),
        "gradient_no_filter": replace(base, curation=no_filter),
        "gradient_no_pool": replace(base, curation=no_pool),
        "gradient_muon": replace(base, optimizer=GUIDE.optimizer),
        "gradient_replay": replace(base, objective=GUIDE.objective),
    }


def count_dart_successes(run: RLRun) -> dict[str, int]:
    """Counts the evaluation episodes that a run's last weights solve."""
    import jax

    from benchmarks.rl.support.rollouts import run_rollouts
    from jaxlab.rl.env_cluster.factory import make_env
    from jaxlab.rl.env_cluster.local_rollout import EpisodeSpec
    from jaxlab.rl.evaluation.evaluate import load_policy

    specs = [EpisodeSpec(seed, "goal", seed, limit=MAX_STEPS) for seed in EVAL_SEEDS]
    counts = {}
    with make_env(run.envs) as env:
        policy, params, _ = load_policy(run.out, run, env.observation_space)
        for name, temperature in ("greedy", 0.0), ("sampled", 1.0):
            episodes = run_rollouts(
                policy, params, env, specs, jax.random.key(0), temperature=temperature
            )
            counts[name] = sum(episode.is_success for episode in episodes)
    return counts


def measure_dart(
    run: RLRun, out: Path, task: str, seed: int, steps: int
) -> dict[str, float]:
    """Trains through the asynchronous system, from the start, and evaluates."""
    from jaxlab import rl
    from jaxlab.rl.data_manager import queries

    env_id, arguments = TASKS[task]
    envs = replace(run.envs, id=env_id, arguments=arguments)
    run = replace(run, out=str(out), envs=envs, seed=seed, max_env_steps=steps)
    shutil.rmtree(out, ignore_errors=True)
    lines: list[str] = []
    start = count_cpu_seconds()
    rl.train(run, log_fn=lines.append)
    seconds = count_cpu_seconds() - start
    (out / "log.txt").write_text("\n".join(lines))
    with rl.Store(out) as store:
        env_steps = queries.count_env_steps(store.database)
    cost = {"env_steps": env_steps, "cpu_seconds": round(seconds)}
    return count_dart_successes(run) | cost


def make_pixel_env(task: str) -> gymnasium.Env:
    """Returns a task's environment, with the image that DART sees as observation."""
    env_id, arguments = TASKS[task]
    env = gymnasium.make(env_id, MAX_STEPS, render_mode="rgb_array", **arguments)

    def observe(_: object) -> np.ndarray:
        return resize_image(np.asarray(env.render()), *IMAGE_SIZE)

    space = gymnasium.spaces.Box(0, 255, (*IMAGE_SIZE, 3), np.uint8)
    return gymnasium.wrappers.TransformObservation(env, observe, space)


def count_ppo_successes(model: Any, task: str, is_greedy: bool) -> int:
    """Counts the evaluation episodes that a PPO model solves."""
    successes = 0
    with make_pixel_env(task) as env:
        for seed in EVAL_SEEDS:
            image, _ = env.reset(seed=seed)
            total = 0.0
            terminated = truncated = False
            while not (terminated or truncated):
                action, _ = model.predict(image, deterministic=is_greedy)
                image, reward, terminated, truncated, _ = env.step(int(action))
                total += float(reward)
            successes += total >= SUCCESS_RETURN
    return successes


def measure_ppo(task: str, seed: int, steps: int) -> dict[str, float]:
    """Trains PPO on one thread, and evaluates it."""
    import torch
    from stable_baselines3 import PPO
    from stable_baselines3.common.vec_env import DummyVecEnv

    torch.set_num_threads(1)
    start = count_cpu_seconds()
    envs = DummyVecEnv([partial(make_pixel_env, task)] * PPO_ENVS)
    model = PPO("CnnPolicy", envs, seed=seed, **PPO_SETTINGS).learn(steps // 2)
    seconds = count_cpu_seconds() - start
    halfway = count_ppo_successes(model, task, is_greedy=True)
    start = count_cpu_seconds()
    model.learn(steps - model.num_timesteps, reset_num_timesteps=False)
    seconds += count_cpu_seconds() - start
    return {
        "greedy_halfway": halfway,
        "greedy": count_ppo_successes(model, task, is_greedy=True),
        "sampled": count_ppo_successes(model, task, is_greedy=False),
        "env_steps": model.num_timesteps,
        "cpu_seconds": round(seconds),
    }


def main(arguments: list[str]) -> None:
    """Runs the missing arms, in turns, and prints the report."""
    options = parse_options(Options, arguments, "python -m benchmarks.rl.gym_pixels")
    dart_arms = make_dart_arms()
    for name, known in ("arms", [*dart_arms, "ppo"]), ("tasks", [*TASKS]):
        if unknown := set(getattr(options, name)) - set(known):
            raise ConfigError(f"--{name} has {sorted(unknown)}; choose from {known}")
    os.environ.setdefault("PYGAME_HIDE_SUPPORT_PROMPT", "1")  # it prints to stdout
    os.environ.setdefault("JAX_PLATFORMS", "cpu")
    open_results(Path(options.out), {"steps": options.steps})
    rows = []
    cases = itertools.product(options.tasks, options.seeds, options.arms)
    for task, seed, arm in cases:
        out = Path(options.out, f"{task}-{arm}-{seed}")
        if arm in dart_arms:
            measure = partial(measure_dart, dart_arms[arm], out)
        else:
            measure = measure_ppo
        result = cache_json(
            out.with_suffix(".json"), partial(measure, task, seed, options.steps)
        )
        log(f"{out.name}: {result}")
        rows.append({"task": task, "arm": arm, "seed": seed, **result})
    settings = dataclasses.asdict(options)
    print_report({"benchmark": "rl_gym_pixels", "options": settings, "runs": rows})


if __name__ == "__main__":
    run_main(main)
