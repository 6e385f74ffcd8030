"""A config for `jaxlab train` whose steps mostly wait, and which fails on request.

Requests are files in the working directory:

- `hang-PHASE-RANK`: that rank hangs once, in a `step` or a `checkpoint`.
- `slow-ADDRESS`: the steps of that host wait `SLOWDOWN` times as long.

The model and the logger are ordinary parts of a config. None of those runs on every
host for each batch or save, so this file also wraps the input pipelines and
`Snapshots.save`. A callback in the model would keep it out of the compilation cache.
"""

import functools
import json
import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jaxlab.config import Checkpoint, Data, Evaluate, MeshShape, Run, Sample

RANKS = 3
WAIT_S = 0.2
"""The time for which each batch waits, as for an accelerator."""
SLOWDOWN = 1.5
PERIOD = 200
"""Steps between evaluations."""


@dataclass(frozen=True)
class Bigram:
    """A bigram model with half a megabyte of gradients."""

    width: int = 256

    def build(self, vocab: int) -> tuple[Callable, Callable]:
        """Returns `init` and `apply`."""
        import jax

        _wrap_trainer()

        def init(key: jax.Array) -> dict[str, jax.Array]:
            table = 0.02 * jax.random.normal(key, (vocab, self.width))
            return {"embed": table, "head": table.T}

        def apply(params: dict[str, jax.Array], tokens: jax.Array) -> jax.Array:
            return params["embed"][tokens] @ params["head"]

        return init, apply


def log_step(step: int, values: Mapping[str, float]) -> None:
    """Appends the fields of a `launchers.Step` to the file `progress`."""
    if "train/loss" in values:
        row = step, time.time(), os.getpid(), values["time/checkpoint"]
        with open("progress", "a") as file:
            file.write(json.dumps(row) + "\n")


def config() -> Run:
    """Returns a data-parallel run that does not end."""
    return Run(
        out="run",
        steps=10**6,
        batch_size=RANKS,
        seq_len=8,
        log_every=1,
        model=Bigram(),
        data=Data("../corpus.txt"),
        mesh=MeshShape(data=RANKS),
        evaluate=Evaluate(every=PERIOD, batches=5),
        checkpoint=Checkpoint(every=0),
        sample=Sample(tokens=0),
        loggers=("jsonl", log_step),
    )


@functools.cache
def _wrap_trainer() -> None:
    from jaxlab.checkpoint.snapshot import Snapshots
    from jaxlab.training.loop import setup

    open_pipelines = setup.open_input_pipelines
    save = Snapshots.save

    def open_delayed(*args: Any) -> tuple[Iterator, Callable[[], Iterator]]:
        batches, held_out = open_pipelines(*args)
        return _delay_training(batches), lambda: _delay_evaluation(held_out())

    def save_or_hang(*args: Any, **kwargs: Any) -> None:
        _hang_on_request("checkpoint")
        save(*args, **kwargs)

    setup.open_input_pipelines = open_delayed
    Snapshots.save = save_or_hang


def _delay_training(batches: Iterator) -> Iterator:
    slow = Path(f"slow-{socket.gethostbyname(socket.gethostname())}")
    for batch in batches:
        _hang_on_request("step")
        time.sleep(SLOWDOWN * WAIT_S if slow.exists() else WAIT_S)
        yield batch


def _delay_evaluation(batches: Iterator) -> Iterator:
    for batch in batches:
        time.sleep(WAIT_S)
        yield batch


def _hang_on_request(phase: str) -> None:
    request = Path(f"hang-{phase}-{os.environ.get('JAX_PROCESS_ID', 0)}")
    if request.exists():
        request.unlink()
        time.sleep(3600)
