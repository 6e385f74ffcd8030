"""Maps a fused kernel over the devices of the current mesh.

XLA cannot partition a Pallas kernel. It partitions cuDNN's through a Python callback,
which fails inside another `shard_map` and whose address changes the compilation cache's
key at every start. So each device calls the kernel on its own examples and heads, under
a `shard_map` over all mesh axes that are not manual yet.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array
from jax.sharding import AxisType, PartitionSpec

from jaxlab.models._compat import shard_map_unchecked
from jaxlab.parallel.mesh import STAGE, get_auto_axes


def is_one_device() -> bool:
    """Returns whether the program being traced has a single device."""
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.empty:  # the arrays may still be sharded
        return jax.device_count() == 1
    return mesh.size == 1


def shards_evenly(batch_size: int, kv_heads: int) -> bool:
    """Returns whether there is a mesh on which no device repeats another's work."""
    mesh = jax.sharding.get_abstract_mesh()
    batch = get_auto_axes("batch")
    heads = get_auto_axes("kv_heads")
    known = {*batch, *heads, STAGE, *mesh.manual_axes}
    return (
        not mesh.empty
        and AxisType.Explicit not in mesh.axis_types
        and all(axis in known or size == 1 for axis, size in mesh.shape.items())
        and batch_size % math.prod(mesh.shape[axis] for axis in batch) == 0
        and kv_heads % math.prod(mesh.shape[axis] for axis in heads) == 0
    )


def map_over_devices(
    kernel: Callable[..., Array], operands: tuple[Array, ...], constants: Any
) -> Array:
    """Calls `kernel(*operands, constants)` on each device's shard of them.

    The operands and the result have the batch on axis 0, and the heads, or whatever
    else `tensor` shards, on axis 2. The constants get no gradient, and have the batch
    on axis 0. See `shards_evenly`.
    """
    arrays = operands, constants
    varying = frozenset().union(*map(_varying_axes, jax.tree.leaves(arrays)))
    return _call_sharded(kernel, varying, *_mark_varying(arrays, varying))


@partial(jax.custom_vjp, nondiff_argnums=(0, 1))
def _call_sharded(kernel, varying, operands, constants):
    """Runs `kernel` on each device's shard of its arguments.

    The forward and backward passes each get their own `shard_map`, because JAX cannot
    differentiate a `shard_map` that is nested in another, such as the one over the
    replicas. `varying` is as in `_shard_map`.
    """

    def call(operands, constants):
        return kernel(*operands, constants)

    heads, rows, _ = _specs()
    return _shard_map(call, (heads, rows), heads, varying)(operands, constants)


def _forward(kernel, varying, operands, constants):
    def forward(operands, constants):
        out, vjp = jax.vjp(lambda *x: kernel(*x, constants), *operands)
        return out, jax.tree.map(lambda x: jnp.asarray(x)[None], vjp)

    heads, rows, stacked = _specs()
    mapped = _shard_map(forward, (heads, rows), (heads, stacked), varying)
    return mapped(operands, constants)


def _backward(kernel, varying, vjp, dout):
    def backward(vjp, dout):
        return jax.tree.map(lambda x: x[0], vjp)(dout)

    heads, _, stacked = _specs()
    return _shard_map(backward, (stacked, heads), heads, varying)(vjp, dout), None


_call_sharded.defvjp(_forward, _backward)


def _specs() -> tuple[PartitionSpec, PartitionSpec, PartitionSpec]:
    """Returns the specs of an operand, of a constant, and of one array per device."""
    batch = get_auto_axes("batch")
    heads = get_auto_axes("kv_heads")
    return (
        PartitionSpec(batch or None, None, heads or None),
        PartitionSpec(batch or None),
        PartitionSpec(batch + heads or None),
    )


def _shard_map(
    function: Callable[..., Any], in_specs: Any, out_specs: Any, varying: frozenset
) -> Callable[..., Any]:
    """Wraps `function` in a `shard_map` that makes all remaining mesh axes manual.

    `varying` names axes of an enclosing `shard_map`, over which the results are marked
    as varying. A Pallas kernel does not declare how its outputs vary, so it needs
    a `shard_map` with `check_vma=False`, even if all axes are manual already.
    """

    def per_device(*arrays):
        # Arguments keep the outer varying axes in their types, and computed arrays have
        # none. `jax.vjp` rejects that mix, so pass the arguments through a no-op.
        return function(*jax.tree.map(lambda x: x[None][0], arrays))

    specs = dict(in_specs=in_specs, out_specs=out_specs)
    if jax.sharding.get_abstract_mesh().shape.get(STAGE, 1) > 1:
        mapped = partial(_shard_map_stages, per_device, specs)
    else:
        mapped = shard_map_unchecked(per_device, **specs)
    return lambda *arrays: _mark_varying(mapped(*arrays), varying)


def _shard_map_stages(function: Callable[..., Any], specs: Any, *arrays: Any) -> Any:
    """Calls `function` under a `shard_map`, inside a pipeline's `vmap` over stages.

    A custom batching rule shards the `vmap`'s axis along the mesh axis `stage`, so that
    each device computes only its own stage. By default all devices would compute all
    stages. `vmap`'s `spmd_axis_name` is no remedy, since it fails inside another
    `shard_map`. `specs` has the `in_specs` and `out_specs`.
    """
    trees = []  # a VJP's tree holds a jaxpr, so it differs from trace to trace

    def call_flat(function, specs, arrays):
        results = shard_map_unchecked(function, **specs)(*arrays)
        trees.append(jax.tree.structure(results))
        return jax.tree.leaves(results)

    @jax.custom_batching.custom_vmap
    def call(*arrays):
        return call_flat(function, specs, arrays)

    @call.def_vmap
    def call_batched(size, is_batched, *arrays):
        def broadcast(x, batched):
            return x if batched else jnp.broadcast_to(x, (size, *x.shape))

        axis = STAGE if size == jax.sharding.get_abstract_mesh().shape[STAGE] else None
        leaves = call_flat(
            # A device has one stage. Under `vmap`, cuDNN needs a mask for each head.
            lambda *stages: jax.lax.map(lambda stage: function(*stage), stages),
            jax.tree.map(lambda spec: PartitionSpec(axis, *spec), specs),
            jax.tree.map(broadcast, arrays, tuple(is_batched)),
        )
        return leaves, [True] * len(leaves)

    leaves = call(*arrays)
    return jax.tree.unflatten(trees[0], leaves)


def _varying_axes(x: Array) -> frozenset:
    return jax.typeof(x).manual_axis_type.varying


def _mark_varying(tree: Any, axes: frozenset) -> Any:
    def mark(x):
        return jax.lax.pcast(x, tuple(sorted(axes - _varying_axes(x))), to="varying")

    return jax.tree.map(mark, tree)
