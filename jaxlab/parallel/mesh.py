"""The device mesh, and the rules that map logical axis names to its axes.

A mesh has four axes: `replica` (replicas that may diverge), `data` (data parallelism),
`fsdp` (shards weights, optimizer state and batch) and `tensor` (shards heads, MLP and
vocabulary). With pipeline parallelism it also has `stage`. Arrays name their dimensions
("embed", "mlp", ...), `RULES` maps those names to mesh axes, and XLA's partitioner does
the rest.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import AxisType, PartitionSpec

from jaxlab.parallel.mesh_config import MeshShape, count_devices, resolve_mesh
from jaxlab.parallel.slices import arrange_devices, group_by_slice

AXES = ("replica", "data", "fsdp", "tensor")
STAGE = "stage"
RULES: dict[str, str | tuple[str, ...]] = {
    "batch": ("replica", "data", "fsdp"),
    "embed": "fsdp",
    "heads": "tensor",
    "kv_heads": "tensor",
    "mlp": "tensor",
    "vocab": "tensor",
    "pipeline_stage": STAGE,
}
"""Maps logical axis names to mesh axes; other dimensions are replicated."""


def partition_spec(names: tuple[str | None, ...]) -> PartitionSpec:
    """Returns the PartitionSpec of an array with these logical axis names."""
    return PartitionSpec(*(RULES.get(name) if name else None for name in names))


def get_target_platform() -> str:
    """Returns the platform of the current mesh, or without one the default backend."""
    device: Any = jax.sharding.get_abstract_mesh().abstract_device
    return jax.default_backend() if device is None else device.platform


def get_auto_axes(name: str | None) -> tuple[str, ...]:
    """Returns those mesh axes of a logical axis that XLA's partitioner controls."""
    automatic = jax.sharding.get_abstract_mesh().auto_axes
    axes = RULES.get(name or "") or ()
    axes = (axes,) if isinstance(axes, str) else axes
    return tuple(axis for axis in axes if axis in automatic)


def count_shards(name: str, size: int) -> int:
    """Returns the number of shards that `constrain` gives a dimension."""
    sizes = jax.sharding.get_abstract_mesh().shape
    return math.gcd(size, math.prod(sizes[axis] for axis in get_auto_axes(name)))


def lookup_aborts_partitioner(*table_names: str | None) -> bool:
    """Returns whether XLA may abort on a lookup in a table with these logical axes.

    If the batch and the table are sharded, and two automatic mesh axes or more are in
    use, it partitions a gather or scatter in nested steps. Next to a manual axis, such
    as `replica`, an all-reduce in the inner step fails a check: for some
    gathers in jax 0.10.2, and in 0.12.1 for scatters too.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if not mesh.manual_axes:
        return False
    sharded = {axis for axis in mesh.auto_axes if mesh.shape[axis] > 1}
    batch_axes = sharded.intersection(RULES["batch"])
    table_axes = sharded.intersection(partition_spec(table_names))
    return bool(batch_axes and table_axes) and len(sharded) > 1


def constrain(x: jax.Array, *names: str | None) -> jax.Array:
    """Applies the sharding constraint for these logical axis names.

    It does nothing outside `jax.set_mesh`, and ignores the manual axes of an enclosing
    `shard_map`.
    """
    if not jax.sharding.get_abstract_mesh().auto_axes:
        return x
    spec = PartitionSpec(*(get_auto_axes(name) or None for name in names))
    return jax.lax.with_sharding_constraint(x, spec)


def make_mesh(
    shape: MeshShape,
    delay: np.ndarray | None = None,
    devices: Sequence[Any] | None = None,
) -> jax.sharding.Mesh:
    """Creates the mesh over all devices of the job.

    With several GPU nodes or TPU slices, the slow links between them are crossed by
    `replica`, `stage`, `data` and `fsdp`, in this order, and by `tensor` only if it
    does not divide the devices of one.

    Args:
        shape: the sizes of its axes.
        delay: message latencies in seconds, [process, process], identical in all
            processes; neighbours in the mesh then avoid slow links. Nodes and slices
            are only reordered among themselves. None: JAX's own device order.
        devices: the devices to use; None: all.

    Raises:
        ConfigError: the axis sizes do not multiply to the number of devices.

    Examples:
        >>> from jaxlab import config, parallel
        >>> parallel.make_mesh(config.MeshShape(data=-1)).axis_names
        ('replica', 'data', 'fsdp', 'tensor')
    """
    devices = jax.devices() if devices is None else devices
    axes = resolve_mesh(shape, len(devices)).axes()
    names = tuple(axes)
    sizes = tuple(axes.values())
    if delay is not None and len(group_by_slice(devices)) == 1:
        from jaxlab.health.planning.topology import plan_mesh

        return plan_mesh(devices, delay, sizes, names)
    grid = arrange_devices(devices, sizes, delay)
    return jax.sharding.Mesh(grid, names, axis_types=(AxisType.Auto,) * len(names))


def make_partial_mesh(
    shape: MeshShape, devices: Sequence[Any], delay: np.ndarray | None = None
) -> jax.sharding.Mesh:
    """Creates a resolved mesh, over each process's first devices if it needs fewer."""
    size = count_devices(shape)
    if size >= len(devices):
        return make_mesh(shape, delay, devices)
    processes = sorted({device.process_index for device in devices})
    chosen = []
    for process in processes:
        local = [device for device in devices if device.process_index == process]
        chosen += local[: size // len(processes)]
    if chosen[0].platform != "tpu":
        return make_mesh(shape, delay, chosen)
    # JAX arranges TPUs only if they form a complete cuboid.
    axes = shape.axes()
    grid = np.array(chosen).reshape(*axes.values())
    return jax.sharding.Mesh(grid, tuple(axes), axis_types=(AxisType.Auto,) * len(axes))


def measure_link_delays() -> np.ndarray:
    """Measures message latencies in seconds, [process, process].

    All processes must call it together; see `jaxlab.health.ppermute_probe`.
    """
    from jaxlab.health.measurement.link_probe import ppermute_probe
    from jaxlab.health.measurement.on_demand import make_process_mesh

    return ppermute_probe(make_process_mesh())
