"""Maps one replica's step over all replicas.

On a mesh, only the replica axis is manual, so the exchange compiles to permutes and the
compiler partitions each replica over the other axes. On one device, it is a `vmap`.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.extend
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, PartitionSpec

from jaxlab.optim.keys import derive_key
from jaxlab.optim.loop import _compat, trees
from jaxlab.optim.loop.arguments import Role
from jaxlab.optim.loop.layout import Layout, put
from jaxlab.optim.loop.rewrite import adapt_jaxpr
from jaxlab.optim.replicas import unshard_first_axis
from jaxlab.optim.settings import varies_over
from jaxlab.system.logs import get_logger

logger = get_logger(__name__)
_PROBE_AXIS = "jaxlab.optim.lockstep"
_MAPPED_ROLES = (Role.STACKED, Role.BATCH)
"""The roles of the arrays that are divided among replicas along their leading axis."""


class FlatStep(NamedTuple):
    """One replica's step, as a function of the arrays in its arguments."""

    call: Callable[..., Any]
    """Returns a tree whose leaves are arrays."""
    probe: Callable[..., Any]
    """The same, for abstract evaluation: it leaves no trace in NNX objects."""
    roles: list[Role]
    returns_only_state: Callable[[Any], bool]
    """Returns whether every result is a scalar or a part of the state."""


def map_stacked(step: FlatStep, layout: Layout) -> Callable[..., Any]:
    """Returns the step of all replicas, whose results have a leading replica axis."""

    def per_replica(*arrays: Any) -> tuple[list[Any], list[Any], trees.Static]:
        outputs = _call_replica(step, arrays, layout)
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
        return trees.join(*mapped(*inputs))

    def per_shard(*arrays: Any) -> Any:
        # `shard_map` keeps the replica axis, with length 1, where `vmap` removes it.
        inputs = []
        for x, role in zip(arrays, step.roles, strict=True):
            inputs.append(x[0] if role == Role.STACKED else x)
        own, shared, structure = per_replica(*inputs)
        return [x[None] for x in own], shared, structure

    def on_mesh(*arrays: Any) -> Any:
        return trees.join(*_shard_map(per_shard, step.roles, layout)(*arrays))

    return on_one_device if layout.mesh is None else on_mesh


