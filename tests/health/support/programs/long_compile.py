"""Compiles twice, each time for a given number of seconds."""

import sys
import time

import jax
import jax.numpy as jnp

jax.distributed.initialize()


@jax.jit
def step_fn(x):
    time.sleep(float(sys.argv[1]))  # simulates tracing a large program
    for _ in range(300):
        x = jnp.sin(x @ x) + x
    return x / jnp.abs(x).max()


for size in (8, 16):
    x = jnp.eye(size)
    for step in range(int(sys.argv[2])):
        x = step_fn(x).block_until_ready()
        print(f"step {step} of size {size}")
        # As in chatty.py, a step under a CPU quota must outlast the sleep by far.
        end = time.process_time() + 0.01
        while time.process_time() < end:
            pass
        time.sleep(0.02)
