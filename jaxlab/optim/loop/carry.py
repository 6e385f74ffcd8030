"""Finds the state among a step's results, and keeps its types and shardings stable.

Left to itself, the compiler may shard a result as the exchange's message was. The next
call would then compile again, and so would the user's other functions.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer
from jax.sharding import Mesh

from jaxlab.optim.loop import trees
from jaxlab.optim.loop.layout import get_host_memory, get_spec, make_sharding

Spec = tuple[Any, ...] | None
"""An array's partition spec; None if it is not known."""
_MOMENTS = {"inner", "momentum", "residual", "lag", "unsent", "expected_params"}
"""The fields of an outer optimizer's state whose arrays start as constants."""


def match_state(state: dict[int, trees.ArrayLeaf], outputs: Any) -> dict[int, int]:
    """Finds the results of a step that are new values of its state inputs.

    A result matches an input if it has the same shape and dtype, and its path ends in
    the input's path. Each input is matched at most once.

    Returns:
        A map from the position of each such array in `outputs` to the key of its input
        in `state`.
    """
    waiting: dict[tuple[Any, ...], list[int]] = {}
    for index, (path, x, _) in state.items():
        waiting.setdefault((path, x.shape, x.dtype), []).append(index)
    matches = {}
    for position, (path, x, _) in enumerate(trees.list_arrays(outputs)):
        names = path.split("/")
        for start in range(len(names) + 1):
            if indices := waiting.get(("/".join(names[start:]), x.shape, x.dtype)):
                matches[position] = indices.pop(0)
                break
    return matches


def fix_counter_type(x: Any) -> Any:
    """Gives a counter that began as a Python int the type that a step may give it."""
    if getattr(x, "weak_type", False) and jnp.issubdtype(x.dtype, jnp.integer):
        return jax.lax.convert_element_type(x, x.dtype)
    return x


def read_specs(arrays: Sequence[Any]) -> tuple[Spec, ...]:
    """Returns the partition specs of a step's inputs.

    That of an array in the host's memory is omitted: a constraint would move it.
    """
    return tuple(
        None if isinstance(x, Tracer) or get_host_memory(x) else get_spec(x)
        for x in arrays
    )


def constrain_inputs(
    function: Callable[..., Any], specs: Sequence[Spec], mesh: Mesh
) -> Callable[..., Any]:
    """Returns a function whose jaxpr shows the automatic shardings of its inputs."""

    def constrain(x: Any, spec: Spec) -> Any:
        if spec is None or mesh.explicit_axes:
            return x
        return jax.lax.with_sharding_constraint(x, make_sharding(mesh, spec))

    return lambda *arrays: function(*map(constrain, arrays, specs, strict=True))


def keep_shardings(
    outputs: Any,
    state: dict[int, trees.ArrayLeaf],
    specs: Sequence[Spec],
    mesh: Mesh,
    axis: str,
) -> Any:
    """Constrains the state among the results to the specs of the inputs."""
    if mesh.explicit_axes:  # the types decide
        return outputs

    def is_sharded(index: int) -> bool:
        return bool({*jax.tree.leaves(specs[index])} - {axis})

    # A jitted `init` leaves all moments unsharded. As under `jit`, they may then follow
    # their weights, at the price of a second compilation.
    moments = {i for i in state if not _MOMENTS.isdisjoint(state[i].path.split("/"))}
    sharded_shapes = {state[i].value.shape for i in state if is_sharded(i)}
    free = {i for i in moments if state[i].value.shape in sharded_shapes}
    if any(map(is_sharded, moments)):
        free = set()
    results, skeleton = trees.partition(outputs)
    for position, index in match_state(state, outputs).items():
        spec = specs[index]
        if spec is None or index in free:
            continue
        sharding = make_sharding(mesh, spec)
        results[position] = jax.lax.with_sharding_constraint(
            results[position], sharding
        )
    return skeleton.fill(results)
