"""Turns an ordinary training step into a compiled step of all replicas."""

import copy
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
from jax.core import Tracer
from jax.sharding import Mesh

from jaxlab.optim.loop import carry, mapping, trees
from jaxlab.optim.loop.arguments import (
    Argument,
    Role,
    assign_roles,
    find_state,
    inspect_step,
)
from jaxlab.optim.loop.layout import (
    Layout,
    check_unstacked,
    get_batch_spec,
    get_spec,
    make_layout,
    normalize_spec,
    put,
)
from jaxlab.optim.loop.relayout import move_replicas
from jaxlab.optim.replicas import numbers_to_arrays

TAG = "jaxlab.optim.replicate_step"
_Transform = Callable[[Callable[..., Any]], Callable[..., Any]]


def replicate_step(
    step: Callable[..., Any],
    replicas: int | Mesh,
    *,
    state_args: Collection[int | str] | None = None,
    shared_args: Collection[int | str] = (),
    axis_name: str = "replica",
    stacked: bool = True,
) -> "ReplicatedStep":
    """Returns a compiled step that runs `step` on every replica, with its signature.

    `step` is written for one model, and its optimizer is `compressed_gossip`, `noloco`
    or `diloco`. If it is under `jax.jit`, `nnx.jit` or `equinox.filter_jit`, its static
    arguments stay static and its donated state stays donated. Each replica receives:

    - its own state: the arguments up to the optimizer's state, and all NNX objects,
      which are updated in place;
    - its own version of any PRNG key;
    - its share of the leading axis of all other arrays, which are the global batch;
    - scalars, and leaves that are not arrays, unchanged.

    No result is averaged, since all replicas would then wait for each other.

    Args:
        step: the training step.
        replicas: a mesh with the axis `axis_name`, or a number of replicas, which
            divide all devices among them.
        state_args: positions or names of the state arguments, if not the leading ones.
        shared_args: positions or names of read-only arguments that every replica
            receives unchanged, such as frozen weights.
        axis_name: as passed to `noloco`.
        stacked: if True, the state comes from `replicate_state`, and it and every
            result have a leading replica axis. If False, they have the shapes of one
            model, so the loop around the step needs no change. Each replica's devices
            then hold their own values, and the host reads those of its first replica.
            Results for each example cover the global batch. If that does not divide
            evenly, its first examples are repeated. See `stack_replicas`.

    Raises:
        ValueError: when the step is called with state that is not replicated or not
            `noloco`'s, or, if `stacked`, with a batch that the replicas cannot share
            equally.

    Examples:
        >>> import jax, jax.numpy as jnp, optax
        >>> from jaxlab.optim import noloco, replicate_state, replicate_step
        >>> tx, w = noloco(optax.sgd(0.1), axis_size=2), jnp.zeros(3)
        >>> def step(w, state, x):
        ...     loss, grads = jax.value_and_grad(lambda w: jnp.mean(x @ w))(w)
        ...     updates, state = tx.update(grads, state, w)
        ...     return optax.apply_updates(w, updates), state, loss
        >>> x = jnp.ones((8, 3))
        >>> _, _, loss = replicate_step(step, 2, stacked=False)(w, tx.init(w), x)
        >>> loss.shape
        ()
        >>> w, state = replicate_state((w, tx.init(w)), 2)
        >>> w, state, loss = replicate_step(step, 2)(w, state, x)
        >>> loss.shape
        (2,)
    """
    layout = make_layout(replicas, axis_name)
    if not stacked:
        check_unstacked(layout)
    return ReplicatedStep(step, layout, state_args, shared_args, stacked)


