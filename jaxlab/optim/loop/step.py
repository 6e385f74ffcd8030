"""Turns an ordinary training step into a compiled step of all replicas."""

import copy
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.core import Tracer
from jax.sharding import Mesh

from jaxlab.optim.loop import (
    batch_norm,
    callbacks,
    carry,
    diagnosis,
    dispatch,
    mapping,
    own_data,
    trees,
)
from jaxlab.optim.loop.arguments import (
    Argument,
    Form,
    Role,
    assign_roles,
    check_unambiguous,
    find_form,
    find_state,
    inspect_step,
    name_batch,
)
from jaxlab.optim.loop.integers import Integers
from jaxlab.optim.loop.layout import (
    Layout,
    get_batch_spec,
    get_spec,
    make_layout,
    normalize_spec,
    put,
)
from jaxlab.optim.loop.merging import merge_state
from jaxlab.optim.loop.state import stack_state
from jaxlab.optim.replicas import (
    check_drift_order,
    clear_unsent,
    is_array,
    may_drift,
    numbers_to_arrays,
)
from jaxlab.system.logs import get_logger
from jaxlab.system.replicas import Replicas, unbox

logger = get_logger(__name__)
TAG = "jaxlab.optim.replicate_step"
_Transform = Callable[[Callable[..., Any]], Callable[..., Any]]


def replicate_step(
    step: Callable[..., Any],
    replicas: int | Mesh,
    *,
    state_args: Collection[int | str] | None = None,
    shared_args: Collection[int | str] = (),
    axis_name: str = "replica",
    sync_batch_norm: bool = True,
) -> ReplicatedStep:
    """Returns a compiled step that runs `step` on every replica, with its signature.

    `step` is written for one model, and its optimizer is `compressed_gossip`, `noloco`
    or `diloco`. Call the result with one model's state, and then with what it returns.
    In its results, and in NNX objects that it updates, each array has become
    `Replicas`. `merge_replicas` and `select_replica` turn those into one model.

    If `step` is under `jax.jit`, `nnx.jit` or `equinox.filter_jit`, its static
    arguments stay static and its donated state stays donated. Each replica receives:

    - its own state: the parameters, the optimizer's state, other arguments before it,
      all NNX objects, and all `Replicas`;
    - its own version of any PRNG key;
    - its share of the leading axis of all other arrays, which are the global batch. If
      that does not divide evenly, its first examples are repeated, with a warning,
      and `sum()` of that call's results is refused;
    - scalars, and leaves that are not arrays, unchanged. Without a `jit`, a Python
      integer stays one. If it changes between calls, it is traced where `step` allows.

    List tables, such as class weights, in `shared_args`. A call that would divide an
    array which the step indexes or samples is rejected. So is the second call, if an
    argument that is not divided might be the batch.

    The step logs a warning if a replica is ruined, if the replicas' counters drift
    apart, or if it all-reduces its gradient. Given a state from `replicate_state`, it
    returns bare arrays with a leading replica axis, and the batch must divide evenly.

    Args:
        step: the training step.
        replicas: a mesh with the axis `axis_name`, or a number of replicas, which
            divide all devices among them. With too few devices, they share one.
        state_args: positions or names of the state arguments, if not the leading ones.
        shared_args: positions or names of read-only arguments that every replica
            receives unchanged, such as frozen weights and tables.
        axis_name: as passed to `noloco`.
        sync_batch_norm: whether BatchNorm averages its statistics over the replicas, if
            the optimizer corrects for their own data. Each layer then waits for two
            small all-reduces a step. Pass False for shuffled data on a slow link.

    Returns:
        The step. Its method `lower` is that of a jitted function, and
        `replicate(state)` returns one model's state in the form of the step's results.

    Raises:
        ValueError: when the step is called without the state of such an optimizer, with
            arrays whose role is ambiguous, or with labels that differ by replica where
            nothing corrects for that.

    Examples:
        >>> import jax, jax.numpy as jnp, optax
        >>> from jaxlab.optim import merge_replicas, noloco, replicate_step
        >>> tx, w = noloco(optax.sgd(0.5), axis_size=2), jnp.ones(3)
        >>> def step(w, state, x):
        ...     loss, grads = jax.value_and_grad(lambda w: jnp.mean(x @ w))(w)
        ...     updates, state = tx.update(grads, state, w)
        ...     return optax.apply_updates(w, updates), state, loss
        >>> w, state, loss = replicate_step(step, 2)(w, tx.init(w), jnp.ones((8, 3)))
        >>> float(loss), merge_replicas(w).tolist()
        (3.0, [0.5, 0.5, 0.5])
    """
    layout = make_layout(replicas, axis_name)
    return ReplicatedStep(step, layout, state_args, shared_args, sync_batch_norm)


