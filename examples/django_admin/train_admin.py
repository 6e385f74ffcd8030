"""Trains the policy of `gui_web` on Django's admin."""

from dataclasses import replace

from jaxlab.config import load
from jaxlab.rl.config import Envs


def config():
    """Returns the run's configuration."""
    run = load("gui_web")
    envs = Envs(
        id="admin_env:make",
        tasks=("email", "staff", "delete"),
        hosts=1,
        slots=2,
        max_steps=10,
        step_timeout=120.0,
        screenshots="none",
        arguments={"scripted": False},
    )
    optimizer = replace(run.cloning.optimizer, schedule="cosine")
    cloning = replace(run.cloning, episodes=15, updates=1200, optimizer=optimizer)
    run = replace(run, envs=envs, cloning=cloning)
    return replace(run, out="runs/admin", groups=2, max_env_steps=300)
