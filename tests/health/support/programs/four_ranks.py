"""One of four ranks that fit a linear model: four_ranks.py ADDRESS RANK FOLDER.

Rank 1 gets a slow loader, and then rank 3 becomes a straggler. Each fault lasts until
the monitor has reported it, so a slow machine only makes the job longer.
"""

import sys
import time
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jaxlab.health import monitor
from jaxlab.training.loop.profiler import StepProfiler

RANKS, WIDTH = 4, 16
PHASES = [None, (1, "input"), (3, "host")]
MIN_STEPS, MAX_STEPS = 30, 600  # of a phase
DEVICE_S, DELAY_S = 0.05, 0.1

address, rank, folder = sys.argv[1], int(sys.argv[2]), sys.argv[3]
jax.config.update("jax_num_cpu_devices", 1)
jax.distributed.initialize(address, RANKS, rank)
mesh = Mesh(np.array(jax.devices()), ("data",))
rng = np.random.default_rng(rank)


def wait_as_a_device_would(x):
    time.sleep(DEVICE_S)
    return x


@jax.jit
@partial(
    jax.shard_map,
    mesh=mesh,
    in_specs=(P(), P("data"), P("data")),
    out_specs=P(),
    check_vma=False,
)
def train_step(w, x, is_reported):
    def loss_fn(w, x):
        with jax.named_scope("linear"):
            return jnp.mean((x @ w - x.mean(1)) ** 2) * WIDTH

    x = jax.pure_callback(wait_as_a_device_would, x, x)
    loss, gradient = jax.value_and_grad(loss_fn)(w, x)
    loss, gradient, votes = jax.lax.pmean((loss, gradient, is_reported[0]), "data")
    return w - 5e-4 * gradient, votes, loss


def shard(local):
    sharding = NamedSharding(mesh, P("data"))
    return jax.make_array_from_process_local_data(sharding, np.float32(local))


with monitor(f"{folder}/monitor", profile="never", first_step=1) as health:
    profiler = StepProfiler(folder, MIN_STEPS, partial(health.pause, "profile"))
    step_fn = health.wrap(train_step)
    w = jax.device_put(np.zeros(WIDTH, np.float32), NamedSharding(mesh, P()))
    step = 0
    for fault in PHASES:
        for count in range(1, MAX_STEPS):
            step += 1
            with health.section("input"):
                time.sleep(DELAY_S * (fault == (rank, "input")))
                x = shard(rng.standard_normal((8, WIDTH)))
            time.sleep(DELAY_S * (fault == (rank, "host")))
            found = [(*finding.ranks, finding.cause) for finding in health.findings]
            is_reported = shard([fault in [None, *found]])
            call = partial(step_fn, w, x, is_reported)
            w, votes, loss = profiler.run_step(step, call)
            health.record_loss(loss)
            if float(votes) and count >= MIN_STEPS:
                break
jax.distributed.shutdown()
