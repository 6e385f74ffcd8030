"""Counts the work in a program that is traced for an absent GPU."""

import collections
import math

import jax

from jaxlab.config import MeshShape
from jaxlab.overlap.analysis import aot

BLOCK_PARTS = ("attention", "mlp", "delta", "shared", "input")


def open_gpu(card="h100", count=1, **axes):
    shape = MeshShape(**{"data": count} | axes)
    return aot.target_mesh(f"cuda:{card}:{count}", shape.axes())


def abstract(tree, mesh):
    """Returns the shapes of a tree of arrays, replicated on a mesh."""
    sharding = jax.NamedSharding(mesh, jax.P())
    return jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), tree
    )


def count_work(traced):
    """Returns the totals of all devices and iterations; of a `cond`, its last branch.

    `flops` are those of the blocks' matmuls, and `logits` the attention logits that
    pass through memory in any branch. `forward` and `backward` count a device's calls
    of fused attention, and `gathered` the values that are copied by index.
    """
    total = collections.Counter()
    _add_work(total, traced.jaxpr, "", times=1, devices=1)
    return total


def _add_work(total, jaxpr, scope, times, devices):
    for eqn in getattr(jaxpr, "jaxpr", jaxpr).eqns:
        name = eqn.primitive.name
        own_scope = f"{scope}/{eqn.source_info.name_stack}"
        shapes = [x.aval.shape for x in (*eqn.invars, *eqn.outvars)]
        in_block = any(f"/{x}" in own_scope for x in BLOCK_PARTS)
        if name == "dot_general" and in_block:
            (contracted, _), _ = eqn.params["dimension_numbers"]
            inner = math.prod(shapes[0][i] for i in contracted)
            total["flops"] += 2 * times * devices * inner * math.prod(shapes[2])
        elif name == "exp" and len(shapes[0]) > 3 and "/delta" not in own_scope:
            total["logits"] += math.prod(shapes[0])
        elif name == "gather":
            total["gathered"] += times * devices * math.prod(shapes[-1])
        elif name.startswith("dot_product_attention"):
            total["backward" if "bwd" in name else "forward"] += times
        elif hasattr(eqn.params.get("_prim"), "op"):
            _add_tokamax_call(total, eqn, shapes, times, devices)
        for inner, factor, spread in _list_subprograms(eqn):
            _add_work(total, inner, own_scope, times * factor, devices * spread)


def _add_tokamax_call(total, eqn, shapes, times, devices):
    op = type(eqn.params["_prim"].op).__name__
    if "Attention" in op:
        total["backward" if "Vjp" in op else "forward"] += times
    else:  # each row meets one matrix
        matrices = next(shape for shape in shapes if len(shape) == 3)
        total["flops"] += 2 * times * devices * shapes[0][0] * math.prod(matrices[1:])


def _list_subprograms(eqn):
    """Yields each inner jaxpr, how often it runs, and on how many devices."""
    params = eqn.params
    if eqn.primitive.name == "cond":
        *others, last = params["branches"]
        yield from ((branch, 0, 1) for branch in others)
        yield last, 1, 1
        return
    axes = params["newly_manual_axes"] if eqn.primitive.name == "shard_map" else ()
    devices = math.prod(params["mesh"].shape[axis] for axis in axes)
    for value in params.values():
        if hasattr(getattr(value, "jaxpr", value), "eqns"):
            yield value, params.get("length", 1), devices
