"""The config of the example for Django's admin, with Oscar's task."""

from dataclasses import replace
from pathlib import Path

from jaxlab.config import load
from jaxlab.rl.config import RLRun

EXAMPLE = Path(__file__).parents[4] / "examples/django_admin/train_admin.py"


def config() -> RLRun:
    """Returns the run's configuration."""
    run = load(str(EXAMPLE))
    env = "benchmarks.rl.support.oscar.env:make"
    envs = replace(run.envs, id=env, tasks=("combine",), max_steps=12)
    cloning = replace(run.cloning, episodes=5)
    return replace(run, out="runs/oscar", envs=envs, cloning=cloning)
