"""Maps an ordinary training step over replicas.

On a mesh, only the replica axis is manual, so the exchange compiles to permutes and the
compiler partitions each replica over the other axes. On one device, it is a `vmap`.
"""

import contextlib
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.extend
from jax.sharding import Mesh, PartitionSpec

from jaxlab.optim.loop import trees
from jaxlab.optim.loop.arguments import (
    Argument,
    Role,
    assign_roles,
    find_state,
    inspect_step,
)
from jaxlab.optim.loop.keys import derive_key
from jaxlab.optim.loop.layout import Layout, get_batch_spec, get_spec, make_layout, put
from jaxlab.optim.replicas import numbers_to_arrays
from jaxlab.optim.settings import varies_over

TAG = "jaxlab.optim.replicate_step"
_MAPPED_ROLES = (Role.STACKED, Role.BATCH)
"""The roles of the arrays that are divided among replicas along their leading axis."""


def replicate_step(
    step: Callable[..., Any],
    replicas: int | Mesh,
    *,
    state_args: Collection[int | str] | None = None,
    shared_args: Collection[int | str] = (),
    axis_name: str = "replica",
) -> "ReplicatedStep":
    """Returns a compiled step that runs `step` on every replica, with its signature.

    `step` is written for one model, and its optimizer is `noloco` or `diloco`. If it is
    under `jax.jit`, `nnx.jit` or `equinox.filter_jit`, its static arguments stay static
    and its donated state stays donated. Each replica receives:

    - its own part of the state, from `replicate_state`. The state is the arguments up
      to the optimizer's state, and all NNX objects, which are updated in place;
    - its own version of any other PRNG key;
    - its share of the leading axis of all other arrays, which are the global batch;
    - scalars, and leaves that are not arrays, unchanged.

    Every result has a leading replica axis, so a scalar loss becomes one per replica.
    Averaging it would make all replicas wait for each other in every step.

    Args:
        step: the training step.
        replicas: as passed to `replicate_state`.
        state_args: positions or names of the state arguments, if not the leading ones.
        shared_args: positions or names of read-only arguments that every replica
            receives unchanged, such as frozen weights.
        axis_name: as passed to `noloco`.

    Raises:
        ValueError: when the step is called with state that is not replicated or not
            `noloco`'s, or with a batch that the replicas cannot share equally.

    Examples:
        >>> import jax, jax.numpy as jnp, optax
        >>> from jaxlab.optim import noloco, replicate_state, replicate_step
        >>> tx, w = noloco(optax.sgd(0.1), axis_size=2), jnp.zeros(3)
        >>> def step(w, state, x):
        ...     loss, grads = jax.value_and_grad(lambda w: jnp.mean(x @ w))(w)
        ...     updates, state = tx.update(grads, state, w)
        ...     return optax.apply_updates(w, updates), state, loss
        >>> w, state = replicate_state((w, tx.init(w)), 2)
        >>> w, state, loss = replicate_step(step, 2)(w, state, jnp.ones((8, 3)))
        >>> loss.shape
        (2,)
    """
    layout = make_layout(replicas, axis_name)
    return ReplicatedStep(step, layout, state_args, shared_args)


class _Program(NamedTuple):
    """The step of all replicas, for one structure and shape of the arguments."""

    run: Any
    """Jitted function of the arguments' arrays."""
    roles: list[Role]
    batch_shapes: dict[int, tuple[int, ...]]
    """Shapes of the batch's arrays, by their index among all arrays."""