class Call(NamedTuple):
    """The arguments of a call, with NNX objects as pure trees."""

    num_positional: int
    arguments: tuple[Argument, ...]
    values: list[Any]


class _Program(NamedTuple):
    """The step of all replicas, for one structure and shape of the arguments."""

    run: Any
    """Jitted function of the arrays' partition specs, and the arguments' arrays. It
    returns the results' arrays, their `_Structure`, and a `diagnosis.Status`."""
    roles: list[Role]
    state: Collection[int]
    """Indices of the state's arrays among all arrays."""
    batch_shapes: dict[int, tuple[int, ...]]
    """Shapes of the batch's arrays, by their index among all arrays."""
    watched: dict[int, str]
    """The names of the batch's arrays by index, unless drift is corrected."""


class _Structure(NamedTuple):
    """The results of a program, without their arrays."""

    skeleton: trees.Skeleton
    is_boxed: tuple[bool, ...]
    """For each array, whether it is returned in `Replicas`."""
    has_modules: bool
    is_padded: bool
    """Whether some examples were used twice."""


class _LastCall(NamedTuple):
    """The cached parts of a call, for the next with the same kinds of arguments."""

    shortcut: dispatch.Shortcut
    run: Any
    specs: trees.Static
    has_modules: bool


class ReplicatedStep:
    """The result of `replicate_step`."""

    def __init__(
        self,
        step: Callable[..., Any],
        layout: Layout,
        state_args: Collection[int | str] | None,
        shared_args: Collection[int | str],
        sync_batch_norm: bool = True,
    ):
        functools.update_wrapper(self, step, updated=())
        self.layout = layout
        self._signature = inspect_step(step)
        self._state_args = None if state_args is None else _as_tuple(state_args)
        self._shared_args = _as_tuple(shared_args)
        self._sync_batch_norm = sync_batch_norm
        self._transforms: tuple[_Transform, ...] = ()
        self._programs: dict[Any, _Program] = {}
        self._integers = Integers()
        self._last: _LastCall | None = None
        self._watcher = diagnosis.Watcher()
        self._label_watcher = own_data.LabelWatcher(layout.size)
        self._watched: dict[int, str] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Runs the step on every replica."""
        if self._transforms and _is_traced((args, kwargs)):
            # No sharding is visible, but a transformation may find annotations.
            step = self._replace_transforms(())
            for transform in self._transforms:
                step = transform(functools.partial(step))
            return step(*args, **kwargs)
        with trees.track_modules(TAG):
            run, inputs = self._prepare(args, kwargs)
            if self._label_watcher.is_open:
                self._label_watcher.observe(self._watched, inputs[1:])
            try:
                arrays, structure, status = run(*inputs)
            except Exception as error:  # JAX raises a bare one for some callbacks
                callbacks.explain_error(error)
                raise
            skeleton, is_boxed, has_modules, is_padded = structure.value
            # This is three times as fast as unflattening a tree that has the boxes.
            pairs = zip(arrays, is_boxed, strict=True)
            arrays = [Replicas(x, is_padded) if flag else x for x, flag in pairs]
            outputs = skeleton.fill(arrays)
            if has_modules:
                outputs = trees.merge_modules(outputs, TAG, inner=False)
        self._watcher.observe(status)
        return outputs[1]

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """Lowers the step, to inspect its collectives and memory as with `jax.jit`."""
        with trees.track_modules(TAG):
            run, inputs = self._prepare(args, kwargs)
            return run.lower(*inputs)

    def replicate[Tree](self, state: Tree) -> Tree:
        """Returns one model's state as the step's results have it, with `Replicas`.

        Use it for the target of a checkpoint library, or the carry of a `lax.scan`. If
        the state has `Replicas` already, all replicas get their mean.
        """
        return trees.merge_modules(self._replicate(trees.split_modules(state)))

    def _replicate[Tree](self, tree: Tree) -> Tree:
        if any(trees.find_boxed(tree)):
            tree = clear_unsent(merge_state(tree), self.layout.size)
        return trees.box_stacked(stack_state(tree, self.layout))

    def transform_program(self, transform: _Transform) -> ReplicatedStep:
        """Returns this step with a transformation, such as `overlap`, inside its `jit`.

        That receives a function of arrays, which constrains them to their shardings.
        """
        return self._replace_transforms((*self._transforms, transform))

    def _replace_transforms(self, transforms: tuple[_Transform, ...]) -> ReplicatedStep:
        step = copy.copy(self)
        step._transforms = transforms
        step._programs = {}
        step._last = None
        return step

    def _prepare(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[Any, list[Any]]:
        """Returns the jitted function for these arguments, and its inputs."""
        arguments = self._signature.label(len(args), kwargs)
        values = [
            trees.Static(value) if argument.is_in(self._signature.static) else value
            for argument, value in zip(
                arguments, (*args, *kwargs.values()), strict=True
            )
        ]
        last = self._last
        labels = trees.Static((len(args), arguments))
        # A search for NNX objects costs as much as the rest of a call. Without it, any
        # that have been added give another structure, and so do not match.
        is_searched = last is None or last.has_modules
        if is_searched:
            values = trees.split_modules(values, TAG)
        if last is not None:
            inputs = last.shortcut.match((labels, values))
            if inputs is not None:
                return last.run, [last.specs, *inputs]
        if not is_searched:
            values = trees.split_modules(values, TAG)

        call = Call(len(args), arguments, values)
        replicated = self._replicate_arguments(call)
        converted = self._convert_numbers(replicated)
        program, converters, inputs = self._bind(call._replace(values=converted))
        specs = trees.Static(carry.read_specs(inputs))
        self._watched = program.watched
        if replicated is call and not _is_traced(inputs):
            shortcut = dispatch.record_shortcut(
                (labels, values), converted, inputs, converters
            )
            has_modules = trees.has_modules(values)
            self._last = _LastCall(shortcut, program.run, specs, has_modules)
        return program.run, [specs, *inputs]

    def _convert_numbers(self, call: Call) -> list[Any]:
        """Returns the arguments with arrays in place of the numbers that are traced."""
        if self._signature.static_numbers:
            return call.values
        if self._signature.is_jitted:
            return numbers_to_arrays(call.values, _is_bool)
        return self._integers.convert(
            call.values, lambda values: self._can_trace(call._replace(values=values))
        )

    def _can_trace(self, call: Call) -> bool:
        try:
            program, _, inputs = self._bind(call)
            program.run.trace(trees.Static(carry.read_specs(inputs)), *inputs)
        except Exception:  # code that expects an integer can raise anything
            return False
        return True

    def _bind(self, call: Call) -> tuple[_Program, list[Any], list[Any]]:
        """Returns a call's program, the converters of its arrays, and its inputs."""
        program = self._find_program(call)
        converters = [
            functools.partial(self._convert, role, index in program.state)
            for index, role in enumerate(program.roles)
        ]
        arrays, _ = trees.partition(call.values)
        inputs = [f(x) for f, x in zip(converters, arrays, strict=True)]
        return program, converters, inputs

    def _replicate_arguments(self, call: Call) -> Call:
        """Converts the call's state to `Replicas`, unless it is replicated already."""
        form, count = find_form(call.values)
        size = self.layout.size
        if form == Form.STACKED or (form == Form.REPLICAS and count == size):
            return call
        is_state = self._find_state(call, form)
        state = {i: x for i, x in enumerate(call.values) if is_state[i]}
        if form == Form.REPLICAS:
            logger.warning(
                f"the state has {count} replicas and the step {size}, so all continue "
                "from their mean"
            )
            # Another step may have made that change already, as for its gradients.
            state = {i: x for i, x in state.items() if not _has_replicas(x, size)}
        # Gossip sends only changes, so replicas with a new optimizer must start equal.
        state = self._replicate(state)
        return call._replace(
            values=[state.get(i, x) for i, x in enumerate(call.values)]
        )

    def _find_state(self, call: Call, form: Form) -> tuple[bool, ...]:
        return find_state(
            call.arguments, call.values, self._state_args, self._shared_args, form
        )

    def _find_program(self, call: Call) -> _Program:
        arrays, skeleton = trees.partition(call.values)
        types = [(x.shape, x.dtype) for x in arrays]
        key = call.num_positional, call.arguments, skeleton, *types
        try:
            program = self._programs.get(key)
        except TypeError as error:
            raise ValueError(
                f"an argument of the step is neither an array nor hashable ({error}): "
                "convert it, or bind it to the step with functools.partial"
            ) from None
        if program is None:
            program = self._programs[key] = self._build(call)
        return program

    def _convert(self, role: Role, is_state: bool, x: Any) -> Any:
        """Puts an input on the mesh, if it is not there already."""
        size, axis, mesh = self.layout
        x = x if is_array(x) else jnp.asarray(x)
        if is_state:
            x = carry.fix_counter_type(x)
        if mesh is None:
            return x
        spec = get_spec(x)
        if role == Role.BATCH and len(x) % size == 0:  # else the step pads it
            spec = get_batch_spec(x, mesh, axis)
        elif role == Role.STACKED:
            spec = (axis, *spec[1:])
        return put(x, mesh, normalize_spec(spec, x.ndim, mesh))

    def _build(self, call: Call) -> _Program:
        _, arguments, values = call
        form, _ = find_form(values)
        is_state = self._find_state(call, form)
        roles = assign_roles(
            arguments, values, is_state, self._shared_args, self.layout.size, form
        )
        inputs, _ = trees.partition(values)
        batch = name_batch(arguments, values, roles)
        if self._state_args is None and form == Form.REPLICAS:
            check_unambiguous(arguments, values, is_state, batch.values())
        shapes = {i: inputs[i].shape for i in batch}
        for earlier in self._programs.values():
            _check_not_fed_back(earlier.batch_shapes, shapes)
        state, donated = self._list_state(arguments, values, is_state)
        flat_call = self._flatten_call(call, is_state)
        step = mapping.FlatStep(flat_call, roles, batch)
        mapped = mapping.map_stacked(step, self.layout)
        donate = [i for i in donated if roles[i] != Role.KEY]
        is_padded = any(shape[0] % self.layout.size for shape in shapes.values())
        run = self._jit(mapped, state, donate, form, is_padded)
        check_drift_order(values)
        watched = batch if may_drift(values) or not self._sync_batch_norm else {}
        return _Program(run, roles, state.keys(), shapes, watched)

    def _flatten_call(self, call: Call, is_state: Sequence[bool]) -> Callable[..., Any]:
        """Returns the step as a function of the arguments' arrays."""
        num_positional, arguments, values = call
        _, skeleton = trees.partition(unbox(values))
        mutable = [
            s and trees.has_modules(v) for s, v in zip(is_state, values, strict=True)
        ]
        is_synchronized = self._sync_batch_norm and not may_drift(values)

        def call_step(*arrays: Any) -> Any:
            values = trees.merge_modules(skeleton.fill(arrays), TAG, inner=True)
            values = [v.value if isinstance(v, trees.Static) else v for v in values]
            names = [str(argument) for argument in arguments[num_positional:]]
            kwargs = dict(zip(names, values[num_positional:], strict=True))
            function = self._signature.function
            args = values[:num_positional]
            if is_synchronized:
                axis = self.layout.axis
                result = batch_norm.call_synchronized(function, args, kwargs, axis)
            else:
                result = function(*args, **kwargs)
            mutated = [v for v, flag in zip(values, mutable, strict=True) if flag]
            outputs = trees.split_modules((mutated, result), TAG)
            if not self._signature.static_numbers:
                outputs = numbers_to_arrays(outputs, _is_bool)
            return trees.partition(outputs)

        return call_step

    def _jit(
        self,
        mapped: Callable[..., Any],
        state: dict[int, trees.ArrayLeaf],
        donate: Sequence[int],
        form: Form,
        is_padded: bool,
    ) -> Any:
        """Returns `_Program.run` for the step of all replicas."""
        _, axis, mesh = self.layout

        def run(specs: trees.Static, *arrays: Any) -> Any:
            program = mapped
            if self._transforms and mesh is not None:
                program = carry.constrain_inputs(program, specs.value, mesh)
            for transform in self._transforms:
                program = transform(program)
            outputs, status = trees.join(*program(*arrays))
            if mesh is not None:
                outputs = carry.keep_shardings(outputs, state, specs.value, mesh, axis)
            boxed = trees.box_stacked(outputs) if form == Form.REPLICAS else outputs
            is_boxed = tuple(trees.find_boxed(boxed))
            results, skeleton = trees.partition(outputs)
            has_modules = trees.has_modules(outputs)
            structure = _Structure(skeleton, is_boxed, has_modules, is_padded)
            return results, trees.Static(structure), status

        # Profiles and reports of recompilation then name the user's function.
        run.__name__ = getattr(self, "__name__", "step")
        return jax.jit(
            run,
            donate_argnums=[1 + i for i in donate],
            compiler_options=self._signature.compiler_options,
        )

    def _list_state(
        self, arguments: Sequence[Argument], values: list[Any], is_state: Sequence[bool]
    ) -> tuple[dict[int, trees.ArrayLeaf], list[int]]:
        """Returns the state's abstract arrays by index, and which are donated."""
        state = {}
        donated = []
        start = 0
        for argument, value, flag in zip(arguments, values, is_state, strict=True):
            leaves = dict(enumerate(trees.list_arrays(unbox(value)), start))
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
    """Raises ValueError if an argument that was divided as a batch is really state.

    If state of the shape (replicas, ...) is mistaken for a batch, each replica receives
    one example, with a leading axis of length 1. The step returns it with that axis, so
    the next call passes the shape (replicas, 1, ...).

    `earlier` and `shapes` are the shapes of the batch's arrays in an earlier call and
    in this call, by their index among all arrays.
    """
    for index, (size, *rest) in earlier.items():
        if shapes.get(index) == (size, 1, *rest):
            raise ValueError(
                f"an argument grew from shape {earlier[index]} to {shapes[index]}, so "
                "it is state that was split as a batch: list it in state_args"
            )


def _has_replicas(tree: Any, count: int) -> bool:
    """Returns whether a tree has `Replicas` of this number."""
    leaves = jax.tree.leaves(tree, is_leaf=lambda x: isinstance(x, Replicas))
    return any(isinstance(x, Replicas) and len(x.stacked) == count for x in leaves)


def _is_bool(path: jax.tree_util.KeyPath, x: object) -> bool:
    return isinstance(x, bool)


def _is_traced(tree: Any) -> bool:
    return any(isinstance(x, Tracer) for x in jax.tree.leaves(tree))


def _as_tuple(selection: Collection[int | str]) -> tuple[int | str, ...]:
    return (selection,) if isinstance(selection, int | str) else tuple(selection)