def map_unstacked(step: FlatStep, layout: Layout) -> Callable[..., Any]:
    """Returns the step of all replicas, whose results have the shapes of one's.

    Results for each example are concatenated. All others are declared replicated over
    the replica axis, so each replica's devices keep their own values.
    """
    if layout.mesh is None:
        return _map_single_replica(step, layout)

    def on_mesh(*arrays: Any) -> Any:
        batch_axes: list[int | None] = []

        def per_shard(*arrays: Any) -> Any:
            outputs = _call_replica(step, arrays, layout)
            batch_axes[:] = _find_batch_axes(step, arrays, outputs, layout.size)
            is_local = [axis is None for axis in batch_axes]
            examples, local, structure = trees.separate(outputs, is_local)
            return _swap_to_front(examples, batch_axes), local, structure

        size = _get_batch_size(arrays, step.roles) or 0
        padding = -size % layout.size
        if padding:
            arrays = _pad_batch(arrays, step.roles, padding, layout)
        examples, local, structure = _shard_map(per_shard, step.roles, layout)(*arrays)
        if padding:
            examples = [_trim(x, len(x) * size // (size + padding)) for x in examples]
        return trees.join(_swap_to_front(examples, batch_axes), local, structure)

    return on_mesh


def _get_batch_size(arrays: Sequence[Any], roles: list[Role]) -> int | None:
    pairs = zip(arrays, roles, strict=True)
    return next((len(x) for x, role in pairs if role == Role.BATCH), None)


def _pad_batch(
    arrays: Sequence[Any], roles: list[Role], padding: int, layout: Layout
) -> tuple[Any, ...]:
    """Repeats the first examples, as an epoch's last batch may need."""
    size = _get_batch_size(arrays, roles)
    assert size is not None and layout.mesh is not None
    logger.warning(
        f"{layout.size} replicas cannot share a batch of {size} examples equally, so "
        f"{padding} of them are used twice in such steps"
    )
    order = np.arange(size + padding) % size
    padded = []
    for x, role in zip(arrays, roles, strict=True):
        if role == Role.BATCH:
            x = put(unshard_first_axis(x)[order], layout.mesh, (layout.axis,))
        padded.append(x)
    return tuple(padded)


def _trim(x: jax.Array, length: int) -> jax.Array:
    return unshard_first_axis(x)[:length]


def _map_single_replica(step: FlatStep, layout: Layout) -> Callable[..., Any]:
    def call(*arrays: Any) -> Any:
        return jax.vmap(
            lambda: step.call(*arrays),
            out_axes=None,
            axis_name=layout.axis,
            axis_size=1,
        )()

    return call


def _swap_to_front(arrays: list[Any], batch_axes: Sequence[int | None]) -> list[Any]:
    axes = [axis for axis in batch_axes if axis is not None]
    return [jnp.swapaxes(x, 0, axis) for x, axis in zip(arrays, axes, strict=True)]


def _find_batch_axes(
    step: FlatStep, arrays: Sequence[Any], outputs: Any, replicas: int
) -> list[int | None]:
    """Returns for each result the axis that grows with the batch, if it has one."""
    results = jax.tree.leaves(outputs)
    if Role.BATCH not in step.roles or step.returns_only_state(outputs):
        return [None] * len(results)

    def widen(x: Any, role: Role) -> Any:
        if role != Role.BATCH:
            return x
        shape = (replicas * len(x), *x.shape[1:])
        return jax.ShapeDtypeStruct(shape, x.dtype, sharding=jax.typeof(x).sharding)

    try:
        widened = jax.eval_shape(step.probe, *map(widen, arrays, step.roles))
    except (TypeError, ValueError):  # the step is written for one size of batch
        return [None] * len(results)

    def find_axis(x: Any, wide: Any) -> int | None:
        grown = [i for i in range(x.ndim) if wide.shape[i] != x.shape[i]]
        if len(grown) == 1 and wide.shape[grown[0]] == replicas * x.shape[grown[0]]:
            return grown[0]
        return None

    return list(map(find_axis, results, jax.tree.leaves(widened)))


def _shard_map(
    per_shard: Callable[..., Any], roles: list[Role], layout: Layout
) -> Callable[..., Any]:
    """Maps a function that returns arrays to concatenate, others, and a structure."""
    mesh = layout.mesh
    assert isinstance(mesh, Mesh)
    program_has_mesh = not jax.sharding.get_abstract_mesh().empty

    def per_shard_as_written(*arrays: Any) -> Any:
        with contextlib.ExitStack() as stack:
            stack.enter_context(_compat.accept_own_mesh(mesh))
            if not program_has_mesh:
                stack.enter_context(_compat.hide_mesh_from_flax())
            return per_shard(*arrays)

    sharded = PartitionSpec(layout.axis)
    replicated = PartitionSpec()
    in_specs = [sharded if role in _MAPPED_ROLES else replicated for role in roles]
    return jax.shard_map(
        per_shard_as_written,
        mesh=mesh,
        in_specs=tuple(in_specs),
        out_specs=(sharded, replicated, replicated),
        axis_names={layout.axis},
        # The check rejects ordinary steps, such as a scan whose carry starts at zero.
        check_vma=False,
    )


def _call_replica(step: FlatStep, arrays: Sequence[Any], layout: Layout) -> Any:
    """Calls the step with this replica's keys."""
    inputs = []
    for x, role in zip(arrays, step.roles, strict=True):
        if role == Role.KEY:
            x = derive_key(x, jax.lax.axis_index(layout.axis))
        inputs.append(x)
    try:
        jaxpr, shapes = jax.make_jaxpr(step.call, return_shape=True)(*inputs)
    except (TypeError, ValueError) as error:
        _explain_batch_size(error, inputs, step.roles, layout.size)
        raise
    flat_call = jax.extend.core.jaxpr_as_fun(adapt_jaxpr(jaxpr, layout.axis))

    def run(*arrays: Any) -> Any:
        return jax.tree.unflatten(jax.tree.structure(shapes), flat_call(*arrays))

    _check_lockstep(run, inputs, step.roles)
    return run(*inputs)


def _explain_batch_size(
    error: Exception, inputs: list[Any], roles: list[Role], replicas: int
) -> None:
    """Adds the remedy to an error that comes from a batch size in the step's code."""
    size = _get_batch_size(inputs, roles)
    if size is not None and replicas > 1 and f"{replicas * size}" in str(error):
        error.add_note(
            f"Each of the {replicas} replicas receives {size} of the {replicas * size} "
            "examples: in the step, take the batch size from an argument's shape."
        )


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

    # Not every valid step can be batched: ordered callbacks, for example.
    with contextlib.suppress(NotImplementedError, ValueError, TypeError):
        jax.eval_shape(probe_all)
    if any(varying):
        raise ValueError(
            "the step may skip noloco's update on some replicas, which would deadlock "
            "the exchange: always keep the state that it returns, and skip steps "
            "inside it, as in noloco(optax.apply_if_finite(inner, 3), ...)"
        )