class ReplicatedStep:
    """The result of `replicate_step`."""

    def __init__(
        self,
        step: Callable[..., Any],
        layout: Layout,
        state_args: Collection[int | str] | None,
        shared_args: Collection[int | str],
    ):
        functools.update_wrapper(self, step, updated=())
        self._step = step
        self._layout = layout
        self._signature = inspect_step(step)
        self._state_args = None if state_args is None else _as_tuple(state_args)
        self._shared_args = _as_tuple(shared_args)
        self._programs: dict[Any, _Program] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Runs the step on every replica."""
        with trees.track_modules(TAG):
            run, arrays = self._prepare(args, kwargs)
            _, result = trees.merge_modules(_join(*run(*arrays)), TAG, inner=False)
        return result

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """Lowers the step, to inspect its collectives and memory as with `jax.jit`."""
        with trees.track_modules(TAG):
            run, arrays = self._prepare(args, kwargs)
            return run.lower(*arrays)

    def _prepare(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[Any, list[Any]]:
        """Returns the jitted function for these arguments, and its sharded inputs."""
        signature = self._signature
        arguments = signature.label(len(args), kwargs)
        values = [
            trees.Static(value) if argument.is_in(signature.static) else value
            for argument, value in zip(
                arguments, (*args, *kwargs.values()), strict=True
            )
        ]
        values = trees.split_modules(values, TAG)
        if not signature.static_numbers:
            values = numbers_to_arrays(values, keep_bools=True)
        arrays, skeleton = trees.partition(values)
        key = len(args), arguments, skeleton, *((x.shape, x.dtype) for x in arrays)
        try:
            program = self._programs.get(key)
        except TypeError as error:
            raise ValueError(
                f"an argument of the step is neither an array nor hashable ({error}): "
                "convert it, or bind it to the step with functools.partial"
            ) from None
        if program is None:
            program = self._programs[key] = self._build(len(args), arguments, values)
        pairs = zip(arrays, program.roles, strict=True)
        return program.run, [_shard(x, role, self._layout) for x, role in pairs]

    def _build(
        self, num_positional: int, arguments: Sequence[Argument], values: list[Any]
    ) -> _Program:
        layout = self._layout
        shared_args = self._shared_args
        is_state = find_state(arguments, values, self._state_args, shared_args)
        roles = assign_roles(arguments, values, is_state, shared_args, layout.size)
        inputs, skeleton = trees.partition(values)
        shapes = {i: x.shape for i, x in enumerate(inputs) if roles[i] == Role.BATCH}
        for earlier in self._programs.values():
            _check_not_fed_back(earlier.batch_shapes, shapes)

        def call(*arrays: Any) -> tuple[list[Any], list[Any], trees.Static]:
            values = trees.merge_modules(skeleton.fill(arrays), TAG, inner=True)
            values = [v.value if isinstance(v, trees.Static) else v for v in values]
            names = [str(argument) for argument in arguments[num_positional:]]
            kwargs = dict(zip(names, values[num_positional:], strict=True))
            result = self._step(*values[:num_positional], **kwargs)
            mutated = [v for v, flag in zip(values, mutable, strict=True) if flag]
            outputs = trees.split_modules((mutated, result), TAG)
            if not self._signature.static_numbers:
                outputs = numbers_to_arrays(outputs, keep_bools=True)
            return _separate(outputs)

        mutable = [
            s and trees.has_modules(v) for s, v in zip(is_state, values, strict=True)
        ]
        donated = [
            state and argument.is_in(self._signature.donated)
            for argument, value, state in zip(arguments, values, is_state, strict=True)
            for _ in trees.partition(value)[0]
        ]
        donate = [i for i, flag in enumerate(donated) if flag and roles[i] != Role.KEY]
        mapped = _map_over_replicas(call, roles, layout)
        return _Program(jax.jit(mapped, donate_argnums=donate), roles, shapes)


def _check_not_fed_back(
    earlier: dict[int, tuple[int, ...]], shapes: dict[int, tuple[int, ...]]
) -> None:
    """Detects state that passed for a batch of one example per replica.

    Each replica then received it with an axis of length 1, and returned it so.
    """
    for index, (size, *rest) in earlier.items():
        if shapes.get(index) == (size, 1, *rest):
            raise ValueError(
                f"an argument grew from shape {earlier[index]} to {shapes[index]}, so "
                "it is state that was split as a batch: list it in state_args"
            )


def _as_tuple(selection: Collection[int | str]) -> tuple[int | str, ...]:
    return (selection,) if isinstance(selection, int | str) else tuple(selection)


def _separate(outputs: Any) -> tuple[list[Any], list[Any], trees.Static]:
    """Returns the per-replica arrays, the shared ones, and the input of `_join`."""
    leaves = trees.list_arrays(outputs)
    own = [leaf.value for leaf in leaves if not leaf.shared]
    shared = [leaf.value for leaf in leaves if leaf.shared]
    flags = tuple(leaf.shared for leaf in leaves)
    return own, shared, trees.Static((trees.partition(outputs)[1], flags))


def _join(own: list[Any], shared: list[Any], structure: trees.Static) -> Any:
    skeleton, flags = structure.value
    sources = iter(own), iter(shared)
    return skeleton.fill(next(sources[flag]) for flag in flags)


def _shard(x: Any, role: Role, layout: Layout) -> Any:
    """Puts an input on the mesh, if it is not there already."""
    _, axis, mesh = layout
    if mesh is None:
        return x
    if role == Role.BATCH:
        return put(x, mesh, get_batch_spec(x, mesh, axis))
    spec = get_spec(x)
    return put(x, mesh, (axis, *spec[1:]) if role == Role.STACKED else spec)


def _map_over_replicas(
    call: Callable[..., Any], roles: list[Role], layout: Layout
) -> Callable[..., Any]:
    """Maps a function that returns `_separate`'s triple."""
    size, axis, mesh = layout

    def per_replica(*arrays: Any) -> Any:
        inputs = []
        for x, role in zip(arrays, roles, strict=True):
            if role == Role.KEY:
                x = derive_key(x, jax.lax.axis_index(axis))
            inputs.append(x)
        return _call_in_lockstep(call, tuple(inputs), roles)

    if mesh is None:
        return _map_on_one_device(per_replica, roles, axis, size)
    return _map_on_mesh(per_replica, roles, axis, mesh)


