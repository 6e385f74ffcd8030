"""Decides what each replica receives of each argument of a step."""

import enum
import inspect
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxlab.optim.keys import is_raw_key, is_typed_key
from jaxlab.optim.loop import trees
from jaxlab.optim.loop._compat import is_jitted, read_jit_options
from jaxlab.optim.replicas import get_exchanged, get_field, is_array, list_outer_states
from jaxlab.system.replicas import is_boxed

Selection = Collection[int | str]
"""Arguments, by position or name."""


class Role(enum.Enum):
    """The part of an array that a replica receives."""

    STACKED = "its entry along the leading axis"
    BATCH = "its share of the examples"
    KEY = "a PRNG key derived from it"
    SHARED = "all of it"


class Argument(NamedTuple):
    """The position and the name of an argument, as far as they are known."""

    position: int | None
    name: str | None

    def is_in(self, selection: Selection) -> bool:
        """Returns whether the argument is selected."""
        return self.position in selection or self.name in selection

    def __str__(self) -> str:
        return self.name or str(self.position)


class Signature(NamedTuple):
    """A step's parameters, and the options of the `jit` that it is wrapped in."""

    function: Callable[..., Any]
    """The step, in a form that may be called inside another `jit`."""
    names: tuple[str, ...]
    """Names of the positional parameters."""
    static: Selection
    donated: Selection
    static_numbers: bool
    """Whether Python numbers are static, as under `equinox.filter_jit`."""
    compiler_options: dict[str, Any] | None = None
    is_jitted: bool = True

    def label(self, count: int, keywords: Collection[str]) -> tuple[Argument, ...]:
        """Identifies `count` positional arguments, and then the keyword arguments."""
        names = dict(enumerate(self.names))
        positions = {name: i for i, name in names.items()}
        return (
            *(Argument(i, names.get(i)) for i in range(count)),
            *(Argument(positions.get(name), name) for name in keywords),
        )


def inspect_step(step: Callable[..., Any]) -> Signature:
    """Returns a function's signature, also under JAX's, NNX's or Equinox's `jit`.

    JAX ignores the donation of a nested `jit`, so the outer one must repeat it.
    """
    names = _positional_names(step)
    if hasattr(step, "donate_rest"):  # Equinox's `filter_jit`
        donated: list[int | str] = []
        if getattr(step, "donate_first", False):
            donated.append(0)
        if getattr(step, "donate_rest", False):
            donated += range(1, len(names))
        return Signature(step, names, (), tuple(donated), static_numbers=True)

    function, static, donated_args, compiler_options = read_jit_options(step)
    # A negative position counts from the end.
    static = [x + len(names) if isinstance(x, int) and x < 0 else x for x in static]
    return Signature(
        function, names, static, donated_args, False, compiler_options, is_jitted(step)
    )


def _positional_names(step: Callable[..., Any]) -> tuple[str, ...]:
    try:
        parameters = inspect.signature(step).parameters.values()
    except ValueError:  # some callables have no signature
        return ()
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return tuple(parameter.name for parameter in parameters if parameter.kind in kinds)


class Form(enum.Enum):
    """The form of the optimizer's state in a call, which the results follow."""

    PLAIN = "one model's state"
    REPLICAS = "the results of a step that has received a plain state"
    STACKED = "a result of `replicate_state`"


def find_form(values: Sequence[Any]) -> tuple[Form, int]:
    """Returns the form of a call's optimizer state, and its number of replicas."""
    states = list_outer_states(values)
    if not states:
        return Form.PLAIN, 1  # `find_state` gives the remedy
    field = get_field(states[0], "replica_std")
    (replica_std,) = jax.tree.leaves(field)
    if any(trees.find_boxed(field)):
        return Form.REPLICAS, len(replica_std)
    return (Form.STACKED, len(replica_std)) if np.ndim(replica_std) else (Form.PLAIN, 1)


