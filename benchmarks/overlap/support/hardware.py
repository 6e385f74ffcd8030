"""Measures the rates that the cost model needs, on devices without a data sheet."""

import functools
import statistics
import time
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import AxisType, Mesh, PartitionSpec
from jax.typing import DTypeLike

from benchmarks.overlap.support.cost_model import FORMS, GPU_FORMS, Hardware

_BOTH_WAYS_RATIO = 0.75
"""The time of a permute in two directions over that in one, below which they count as
independent. It is midway between independent links (0.5) and a shared one (1)."""
_NUM_TIMINGS = 5
"""Timings per measurement; their median tolerates two outliers."""


def measure_hardware(devices: Iterable[Any] | None = None) -> Hardware:
    """Benchmarks a ring of devices (default: all) in a few seconds.

    All devices run concurrently. Each value is the median of five timings, of a matmul,
    an addition, small and large permutes, or a chain of small matmuls. No array takes
    more than 256 MiB on a device.

    Raises:
        ValueError: if `devices` is empty.
    """
    devices = jax.devices() if devices is None else list(devices)
    if not devices:
        raise ValueError("no devices to measure")
    count = len(devices)
    mesh = Mesh(np.array(devices), ("ring",), axis_types=(AxisType.Auto,))
    on_cpu = devices[0].platform == "cpu"
    on_gpu = devices[0].platform == "gpu"
    if on_cpu:
        dtype = jnp.float32
        tile = 16
        side = 384
        num_elements = 2**20
    else:
        dtype = jnp.bfloat16
        tile = 128
        side = 8192
        num_elements = 2**27
    num_bytes = num_elements * jnp.dtype(dtype).itemsize

    def square(x: jax.Array) -> jax.Array:
        return x @ x

    def increment(x: jax.Array) -> jax.Array:
        return x + 1

    def permute(x: jax.Array, shift: int = 1) -> jax.Array:
        pairs = [(i, (i + shift) % count) for i in range(count)]
        return lax.ppermute(x, "ring", pairs)

    def permute_both_ways(x: jax.Array) -> jax.Array:
        forward, backward = jnp.split(x, 2)
        return jnp.concatenate([permute(forward), permute(backward, shift=-1)])

    measure = functools.partial(_time_on_devices, mesh=mesh, dtype=dtype)
    matmul_s = measure(square, shape=(side, side), repeats=4)
    addition_s = measure(increment, shape=(num_elements,), repeats=4)
    latency_s = measure(permute, shape=(256,), repeats=8)
    one_way_s = measure(permute, shape=(num_elements,), repeats=4)
    both_ways_s = measure(permute_both_ways, shape=(num_elements,), repeats=4)
    launch_s = measure(square, shape=(tile, tile), repeats=64)

    # With noise, the latency could exceed the time of the large permute.
    transfer_s = max(one_way_s - latency_s, one_way_s / 2)
    num_processes = len({device.process_index for device in devices})
    return Hardware(
        name=f"{devices[0].device_kind} (measured)",
        peak=2 * side**3 / matmul_s,
        memory_rate=2 * num_bytes / addition_s,  # one read and one write
        link_rate=num_bytes / transfer_s,
        latency=latency_s,
        # With two devices, both directions lead to the same neighbor.
        both_ways=count > 2 and both_ways_s < _BOTH_WAYS_RATIO * one_way_s,
        launch=launch_s,
        tile=tile,
        overlaps=not on_cpu or num_processes > 1,
        forms=GPU_FORMS if on_gpu else FORMS,
    )


def _time_on_devices(
    body: Callable[[jax.Array], jax.Array],
    *,
    shape: tuple[int, ...],
    repeats: int,
    mesh: Mesh,
    dtype: DTypeLike,
) -> float:
    """Returns the median seconds per call, over a compiled loop of `repeats` calls.

    Every device of the mesh applies `body` to its own array of `shape`.
    """
    spec = PartitionSpec("ring")

    @jax.jit
    @jax.shard_map(mesh=mesh, in_specs=spec, out_specs=spec)
    def loop(x):
        return lax.fori_loop(0, repeats, lambda _, y: body(y), x)

    # Each device creates only its shard, however many devices there are.
    global_shape = (mesh.size * shape[0], *shape[1:])
    zeros = functools.partial(jnp.zeros, global_shape, dtype)
    x = jax.jit(zeros, out_shardings=jax.NamedSharding(mesh, spec))()
    jax.block_until_ready(loop(x))  # compiles
    timings = []
    for _ in range(_NUM_TIMINGS):
        start = time.perf_counter()
        jax.block_until_ready(loop(x))
        timings.append(time.perf_counter() - start)
    return statistics.median(timings) / repeats
