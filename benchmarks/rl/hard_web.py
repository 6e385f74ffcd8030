"""A config for `curation`: the two hardest tasks of gui_web, demonstrated twice each.

The recipe is that of gui_web:

    python -m benchmarks.rl.curation --config benchmarks/rl/hard_web.py \
        --seeds 1 2 3 4 5 6 7 8 9 10 --episodes 40 --arms shipped replay_only
"""

from dataclasses import replace

from jaxlab.config import load
from jaxlab.rl.config import RLRun

TASKS = ("social-media-all", "book-flight-nodelay")


def config() -> RLRun:
    """Returns the run's configuration."""
    run = load("gui_web")
    return replace(
        run,
        max_env_steps=3000,
        envs=replace(run.envs, tasks=TASKS, step_timeout=120.0),
        cloning=replace(run.cloning, episodes=2 * len(TASKS)),
    )