def find_state(
    arguments: Sequence[Argument],
    values: Sequence[Any],
    state_args: Selection | None,
    shared_args: Selection,
    form: Form,
) -> tuple[bool, ...]:
    """Returns whether each argument is state; see `replicate_step` for the rule."""
    for option, selection in ("state_args", state_args), ("shared_args", shared_args):
        for item in selection or ():
            if not any(argument.is_in((item,)) for argument in arguments):
                raise ValueError(
                    f"{option} has {item!r}, but the step was called with the "
                    f"arguments {', '.join(map(str, arguments))}: list only those"
                )
    optimizers = [
        argument
        for argument, value in zip(arguments, values, strict=True)
        if any(leaf.shared for leaf in trees.list_arrays(value))
    ]
    if not optimizers:
        raise ValueError(
            "no argument of the step holds the state of noloco, so replicas would "
            "never exchange: use noloco(tx, axis_size=...) or compressed_gossip as the "
            "optimizer, with optax.apply_if_finite inside it"
        )
    leading = range(max(argument.position or 0 for argument in optimizers))
    if state_args is None and form == Form.STACKED:
        state_args = leading
    elif state_args is None:
        state_args = _infer_state(arguments, values, leading, shared_args)

    def is_state(argument: Argument, value: Any) -> bool:
        if argument in optimizers or any(trees.find_boxed(value)):
            return True
        if argument.is_in(shared_args):
            return False
        return argument.is_in(state_args) or trees.has_modules(value)

    return tuple(is_state(*pair) for pair in zip(arguments, values, strict=True))


def _infer_state(
    arguments: Sequence[Argument],
    values: Sequence[Any],
    leading: range,
    shared_args: Selection,
) -> Selection:
    """Guesses which arguments of a step are state; returns their names or positions.

    The batch is taken to be the arguments after the optimizer's state that have
    examples, and that hold neither a model nor a shared argument. If there are none, it
    is such arguments before the optimizer's state. The state is all models, and the
    other arguments at the positions `leading`, which precede the optimizer's state.

    A step need not follow this convention. `tables.check_batch` and `check_unambiguous`
    detect a wrong guess.
    """
    param_shapes = _count_param_shapes(values)

    def is_model(argument: Argument, value: Any) -> bool:
        """Returns whether it holds parameters, or a copy such as their average."""
        if _is_known_state(value):
            return True
        if param_shapes.total() == 1 and argument.position not in leading:
            return False  # a batch might have that shape too
        return param_shapes <= _count_shapes(value)

    models = []
    candidates = []
    for argument, value in zip(arguments, values, strict=True):
        if is_model(argument, value):
            models.append(argument)
        elif not argument.is_in(shared_args) and _has_examples(value):
            candidates.append(argument)
    batch = [x for x in candidates if x.position not in leading] or candidates
    state = [x for x in arguments if x in models or x.position in leading]
    return [x.name or x.position or 0 for x in state if x not in batch]


def check_unambiguous(
    arguments: Sequence[Argument],
    values: Sequence[Any],
    is_state: Sequence[bool],
    batch: Collection[str],
) -> None:
    """Raises ValueError for an argument that was taken for state, but may be a batch.

    Real state comes back from the step as `Replicas`, and is passed as such in the
    second call. An argument that is still plain then is either a constant, which is
    harmless, or a batch that every replica would train on in full.

    Args:
        arguments: the position and name of each argument.
        values: the value of each argument.
        is_state: whether each argument was inferred to be state.
        batch: the names of the arrays that are divided among the replicas.
    """
    param_shapes = _count_param_shapes(values)
    names = []
    for argument, value, state in zip(arguments, values, is_state, strict=True):
        if not state or _is_known_state(value) or not _has_examples(value):
            continue
        is_model_copy = bool(batch) and param_shapes <= _count_shapes(value)
        if not is_model_copy:
            names.append(str(argument))
    if names:
        divided = ", ".join(batch) or "nothing"
        raise ValueError(
            f"the batch is ambiguous: the replicas divide {divided}, and each "
            f"receives all of {', '.join(names)}. List all arguments that are not "
            "the batch in state_args, or in shared_args if they are read-only"
        )


def name_batch(
    arguments: Sequence[Argument], values: Sequence[Any], roles: Sequence[Role]
) -> dict[int, str]:
    """Returns the names of the batch's arrays, by their index among all arrays."""
    names = [
        f"{argument}{jax.tree_util.keystr(path)}"
        for argument, value in zip(arguments, values, strict=True)
        for path, x in jax.tree.leaves_with_path(value)
        if is_array(x)
    ]
    return {i: name for i, name in enumerate(names) if roles[i] == Role.BATCH}


def _is_known_state(value: Any) -> bool:
    """Returns whether an argument is state by its type."""
    has_replicas = any(trees.find_boxed(value))
    return has_replicas or trees.has_modules(value) or bool(list_outer_states(value))