def _map_on_one_device(
    per_replica: Callable[..., Any], roles: list[Role], axis: str, size: int
) -> Callable[..., Any]:
    mapped = jax.vmap(
        per_replica,
        in_axes=tuple(0 if role in _MAPPED_ROLES else None for role in roles),
        out_axes=(0, None, None),
        axis_name=axis,
        axis_size=size,
    )

    def on_one_device(*arrays: Any) -> Any:
        inputs = []
        for x, role in zip(arrays, roles, strict=True):
            if role == Role.BATCH:  # unlike the state, it has no replica axis yet
                x = x.reshape(size, len(x) // size, *x.shape[1:])
            inputs.append(x)
        return mapped(*inputs)

    return on_one_device


def _map_on_mesh(
    per_replica: Callable[..., Any], roles: list[Role], axis: str, mesh: Mesh
) -> Callable[..., Any]:
    def per_shard(*arrays: Any) -> Any:
        # `shard_map` keeps the replica axis, with length 1, where `vmap` removes it.
        inputs = []
        for x, role in zip(arrays, roles, strict=True):
            if role == Role.STACKED:
                x = x[0]
            inputs.append(x)
        own, shared, structure = per_replica(*inputs)
        return [x[None] for x in own], shared, structure

    sharded = PartitionSpec(axis)
    replicated = PartitionSpec()
    in_specs = [sharded if role in _MAPPED_ROLES else replicated for role in roles]
    return jax.shard_map(
        per_shard,
        mesh=mesh,
        in_specs=tuple(in_specs),
        out_specs=(sharded, replicated, replicated),
        axis_names={axis},
        # The check rejects ordinary steps, such as a scan whose carry starts at zero.
        check_vma=False,
    )


def _call_in_lockstep(
    call: Callable[..., Any], arrays: tuple[Any, ...], roles: list[Role]
) -> Any:
    """Calls the step, unless its step count could come to differ between replicas.

    Replicas that disagree on when to exchange deadlock. An abstract `vmap` over the
    per-replica inputs shows whether a shared output depends on them.
    """
    jaxpr, shapes = jax.make_jaxpr(call, return_shape=True)(*arrays)
    flat_call = jax.extend.core.jaxpr_as_fun(jaxpr)
    varying = []

    def run(*arrays: Any) -> Any:
        return jax.tree.unflatten(jax.tree.structure(shapes), flat_call(*arrays))

    def probe(own: dict[int, Any]) -> None:
        _, shared, _ = run(*(own.get(i, x) for i, x in enumerate(arrays)))
        varying.extend(varies_over(x, TAG) for x in shared)

    def probe_all() -> None:
        own = {i: x[None] for i, x in enumerate(arrays) if roles[i] != Role.SHARED}
        jax.vmap(probe, axis_name=TAG, axis_size=1)(own)

    # Not every valid step can be batched: ordered callbacks, for example.
    with contextlib.suppress(NotImplementedError, ValueError, TypeError):
        jax.eval_shape(probe_all)
    if any(varying):
        raise ValueError(
            "the step may skip noloco's update on some replicas, which would deadlock "
            "the exchange: always keep the state that it returns, and skip steps "
            "inside it, as in noloco(optax.apply_if_finite(inner, 3), ...)"
        )
    return run(*arrays)
