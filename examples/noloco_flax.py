"""Trains four replicas of a Flax MLP with NoLoCo: pairwise exchanges, no all-reduce."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
from flax.training.train_state import TrainState

from jaxlab.optim import merge_replicas, noloco, replicate_step

REPLICAS = 4
jax.config.update("jax_num_cpu_devices", REPLICAS)  # virtual devices, one per replica

model = nn.Sequential([nn.Dense(32), nn.gelu, nn.Dense(1)])


@jax.jit
def loss_fn(params: optax.Params, x: jax.Array) -> jax.Array:
    """Returns the mean squared error in predicting the sum of sin(x)."""
    return jnp.mean((model.apply(params, x)[:, 0] - jnp.sin(x).sum(axis=-1)) ** 2)


@jax.jit
def train_step(state: TrainState, x: jax.Array) -> tuple[TrainState, jax.Array]:
    """Takes an ordinary step of one model; the optimizer contains the exchange."""
    loss, grads = jax.value_and_grad(loss_fn)(state.params, x)
    return state.apply_gradients(grads=grads), loss


def main() -> None:
    """Trains, and evaluates the mean of the replicas."""
    init_key, data_key, eval_key = jax.random.split(jax.random.key(0), 3)
    held_out = jax.random.normal(eval_key, (256, 4))
    params = jax.jit(model.init)(init_key, held_out)
    before = loss_fn(params, held_out)

    # Each replica takes 10 AdamW steps alone, then exchanges with one partner.
    tx = noloco(optax.adamw(1e-2), axis_size=REPLICAS, inner_steps=10)
    state = TrainState.create(apply_fn=model.apply, params=params, tx=tx)
    step = replicate_step(train_step, REPLICAS)

    for number in range(1, 201):
        x = jax.random.normal(jax.random.fold_in(data_key, number), (128, 4))
        state, loss = step(state, x)  # 32 examples for each replica
        losses = jax.device_get(loss.stacked)
        if number % 50 == 0:
            print(f"step {number}: loss by replica", *(f"{v:.3f}" for v in losses))

    after = loss_fn(merge_replicas(state.params), held_out)
    print(f"held-out loss: {before:.3f} -> {after:.3f}")


if __name__ == "__main__":
    main()
