"""A small train state, and a way to corrupt its files."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.core.state import init_state

MODEL = {"model": {"layers": 4, "rope": {"theta": 1e4}}, "tokenizer": "abc"}


def make_state(seed=0, width=64):
    params = {
        "w": jax.random.normal(jax.random.key(seed), (width, 8)),
        "bf16": jnp.arange(8, dtype=jnp.bfloat16) + seed,
        # Values that text or a cast would lose: a NaN payload, -0, a subnormal.
        "odd": jnp.array(
            np.array([0x7FC12345, 0x80000000, 1, 0xFF800000], np.uint32).view("f4")
        ),
    }
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3))
    return init_state(params, tx, ema=False)._replace(step=jnp.int32(seed))


def abstract(state, sharding=None):
    return jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), state
    )


def flip_bit(path, where):
    data = bytearray(path.read_bytes())
    data[int(where * (len(data) - 1))] ^= 16
    path.write_bytes(data)
