"""`replicate_step(..., stacked=False)` of jaxlab 0.5, and its two conversions.

Its arrays have the shapes of one model. They are declared replicated, although each
replica's devices hold their own values, which JAX leaves undefined.
"""

import functools
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, PartitionSpec

from jaxlab._legacy.mesh_patches import make_tracer
from jaxlab._legacy.relayout import move_replicas
from jaxlab.optim.loop import carry, diagnosis, mapping, trees
from jaxlab.optim.loop.arguments import Form, Role, find_form
from jaxlab.optim.loop.layout import (
    Layout,
    get_spec,
    make_layout,
    make_sharding,
    normalize_spec,
    put,
)
from jaxlab.optim.loop.merging import merge_replicas
from jaxlab.optim.loop.state import Tree, stack_state
from jaxlab.optim.loop.step import TAG, Call, ReplicatedStep
from jaxlab.optim.replicas import unshard_first_axis

REPLICA_AXIS = "replica"
WARNING = (
    "with stacked=False, the results pass for one model although each replica has its "
    "own: a sharded evaluation mixes the replicas, orbax saves a blend, and the loss "
    "covers only the first. Omit stacked, and call merge_replicas for the model"
)


def unstack_step(step: ReplicatedStep) -> ReplicatedStep:
    """Returns a replicated step in the form of `stacked=False`."""
    check_unstacked(step.layout)
    warnings.warn(WARNING, FutureWarning, stacklevel=3)
    step.__class__ = UnstackedStep
    return step


class UnstackedStep(ReplicatedStep):
    """A replicated step whose state and results stay plain."""

    def _replicate_arguments(self, call: Call) -> Call:
        if find_form(call.values)[0] != Form.PLAIN:
            raise ValueError(
                "the state has a replica axis, but stacked is False: leave out "
                "replicate_state, or pass the state through unstack_replicas"
            )
        return call

    def _convert(self, role: Role, is_state: bool, x: Any) -> Any:
        return super()._convert(role, is_state, move_replicas(x, self.layout))

    def _map(
        self,
        call: Callable[..., Any],
        roles: list[Role],
        batch: dict[int, str],
        form: Form,
        state: dict[int, trees.ArrayLeaf],
    ) -> Callable[..., Any]:
        def returns_only_state(outputs: Any) -> bool:
            matches = carry.match_state(state, outputs)
            results = enumerate(jax.tree.leaves(outputs))
            return all(i in matches or not x.ndim for i, x in results)

        def map_arrays(*arrays: Any) -> Any:
            flat = mapping.FlatStep(
                functools.partial(call, TAG),
                _unstack_roles(roles, state, arrays),
                batch,
                make_tracer(self.layout.mesh),
            )
            step = _Step(flat, functools.partial(call, None), returns_only_state)
            return _call_unstacked(step, self.layout, arrays)

        return map_arrays


class _Step(NamedTuple):
    """One replica's step, and the functions that find its per-example results."""

    flat: mapping.FlatStep
    probe: Callable[..., Any]
    """The step for abstract evaluation: it leaves no trace in NNX objects."""
    returns_only_state: Callable[[Any], bool]
    """Returns whether every result is a scalar or a part of the state."""


def _unstack_roles(
    roles: list[Role], state: dict[int, trees.ArrayLeaf], arrays: Sequence[Any]
) -> list[Role]:
    """Gives each replica the state on its devices, and no entry of an array of keys."""
    batch_size = mapping.get_batch_size(arrays, roles)
    unstacked = []
    for index, (x, role) in enumerate(zip(arrays, roles, strict=True)):
        if role == Role.SHARED and index in state and not state[index].shared:
            role = Role.LOCAL
        elif role == Role.STACKED:
            role = Role.BATCH if batch_size == len(x) else Role.KEY
        unstacked.append(role)
    return unstacked


