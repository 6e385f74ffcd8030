"""A fast path for calling a replicated step with the same kinds of arguments again.

An ordinary call inspects each argument, to turn it into inputs of the compiled program.
A `Shortcut` caches the outcome. A later call reuses it if the tree structure, shapes,
dtypes, shardings and static values are the same, and then costs little more than a call
of a plain `jit`.
"""

import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax

from jaxlab.optim.replicas import is_array
from jaxlab.system.replicas import is_boxed

_get_stacked = operator.attrgetter("stacked")
# A program's results share these objects from call to call, so they compare quickly.
_describe_array = operator.attrgetter("aval", "sharding")


class Shortcut(NamedTuple):
    """The mapping from the leaves of a call's arguments to its program's inputs.

    `Replicas` count as leaves, and their arrays are appended to the list of leaves. All
    positions refer to that list.
    """

    treedef: Any
    boxed: list[int]
    """The positions of the `Replicas`."""
    ready: list[int]
    """The arrays that were on the mesh, and became inputs as they were."""
    ready_types: list[tuple[Any, ...]]
    other_types: dict[int, tuple[bool, tuple[Any, ...]]]
    """For each other leaf, whether it became an input, and its description."""
    inputs: list[int]
    converters: dict[int, Callable[[Any], Any]]
    """The functions that put the other inputs on the mesh, by index of the input."""

    def match(self, values: Any) -> list[Any] | None:
        """Returns the program's inputs, or None if the arguments differ in kind."""
        try:
            leaves = self.treedef.flatten_up_to(values)
            select = leaves.__getitem__
            leaves += list(map(_get_stacked, map(select, self.boxed)))
            types = list(map(_describe_array, map(select, self.ready)))
        except ValueError, AttributeError:  # another structure, or kind of leaf
            return None
        if types != self.ready_types:
            return None
        for position, (is_input, expected) in self.other_types.items():
            if _describe_other(leaves[position], is_input) != expected:
                return None
        inputs = list(map(select, self.inputs))
        for index, convert in self.converters.items():
            inputs[index] = convert(inputs[index])
        return inputs


def record_shortcut(
    values: Any,
    converted: Any,
    inputs: Sequence[Any],
    converters: Sequence[Callable[[Any], Any]],
) -> Shortcut:
    """Records how a call's arguments became program inputs, for later calls to reuse.

    Args:
        values: the call's arguments.
        converted: the same leaves, with arrays in place of the numbers that are traced.
        inputs: the program's inputs, one for each array in `converted`.
        converters: for each input, the function that puts its argument on the mesh.
    """
    leaves, treedef = jax.tree.flatten(values, is_leaf=is_boxed)
    boxed = []
    positions = []
    for position, x in enumerate(jax.tree.leaves(converted, is_leaf=is_boxed)):
        if is_boxed(x):
            boxed.append(position)
            positions.append(len(leaves))
            leaves.append(leaves[position].stacked)
        elif is_array(x):
            positions.append(position)
    ready = []
    needed = {}
    for index, (position, x) in enumerate(zip(positions, inputs, strict=True)):
        if leaves[position] is x and isinstance(x, jax.Array):
            ready.append(position)
        else:
            needed[index] = converters[index]
    is_input = set(positions).__contains__
    other_types = {
        i: (is_input(i), _describe_other(leaves[i], is_input(i)))
        for i in set(range(len(leaves))) - {*boxed, *ready}
    }
    types = [_describe_array(leaves[position]) for position in ready]
    return Shortcut(treedef, boxed, ready, types, other_types, positions, needed)


def _describe_other(x: Any, is_input: bool) -> tuple[Any, ...]:
    """Returns all that the program and the converter of a leaf depend on."""
    if is_array(x):
        return type(x), x.shape, x.dtype, getattr(x, "sharding", None)
    return (type(x),) if is_input else (type(x), x)
