"""Reports a plain JAX loop to the supervisor, which names and ends a hang.

`monitor` alone only warns; restarts need `jaxlab supervise`. So this script runs
`jaxlab supervise --local 2 -- python monitor_loop.py` when it is started directly.
"""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.health import monitor

OUT = Path("runs/examples/monitor_loop")
CHECKPOINT = OUT / "checkpoint.npz"
HAS_HUNG = OUT / "has_hung"


@jax.jit
def train_step(w: jax.Array, x: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Takes an SGD step; `x` is sharded, so the gradient needs an all-reduce."""
    loss, grad = jax.value_and_grad(lambda w: ((x @ w - x.sum(1)) ** 2).mean())(w)
    return w - 0.02 * grad, loss


def load_batch(step: int, sharding: NamedSharding) -> jax.Array:
    """Returns the global batch of a step, but hangs once: the fault to be found."""
    if step == 55 and jax.process_index() == 1 and not HAS_HUNG.exists():
        HAS_HUNG.touch()
        time.sleep(3600)
    x = np.random.default_rng(step).standard_normal((32, 8), np.float32)
    return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])


def train() -> None:
    """Runs one rank, resuming from the checkpoint after a restart."""
    jax.distributed.initialize()  # the supervisor provides the address and the rank
    sharding = NamedSharding(Mesh(np.array(jax.devices()), ("data",)), P("data"))
    w, start = np.zeros(8, np.float32), 0
    if CHECKPOINT.exists():
        with np.load(CHECKPOINT) as checkpoint:
            w, start = checkpoint["w"], int(checkpoint["step"])

    with monitor() as health:
        step_fn = health.wrap(train_step)
        for step in range(start + 1, 101):
            health.step(step)
            w, loss = jax.device_get(step_fn(w, load_batch(step, sharding)))
            if step % 25 == 0 and jax.process_index() == 0:
                with health.pause("checkpoint"):  # not to be taken for a hang
                    np.savez(CHECKPOINT, w=w, step=step)
                ranks = jax.process_count()
                print(f"step {step} on {ranks} rank(s): loss {loss:.4f}", flush=True)


if __name__ == "__main__":
    if "JAX_NUM_PROCESSES" in os.environ:  # set by the supervisor
        train()
    else:
        shutil.rmtree(OUT, ignore_errors=True)
        supervise = [sys.executable, "-m", "jaxlab", "supervise", "--local", "2"]
        supervise += ["--sizes", "2"]  # never with fewer processes
        supervise += ["--health", str(OUT / "health")]
        # Longer timeouts than the defaults, so that a busy laptop raises no alarm.
        supervise += ["--detect.stall-min", "4", "--detect.silent-after", "4"]
        supervise += ["--recovery.evict-after", "0"]  # restart without a wait
        env = os.environ | {"JAX_PLATFORMS": "cpu"}
        sys.exit(subprocess.call([*supervise, "--", sys.executable, __file__], env=env))