def _call_unstacked(step: _Step, layout: Layout, arrays: Sequence[Any]) -> Any:
    """Returns the results, with the shapes of one replica's, and the replicas' status.

    Results for each example are concatenated. All others are declared replicated over
    the replica axis, so each replica's devices keep their own values.
    """
    roles = step.flat.roles
    if layout.mesh is None:
        call = functools.partial(step.flat.call, *arrays)
        return jax.vmap(call, out_axes=None, axis_name=layout.axis, axis_size=1)(), None
    batch_axes: list[int | None] = []

    def per_shard(*arrays: Any) -> Any:
        outputs = mapping.call_replica(step.flat, arrays, layout)
        batch_axes[:] = _find_batch_axes(step, arrays, outputs, layout.size)
        is_local = [axis is None for axis in batch_axes]
        examples, local, structure = trees.separate(outputs, is_local)
        status = jax.tree.map(lambda x: x[None], diagnosis.measure_status(outputs))
        return (_swap_to_front(examples, batch_axes), status), local, structure

    size = mapping.get_batch_size(arrays, roles) or 0
    padding = -size % layout.size
    arrays = mapping.pad_batch(arrays, roles, layout)
    mapped = mapping.map_shards(per_shard, roles, layout)
    (examples, status), local, structure = mapped(*arrays)
    if padding:
        examples = [_trim(x, len(x) * size // (size + padding)) for x in examples]
    return trees.join(_swap_to_front(examples, batch_axes), local, structure), status


def _trim(x: jax.Array, length: int) -> jax.Array:
    return unshard_first_axis(x)[:length]


def _swap_to_front(arrays: list[Any], batch_axes: Sequence[int | None]) -> list[Any]:
    axes = [axis for axis in batch_axes if axis is not None]
    return [jnp.swapaxes(x, 0, axis) for x, axis in zip(arrays, axes, strict=True)]


def _find_batch_axes(
    step: _Step, arrays: Sequence[Any], outputs: Any, replicas: int
) -> list[int | None]:
    """Returns for each result the axis that grows with the batch, if it has one."""
    results = jax.tree.leaves(outputs)
    if Role.BATCH not in step.flat.roles or step.returns_only_state(outputs):
        return [None] * len(results)

    def widen(x: Any, role: Role) -> Any:
        if role != Role.BATCH:
            return x
        shape = (replicas * len(x), *x.shape[1:])
        return jax.ShapeDtypeStruct(shape, x.dtype, sharding=jax.typeof(x).sharding)

    try:
        trace = step.flat.trace(step.probe, return_shape=True)
        _, widened = trace(*map(widen, arrays, step.flat.roles))
    except (TypeError, ValueError):  # the step is written for one size of batch
        return [None] * len(results)

    def find_axis(x: Any, wide: Any) -> int | None:
        grown = [i for i in range(x.ndim) if wide.shape[i] != x.shape[i]]
        if len(grown) == 1 and wide.shape[grown[0]] == replicas * x.shape[grown[0]]:
            return grown[0]
        return None

    return list(map(find_axis, results, jax.tree.leaves(widened)))


def check_unstacked(layout: Layout) -> None:
    """Raises ValueError unless replicas can hold their own values of an array."""
    if layout.mesh is None and layout.size > 1:
        raise ValueError(
            f"with stacked=False, each of the {layout.size} replicas needs a device, "
            f"but there are {jax.device_count()}: on CPU, set the environment variable "
            f"JAX_NUM_CPU_DEVICES={layout.size}; otherwise use replicate_state"
        )
    if layout.axis != REPLICA_AXIS:  # checkpoints find the replicas by this name
        raise ValueError(
            f"with stacked=False, axis_name must be {REPLICA_AXIS!r}, not "
            f"{layout.axis!r}: add an axis of that name to the mesh"
        )


def stack_replicas(state: Tree, replicas: int | Mesh) -> Tree:
    """Returns the values of all replicas of `replicate_step(..., stacked=False)`.

    Each array gets a leading replica axis, as from `replicate_state`, without any
    communication. Use it to inspect or merge the replicas, or to save all of them with
    a checkpoint library other than jaxlab's.

    Args:
        state: the state or a result of such a step, or a part of one.
        replicas: as passed to `replicate_step`.
    """
    layout = make_layout(replicas, REPLICA_AXIS)
    check_unstacked(layout)
    tree = trees.split_modules(state)
    tree = jax.tree.map(lambda x: move_replicas(x, layout), tree)
    return trees.merge_modules(stack_state(tree, layout, derive_keys=False))


def unstack_replicas(state: Tree, replicas: int | Mesh) -> Tree:
    """Inverts `stack_replicas`: each replica's devices keep their entry of each array.

    Raises:
        ValueError: if an array has no leading axis of that many replicas.
    """
    layout = make_layout(replicas, REPLICA_AXIS)
    check_unstacked(layout)
    size, axis, mesh = layout
    if mesh is None:
        return merge_replicas(state)
    tree = trees.split_modules(state)
    for path, x, shared in trees.list_arrays(tree):
        if not shared and x.shape[:1] != (size,):
            raise ValueError(
                f"{path or 'the state'} has shape {x.shape}, without a leading axis of "
                f"{size} replicas: pass a result of stack_replicas or resize"
            )
    stacked, shared, structure = trees.separate(tree, trees.find_shared(tree))
    specs = [normalize_spec(get_spec(x)[1:], x.ndim - 1, mesh) for x in stacked]
    stacked = [put(x, mesh, (axis, *s)) for x, s in zip(stacked, specs, strict=True)]
    take_own = jax.shard_map(
        lambda arrays: [x[0] for x in arrays],
        mesh=mesh,
        in_specs=PartitionSpec(axis),
        out_specs=PartitionSpec(),
        axis_names={axis},
        check_vma=False,  # the replicas' values do differ
    )
    shardings = [make_sharding(mesh, spec) for spec in specs]
    own = jax.jit(take_own, out_shardings=shardings)(stacked)
    shared = [put(jnp.copy(x), mesh, ()) for x in shared]
    return trees.merge_modules(trees.join(own, shared, structure))