def _count_param_shapes(values: Sequence[Any]) -> Counter[tuple[int, ...]]:
    exchanged = jax.tree.leaves(get_exchanged(list_outer_states(values)[0]), is_boxed)
    return Counter(x.stacked.shape[1:] if is_boxed(x) else x.shape for x in exchanged)


def _count_shapes(value: Any) -> Counter[tuple[int, ...]]:
    return Counter(x.shape for x in trees.partition(value)[0])


def _has_examples(value: Any) -> bool:
    arrays = trees.partition(value)[0]
    return any(x.ndim and not (is_typed_key(x) or is_raw_key(x)) for x in arrays)


def assign_roles(
    arguments: Sequence[Argument],
    values: Sequence[Any],
    is_state: Sequence[bool],
    shared_args: Selection,
    replicas: int,
    form: Form,
) -> list[Role]:
    """Returns the role of each array in `values`, and checks its shape."""
    stacked = form == Form.STACKED
    leaves = [trees.list_arrays(value) for value in values]
    inputs = [
        (argument, leaf.value)
        for argument, own, state in zip(arguments, leaves, is_state, strict=True)
        if not state and not argument.is_in(shared_args)
        for leaf in own
    ]
    batch_size = _find_batch_size(inputs, replicas, stacked)
    roles = []
    boxed = iter(trees.find_boxed(values))
    for argument, own, state in zip(arguments, leaves, is_state, strict=True):
        for leaf in own:
            if next(boxed) or state and stacked:
                roles.append(_assign_state_role(argument, leaf, replicas))
            elif state:
                roles.append(_assign_plain_role(leaf))
            elif argument.is_in(shared_args):
                roles.append(Role.SHARED)
            else:
                roles.append(_assign_role(argument, leaf.value, batch_size, replicas))
    return roles


def _find_batch_size(
    inputs: list[tuple[Argument, Any]], replicas: int, stacked: bool
) -> int | None:
    """Returns the leading size that all arrays but scalars and keys must have."""
    sizes = {
        x.shape[0]: argument
        for argument, x in inputs
        if x.ndim and not (is_typed_key(x) or is_raw_key(x))
        if not (is_raw_key(x, 1) and len(x) == replicas)
    }
    if len(sizes) > 1:
        listed = ", ".join(f"{size} in argument {a}" for size, a in sizes.items())
        raise ValueError(
            f"the batch has several leading sizes ({listed}): list arguments that are "
            "state in state_args, and those that every replica needs in "
            "full in shared_args"
        )
    for size, argument in sizes.items():
        if size % replicas and stacked:
            raise ValueError(
                f"argument {argument} has {size} examples, which {replicas} replicas "
                "cannot share equally: pad or drop the batch, or list the argument in "
                "shared_args if it is not one"
            )
    return next(iter(sizes), None)


def _assign_state_role(
    argument: Argument, leaf: trees.ArrayLeaf, replicas: int
) -> Role:
    path, x, shared = leaf
    if shared:
        return Role.SHARED
    # Inside a tree, uint32[2] may be a counter of two replicas.
    if is_typed_key(x) and not x.ndim or is_raw_key(x) and not path:
        return Role.KEY
    if not x.ndim:
        return Role.SHARED
    if len(x) != replicas:
        raise ValueError(
            f"argument {argument} has shape {x.shape}{path and f' at {path}'}, without "
            f"a leading axis of {replicas} replicas: pass it through replicate_state, "
            "or replicate nothing; if it is not state, set state_args or shared_args"
        )
    return Role.STACKED


def _assign_plain_role(leaf: trees.ArrayLeaf) -> Role:
    """Returns the role of one model's array in the state, such as a reset metric."""
    is_key = is_typed_key(leaf.value) or is_raw_key(leaf.value)
    return Role.KEY if is_key and not leaf.shared else Role.SHARED


def _assign_role(
    argument: Argument, x: Any, batch_size: int | None, replicas: int
) -> Role:
    if is_raw_key(x):
        if len(x) == batch_size:
            raise ValueError(
                f"argument {argument} has a uint32[{len(x)}] array, which could be a "
                "batch or a PRNG key: cast it to int32, or use jax.random.key"
            )
        return Role.KEY
    if (is_typed_key(x) or is_raw_key(x, 1)) and x.shape[:1] == (replicas,):
        # A key that the step returned, or a key for each of as many examples.
        return Role.STACKED
    if is_typed_key(x) and x.shape[:1] != (batch_size,):
        return Role.KEY
    return Role.BATCH if x.ndim else Role.SHARED
