"""Maps one replica's step over all replicas.

On a mesh, only the replica axis is manual, so the exchange compiles to permutes and the
compiler partitions each replica over the other axes. On one device, it is a `vmap`.

A `vmap` on the mesh would accept steps that name their mesh. However, it runs both
branches of a conditional whose predicate differs between replicas, and it needs an
all-reduce to end a `while_loop`.
"""

import contextlib
import re
import traceback
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.extend
import numpy as np
from jax.sharding import Mesh, PartitionSpec

from jaxlab.optim.keys import derive_key
from jaxlab.optim.loop import diagnosis, tables, trees, unit_axis
from jaxlab.optim.loop.arguments import Role
from jaxlab.optim.loop.layout import Layout, put, to_device_memory
from jaxlab.optim.loop.rewrite import adapt_jaxpr
from jaxlab.optim.replicas import numbers_to_arrays, unshard_first_axis
from jaxlab.optim.settings import varies_over
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)
_PROBE_AXIS = "jaxlab.optim.lockstep"
_MAPPED_ROLES = (Role.STACKED, Role.BATCH)
"""The roles of the arrays that are divided among replicas along their leading axis."""


class FlatStep(NamedTuple):
    """One replica's step, as a function of the arrays in its arguments."""

    call: Callable[..., Any]
    """Returns the `trees.partition` of the results."""
    roles: list[Role]
    batch: dict[int, str]
    """The names of the batch's arrays, by index."""