class _Program(NamedTuple):
    """The step of all replicas, for one structure and shape of the arguments."""

    run: Any
    """Jitted function of the arrays' partition specs, and the arguments' arrays."""
    roles: list[Role]
    state: Collection[int]
    """Indices of the state's arrays among all arrays."""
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
        stacked: bool,
    ):
        functools.update_wrapper(self, step, updated=())
        self._step = step
        self._layout = layout
        self._signature = inspect_step(step)
        self._state_args = None if state_args is None else _as_tuple(state_args)
        self._shared_args = _as_tuple(shared_args)
        self._stacked = stacked
        self._transforms: tuple[_Transform, ...] = ()
        self._programs: dict[Any, _Program] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Runs the step on every replica."""
        if self._transforms and _is_traced((args, kwargs)):
            # No sharding is visible, but a transformation may find annotations.
            step = self._replace_transforms(())
            for transform in self._transforms:
                step = transform(functools.partial(step))
            return step(*args, **kwargs)
        with trees.track_modules(TAG):
            run, arrays = self._prepare(args, kwargs)
            outputs = trees.thaw_constants(run(carry.read_specs(arrays), *arrays))
            _, result = trees.merge_modules(outputs, TAG, inner=False)
        return result

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """Lowers the step, to inspect its collectives and memory as with `jax.jit`."""
        with trees.track_modules(TAG):
            run, arrays = self._prepare(args, kwargs)
            return run.lower(carry.read_specs(arrays), *arrays)

    def transform_program(self, transform: _Transform) -> "ReplicatedStep":
        """Returns this step with a transformation, such as `overlap`, inside its `jit`.

        That receives a function of arrays, which constrains them to their shardings.
        """
        return self._replace_transforms((*self._transforms, transform))

    def _replace_transforms(
        self, transforms: tuple[_Transform, ...]
    ) -> "ReplicatedStep":
        step = copy.copy(self)
        step._transforms = transforms
        step._programs = {}
        return step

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
        inputs = []
        for index, (x, role) in enumerate(zip(arrays, program.roles, strict=True)):
            if not self._stacked:
                x = move_replicas(x, self._layout)
            if index in program.state:
                x = carry.fix_counter_type(x)
            inputs.append(_shard(x, role, self._layout))
        return program.run, inputs

    def _build(
        self, num_positional: int, arguments: Sequence[Argument], values: list[Any]
    ) -> _Program:
        layout = self._layout
        shared_args = self._shared_args
        stacked = self._stacked
        is_state = find_state(arguments, values, self._state_args, shared_args, stacked)
        roles = assign_roles(
            arguments, values, is_state, shared_args, layout.size, stacked
        )
        inputs, _ = trees.partition(values)
        shapes = {i: x.shape for i, x in enumerate(inputs) if roles[i] == Role.BATCH}
        for earlier in self._programs.values():
            _check_not_fed_back(earlier.batch_shapes, shapes)
        state, donated = self._list_state(arguments, values, is_state)
        call = self._flatten_call(num_positional, arguments, values, is_state)

        def returns_only_state(outputs: Any) -> bool:
            matches = carry.match_state(state, outputs)
            results = enumerate(jax.tree.leaves(outputs))
            return all(i in matches or not x.ndim for i, x in results)

        step = mapping.FlatStep(
            call=functools.partial(call, TAG),
            probe=functools.partial(call, None),
            roles=roles,
            returns_only_state=returns_only_state,
        )
        map_over_replicas = mapping.map_stacked if stacked else mapping.map_unstacked
        donate = [i for i in donated if roles[i] != Role.KEY]
        run = self._jit(map_over_replicas(step, layout), state, donate)
        return _Program(run, roles, state.keys(), shapes)

    def _flatten_call(
        self,
        num_positional: int,
        arguments: Sequence[Argument],
        values: list[Any],
        is_state: Sequence[bool],
    ) -> Callable[..., Any]:
        """Returns the step as a function of NNX's tag and the arguments' arrays."""
        _, skeleton = trees.partition(values)
        mutable = [
            s and trees.has_modules(v) for s, v in zip(is_state, values, strict=True)
        ]

        def call(tag: str | None, *arrays: Any) -> Any:
            values = trees.merge_modules(skeleton.fill(arrays), tag, inner=True)
            values = [v.value if isinstance(v, trees.Static) else v for v in values]
            names = [str(argument) for argument in arguments[num_positional:]]
            kwargs = dict(zip(names, values[num_positional:], strict=True))
            result = self._step(*values[:num_positional], **kwargs)
            mutated = [v for v, flag in zip(values, mutable, strict=True) if flag]
            outputs = trees.split_modules((mutated, result), tag)
            if not self._signature.static_numbers:
                outputs = numbers_to_arrays(outputs, keep_bools=True)
            return trees.freeze_constants(outputs)

        return call

    def _jit(
        self,
        mapped: Callable[..., Any],
        state: dict[int, trees.ArrayLeaf],
        donate: Sequence[int],
    ) -> Any:
        """Returns `_Program.run` for the step of all replicas."""
        layout = self._layout

        def run(specs: Sequence[carry.Spec], *arrays: Any) -> Any:
            program = mapped
            if self._transforms and layout.mesh is not None:
                program = carry.constrain_inputs(program, specs, layout.mesh)
            for transform in self._transforms:
                program = transform(program)
            outputs = program(*arrays)
            if layout.mesh is None:
                return outputs
            return carry.keep_shardings(outputs, state, specs, layout.mesh, layout.axis)

        # Profiles and reports of recompilation then name the user's function.
        run.__name__ = getattr(self._step, "__name__", "step")
        return jax.jit(run, static_argnums=0, donate_argnums=[1 + i for i in donate])

    def _list_state(
        self, arguments: Sequence[Argument], values: list[Any], is_state: Sequence[bool]
    ) -> tuple[dict[int, trees.ArrayLeaf], list[int]]:
        """Returns the state's abstract arrays by index, and which are donated."""
        state = {}
        donated = []
        start = 0
        for argument, value, flag in zip(arguments, values, is_state, strict=True):
            leaves = dict(enumerate(trees.list_arrays(value), start))
            start += len(leaves)
            if not flag:
                continue
            for index, leaf in leaves.items():
                dtype = jax.typeof(leaf.value).dtype
                abstract = jax.ShapeDtypeStruct(leaf.value.shape, dtype)
                state[index] = leaf._replace(value=abstract)
            if argument.is_in(self._signature.donated):
                donated += leaves
        return state, donated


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


def _is_traced(tree: Any) -> bool:
    return any(isinstance(x, Tracer) for x in jax.tree.leaves(tree))


def _as_tuple(selection: Collection[int | str]) -> tuple[int | str, ...]:
    return (selection,) if isinstance(selection, int | str) else tuple(selection)


def _shard(x: Any, role: Role, layout: Layout) -> Any:
    """Puts an input on the mesh, if it is not there already."""
    _, axis, mesh = layout
    if mesh is None:
        return x
    spec = get_spec(x)
    if role == Role.BATCH and len(x) % layout.size == 0:  # else the step pads it
        spec = get_batch_spec(x, mesh, axis)
    elif role == Role.STACKED:
        spec = (axis, *spec[1:])
    return put(x, mesh, normalize_spec(spec, x.ndim, mesh))
