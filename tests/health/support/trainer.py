"""A job of `jaxlab train` that compiles quickly."""

import dataclasses
import sys
import time

import jax

from jaxlab import config
from tests.support import runs
from tests.training.support.cells import Blocks

CODE_FILE = __file__
"""The value of `--code`, with which another process loads the run's classes."""


@dataclasses.dataclass(frozen=True)
class Pace:
    """A logger that gives a test time to disturb a job of several processes."""

    def build(self, folder):
        return lambda step, values: time.sleep(0.1 * (jax.process_count() > 1))


def make_command(folder, flags):
    """Saves a config in `folder`, and returns the command that trains it."""
    run = runs.tiny(folder, model=Blocks(), batch_size=4, loggers=("jsonl", Pace()))
    path = folder / "run.json"
    config.save(run, path)
    train = [sys.executable, "-m", "jaxlab", "train", str(path), "--code", CODE_FILE]
    return [*train, "--evaluate.every", "0", *flags.split()]
