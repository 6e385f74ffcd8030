"""Writes `rounds.tar.xz`, a group of two islands that jaxlab 0.9.0 trained in rounds.

Run this file in an empty folder, with a checkout of that release on `PYTHONPATH`.
"""

import json
import shutil
import tarfile
from pathlib import Path

import jax.numpy as jnp
import optax

from jaxlab import checkpoint
from tests.promises import read_samples
from tests.promises import write_samples as samples

FLAGS = """--steps 1500 --ema 0.9 --evaluate.every 0 --loggers jsonl
 --island.inner-steps 10 --island.fragments 2""".split()
PACED = """
import sys, time
from jaxlab import config
from jaxlab.train import train

train(config.parse(sys.argv[1:]), print, lambda *_: time.sleep(0.1))
"""


def write_group() -> dict:
    """Stops a and b after some exchanges; a copy of a then stores the final model."""
    samples.write_corpus()
    flags = ["gpt_islands", *samples.TINY, *FLAGS]
    group = [
        samples.start("-c", PACED, *flags, f"--island.name={x}", f"--out=runs/{x}")
        for x in "ab"
    ]
    samples.wait_until(lambda: samples.has_metric("runs/b", "island/distance"), group)
    for process in group:
        process.terminate()
    assert [process.wait() for process in group] == [0, 0]
    shutil.copytree("runs/a", "runs/end")
    samples.run("-m", "jaxlab", "train", *flags, "--island.name=a", "--out=runs/end")
    (final,) = Path("runs/islands").glob("final-*.snapshot")
    Path("finished").mkdir()
    final.rename(Path("finished", final.name))
    names = "a", "b", "end"
    return {x: read_samples.read_language_model(f"runs/{x}") for x in names}


def write_loop() -> None:
    """Saves the state of a user's loop after one step of `island_optimizer`."""
    from jaxlab.optim.islands import island_optimizer  # pyright: ignore

    tx = island_optimizer(optax.sgd(0.5, momentum=0.9), momentum=0.6)
    params = jnp.ones(2)
    state, _, save = checkpoint.resume("loop", (params, tx.init(params)))
    updates, opt_state = tx.update(jnp.full(2, 3.0), state[1], params)
    save(1, (optax.apply_updates(params, updates), opt_state))
    save.wait()


if __name__ == "__main__":
    write_loop()
    Path("recorded.json").write_text(json.dumps(write_group()))
    names = "texts runs/a runs/b runs/islands finished loop recorded.json"
    with tarfile.open("rounds.tar.xz", "w:xz") as archive:
        for name in names.split():
            archive.add(name)