def map_stacked(step: FlatStep, layout: Layout) -> Callable[..., Any]:
    """Returns the step of all replicas, whose results have a leading replica axis.

    It returns the step's results and their `diagnosis.Status`, for `trees.join`.
    """

    def per_replica(*arrays: Any) -> tuple[list[Any], list[Any], trees.Static]:
        run = partial(_trace_and_run, step, layout)
        results, skeleton = unit_axis.call_with_auto_axis(run, *arrays)
        fetched = skeleton.fill(map(to_device_memory, results))  # XLA drops the unused
        outputs = skeleton.fill(results), diagnosis.measure_status(fetched)
        return trees.separate(outputs, trees.find_shared(outputs))

    def on_one_device(*arrays: Any) -> Any:
        inputs = []
        for x, role in zip(arrays, step.roles, strict=True):
            if role == Role.BATCH:  # unlike the state, it has no replica axis yet
                x = x.reshape(layout.size, len(x) // layout.size, *x.shape[1:])
            inputs.append(x)
        mapped = jax.vmap(
            per_replica,
            in_axes=tuple(0 if role in _MAPPED_ROLES else None for role in step.roles),
            out_axes=(0, None, None),
            axis_name=layout.axis,
            axis_size=layout.size,
        )
        return mapped(*inputs)

    def per_shard(*arrays: Any) -> Any:
        # `shard_map` keeps the replica axis, with length 1, where `vmap` removes it.
        inputs = []
        for x, role in zip(arrays, step.roles, strict=True):
            inputs.append(x[0] if role == Role.STACKED else x)
        own, shared, structure = per_replica(*inputs)
        return [x[None] for x in own], shared, structure

    mapped = on_one_device
    if layout.mesh is not None:
        mapped = map_shards(per_shard, step.roles, layout)
    return lambda *arrays: mapped(*pad_batch(arrays, step.roles, layout))


def get_batch_size(arrays: Sequence[Any], roles: list[Role]) -> int | None:
    """Returns the number of examples, or None if no array is a batch."""
    pairs = zip(arrays, roles, strict=True)
    return next((len(x) for x, role in pairs if role == Role.BATCH), None)


def pad_batch(
    arrays: Sequence[Any], roles: list[Role], layout: Layout
) -> Sequence[Any]:
    """Repeats the first examples, as an epoch's last batch may need."""
    size = get_batch_size(arrays, roles) or 0
    padding = -size % layout.size
    if not padding:
        return arrays
    logger.warning(
        f"{layout.size} replicas cannot share a batch of {size} examples equally, so "
        f"{padding} of them are used twice in such steps"
    )
    order = np.arange(size + padding) % size
    padded = []
    for x, role in zip(arrays, roles, strict=True):
        if role == Role.BATCH:
            x = unshard_first_axis(x)[order]
            x = x if layout.mesh is None else put(x, layout.mesh, (layout.axis,))
        padded.append(x)
    return padded


def map_shards(
    per_shard: Callable[..., Any], roles: list[Role], layout: Layout
) -> Callable[..., Any]:
    """Wraps one replica's function in a `shard_map` over the replica axis.

    `roles` has the role of each argument, which decides whether the argument is divided
    among the replicas. `per_shard` must return three values: the arrays to concatenate
    over the replicas, the arrays that are the same on all replicas, and the structure
    that joins both; see `trees.separate`.
    """
    mesh = layout.mesh
    assert isinstance(mesh, Mesh)
    sharded = PartitionSpec(layout.axis)
    replicated = PartitionSpec()
    in_specs = [sharded if role in _MAPPED_ROLES else replicated for role in roles]
    return jax.shard_map(
        per_shard,
        mesh=mesh,
        in_specs=tuple(in_specs),
        out_specs=(sharded, replicated, replicated),
        axis_names={layout.axis},
        # The check rejects ordinary steps, such as a scan whose carry starts at zero.
        check_vma=False,
    )


def _trace_and_run(step: FlatStep, layout: Layout, *arrays: Any) -> Any:
    """Traces and checks the step, and evaluates it with this replica's PRNG keys."""
    inputs = []
    for x, role in zip(arrays, step.roles, strict=True):
        if role == Role.KEY:
            x = derive_key(x, jax.lax.axis_index(layout.axis))
        inputs.append(x)
    try:
        jaxpr, (shapes, skeleton) = jax.make_jaxpr(step.call, return_shape=True)(
            *inputs
        )
    except (TypeError, ValueError) as error:
        _explain_batch_size(error, inputs, step.roles, layout.size)
        _explain_mesh(error)
        _explain_batch(error, step.batch)
        _explain_loop(error)
        raise
    except Exception as error:  # JAX's error for sharding types has no public class
        _explain_loop(error)
        raise
    if layout.size > 1:
        tables.check_batch(jaxpr.jaxpr, step.batch)
    diagnosis.warn_if_all_reduced(jaxpr.jaxpr, skeleton.fill(shapes), layout.axis)
    flat_call = jax.extend.core.jaxpr_as_fun(adapt_jaxpr(jaxpr, layout.axis))

    def run(*arrays: Any) -> Any:
        # A constant result, such as a Python integer plus one, comes as a number.
        return numbers_to_arrays(flat_call(*arrays))

    _check_lockstep(lambda *arrays: skeleton.fill(run(*arrays)), inputs, step.roles)
    return run(*inputs), skeleton


def _explain_batch(error: Exception, batch: dict[int, str]) -> None:
    """Adds the remedy to an error that may come from dividing the wrong argument."""
    if _was_raised_in(error, "jaxlab/optim/settings.py"):  # it has its own remedy
        return
    if batch and re.search("shape|size|dimension", str(error), re.IGNORECASE):
        error.add_note(
            f"The replicas divide {', '.join(batch.values())} as the batch. If that is "
            "wrong, list all arguments that are not the batch in state_args, or in "
            "shared_args if they are read-only."
        )


def _explain_batch_size(
    error: Exception, inputs: list[Any], roles: list[Role], replicas: int
) -> None:
    """Adds the remedy to an error that comes from a batch size in the step's code."""
    size = get_batch_size(inputs, roles)
    if (
        size is not None
        and replicas > 1
        and re.search(rf"\b{replicas * size}\b", str(error))
    ):
        error.add_note(
            f"Each of the {replicas} replicas receives {size} of the {replicas * size} "
            "examples: in the step, take the batch size from an argument's shape."
        )


def _explain_mesh(error: Exception) -> None:
    """Adds the remedy to an error that comes from the replicas' `shard_map`.

    That sets a mesh whose replica axis is manual. JAX then rejects the program's own
    mesh, and Linen turns partitioning annotations into constraints.
    """
    if _was_raised_in(error, "flax/core/meta.py"):
        error.add_note(
            "The replicas run under a mesh, where Flax applies partitioning "
            "annotations: replace nn.with_partitioning by nn.with_logical_partitioning."
        )
    elif "mesh" in str(error).lower() and "Manual" in str(error):
        error.add_note(
            "The replicas run in a shard_map, so the step must not name its mesh: omit "
            "mesh= from its own shard_map, and pass out_sharding a bare PartitionSpec."
        )


def _explain_loop(error: Exception) -> None:
    """Adds the remedy to Equinox's error for a loop on Explicit axes.

    Its checkpoints lose the carry's sharding, so it also fails under a plain `jit`.
    """
    axes = jax.sharding.get_abstract_mesh().explicit_axes
    is_in_loop = _was_raised_in(error, "equinox/internal/_loop/checkpointed.py")
    if axes and is_in_loop and re.search("Closure-converted|sharding", str(error)):
        error.add_note(
            f"Equinox's checkpointed loop fails on the Explicit mesh axes {axes}: give "
            "them the type jax.sharding.AxisType.Auto."
        )


def _was_raised_in(error: Exception, file: str) -> bool:
    frames = traceback.extract_tb(error.__traceback__)
    return any(frame.filename.endswith(file) for frame in frames)


def _check_lockstep(
    run: Callable[..., Any], arrays: list[Any], roles: list[Role]
) -> None:
    """Raises ValueError if the step count could come to differ between replicas.

    Replicas that disagree on when to exchange deadlock. An abstract `vmap` over the
    per-replica inputs shows whether a shared output depends on them.
    """
    varying = []

    def probe(own: dict[int, Any]) -> None:
        outputs = run(*(own.get(i, x) for i, x in enumerate(arrays)))
        shared = [leaf.value for leaf in trees.list_arrays(outputs) if leaf.shared]
        varying.extend(varies_over(x, _PROBE_AXIS) for x in shared)

    def probe_all() -> None:
        own = {i: x[None] for i, x in enumerate(arrays) if roles[i] != Role.SHARED}
        jax.vmap(probe, axis_name=_PROBE_AXIS, axis_size=1)(own)

    # Not every valid step can be batched. For an `io_callback` in a `while_loop`, JAX
    # raises a bare `Exception`.
    with contextlib.suppress(Exception):
        jax.eval_shape(probe_all)
    if any(varying):
        raise ValueError(
            "the step may skip the optimizer's update on some replicas, which would "
            "deadlock the exchange: always keep the state that it returns, and skip "
            "steps by making optax.apply_if_finite(inner, 3) the inner optimizer"
        )
