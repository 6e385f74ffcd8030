"""Runs a ring step's transfer and its matmuls at the same time.

GPUs and TPUs have asynchronous permutes, which their compilers schedule. Between CPU
processes a permute blocks its thread, along with all operations that are queued on that
thread, and optimization barriers have no effect at run time. XLA's executor hands the
second half of its queue to another thread only if more than eight operations wait
(xla/backends/cpu/runtime/thunk_executor.cc). So there, each step is a computation of
its own, whose queue is some scalar fillers and then the matmuls. The first filler adds
the transfer to it, so the matmuls have started even if the executor hands nothing over.

Only the speed depends on these details of XLA; `benchmarks/overlap/links.py` checks it.
"""

from collections.abc import Callable
from typing import Any

import chex
import jax
import jax.numpy as jnp
from jax import lax
from jax.experimental.xla_metadata import set_xla_metadata

NUM_FILLERS = 10
"""More than the eight waiting operations that XLA's executor keeps on one thread."""


def has_blocking_transfers() -> bool:
    """Returns whether the program is traced for CPUs in several processes."""
    device = jax.sharding.get_abstract_mesh().abstract_device
    platform = jax.default_backend() if device is None else device.platform
    return jax.process_count() > 1 and platform == "cpu"


def transfer_during(
    compute: Callable[[], Any], transfer: Callable[[Any], Any], blocks: chex.ArrayTree
) -> tuple[Any, Any]:
    """Returns `transfer(blocks)` and `compute()`, which are independent."""
    if not (has_blocking_transfers() and any(x.size for x in jax.tree.leaves(blocks))):
        return transfer(blocks), compute()

    def compute_last(zero, *earlier):
        # Operands that are not read order the schedule, but nothing waits for them.
        return -lax.optimization_barrier((zero, earlier))[0], compute()

    def step(blocks, zero, *zeros):
        fillers = [-x for x in zeros]
        sent, received = _call(lambda x: (-x, transfer(blocks)), fillers[0])
        zero, outputs = _call(compute_last, zero, received, fillers)
        # Read the blocks again, or a matmul reuses their memory and waits for it.
        kept = [x.ravel()[zero] for x in jax.tree.leaves(blocks) if x.size]
        return zero, received, outputs, fillers, sent, kept

    # Tied to the blocks, or the derivative of a scan hoists them out of the step.
    zeros, _ = lax.optimization_barrier(([jnp.int32(0)] * (1 + NUM_FILLERS), blocks))
    return lax.optimization_barrier(_call(step, blocks, *zeros))[1:3]


def _call(fn: Callable[..., tuple], *args: Any) -> tuple:
    """Calls `fn` as one operation of XLA, which is marked through its first result."""
    first, *rest = jax.jit(fn)(*args)
    return set_xla_metadata(first, inlineable="false"), *rest
