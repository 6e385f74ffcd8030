"""A user's program: a Flax transformer that resumes and monitors as the guides say.

    python flax_program.py STEPS LAYERS STEP_SECONDS SLOWDOWN [KILL_STEP ...]

Each batch waits `STEP_SECONDS` on the host, in place of an accelerator, and `SLOWDOWN`
times as long if the variable `HOST` is "slow". The last rank is killed once after each
`KILL_STEP`. Rank 0 appends each step's number and time to the file `progress`.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import flax.linen as nn
import jax
import numpy as np
import optax

from jaxlab.checkpoint import resume
from jaxlab.health import start_monitor

VOCAB = 64
WIDTH = 32
LENGTH = 16
SAVE_EVERY = 20


class Transformer(nn.Module):
    """A causal language model, whose layers are compiled one by one."""

    layers: int

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Returns the logits."""
        x = nn.Embed(VOCAB, WIDTH)(tokens)
        mask = nn.make_causal_mask(tokens)
        for _ in range(self.layers):
            x += nn.MultiHeadDotProductAttention(2)(nn.LayerNorm()(x), mask=mask)
            x += nn.Dense(WIDTH)(nn.gelu(nn.Dense(4 * WIDTH)(nn.LayerNorm()(x))))
        return nn.Dense(VOCAB)(x)


def train(
    steps: int, layers: int, step_seconds: float, slowdown: float, kills: list[int]
) -> None:
    """Trains in the working directory, from its checkpoint if there is one."""
    if (size := int(os.environ["JAX_NUM_PROCESSES"])) > 1:
        address = os.environ["JAX_COORDINATOR_ADDRESS"]
        jax.distributed.initialize(address, size, int(os.environ["JAX_PROCESS_ID"]))
    mesh = jax.sharding.Mesh(jax.devices(), "data")
    model = Transformer(layers)
    optimizer = optax.adam(1e-3)

    def init() -> Any:
        params = model.init(jax.random.key(0), np.zeros((1, LENGTH), np.int32))
        return params, optimizer.init(params)

    def update(state: Any, tokens: jax.Array) -> tuple[Any, jax.Array]:
        def compute_loss(params: Any) -> jax.Array:
            logits: Any = model.apply(params, tokens[:, :-1])
            cross_entropy = optax.softmax_cross_entropy_with_integer_labels
            return cross_entropy(logits, tokens[:, 1:]).mean()

        params, moments = state
        loss, grads = jax.value_and_grad(compute_loss)(params)
        updates, moments = optimizer.update(grads, moments)
        return (optax.apply_updates(params, updates), moments), loss

    def load(start: int) -> Iterator[jax.Array]:
        for step in range(start, steps):
            time.sleep(step_seconds * (slowdown if os.getenv("HOST") == "slow" else 1))
            tokens = np.random.default_rng(step).integers(
                VOCAB, size=(size, LENGTH + 1)
            )
            yield jax.device_put(tokens, jax.NamedSharding(mesh, jax.P("data")))

    state = jax.jit(init, out_shardings=jax.NamedSharding(mesh, jax.P()))()
    state, start, save = resume("run", state, every=SAVE_EVERY)
    health = start_monitor(first_step=start)
    train_step = health.wrap(jax.jit(update))
    for step, batch in enumerate(health.iterate(load(start)), start + 1):
        state, loss = train_step(state, batch)
        jax.block_until_ready(loss)
        if jax.process_index() == 0:
            with open("progress", "a") as file:
                print(json.dumps([step, time.time()]), file=file)
        is_stopping = health.should_save()
        save(step, state, force=is_stopping)
        if is_stopping:
            break
        killed = Path(f"killed{step}")
        if step in kills and jax.process_index() == size - 1 and not killed.exists():
            killed.write_text(str(time.time()))
            os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    steps, layers, step_seconds, slowdown, *kills = sys.argv[1:]
    train(
        int(steps),
        int(layers),
        float(step_seconds),
        float(slowdown),
        [*map(int, kills)],
    )
