"""Handles NNX variables that have several names, such as tied embeddings.

`nnx.state` has such a variable once, and so has a checkpoint. As a pytree, an object
has it under every name. Up to 0.6 it was stored that way, and an object that has passed
through `jax.eval_shape` or `jax.jit` has a separate variable for each name.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import jax

from jaxlab.checkpoint import nnx_objects
from jaxlab.checkpoint.leaves import FlatState, Leaf, Read, join_keys


def list_aliases(state: Any, flat: FlatState) -> dict[str, Leaf]:
    """Maps the names that the flattened state omits to the leaves that they repeat."""
    if not nnx_objects.has_objects(state):
        return {}
    if len(jax.tree.leaves(state)) == flat.structure.num_leaves:  # names are slow
        return {}
    names = {leaf.name for leaf in flat.leaves}
    by_value = {id(leaf.value): leaf for leaf in flat.leaves}
    pairs = ((join_keys(keys), id(x)) for keys, x in jax.tree.leaves_with_path(state))
    return {k: by_value[x] for k, x in pairs if k not in names and x in by_value}


def add_aliases(
    stored: Mapping[str, str], aliases: Mapping[str, Sequence[str]], read: Read
) -> tuple[dict[str, str], Read]:
    """Returns the stored types and their reader, as if each alias were stored too.

    Args:
        stored: the type of each stored leaf.
        aliases: the name and the path of the leaf that each alias repeats.
        read: reads the stored leaves.
    """

    def read_alias(leaf: Leaf) -> Any:
        name, path = aliases[leaf.name]
        return read([Leaf(name, path, leaf.value)])[0]  # into a buffer of its own

    def read_all(requests: list[Leaf]) -> list[Any]:
        direct = [x for x in requests if x.name not in aliases]
        values = iter(read(direct) if direct else [])
        return [read_alias(x) if x.name in aliases else next(values) for x in requests]

    types = {alias: stored[name] for alias, (name, _) in aliases.items()}
    return {**stored, **types}, read_all


def list_omitted(state: Any, flat: FlatState) -> set[str]:
    """Returns the names of a target's leaves that its flattened form omits."""
    if not nnx_objects.has_objects(state):
        return set()
    names = {join_keys(keys) for keys, _ in jax.tree.leaves_with_path(state)}
    return names - {leaf.name for leaf in flat.leaves}


def drop_aliases(stored: Mapping[str, str], omitted: set[str]) -> dict[str, str]:
    """Returns the stored types without the names that a target omits as aliases."""
    # If it was replicated, the stored array is one level further down.
    return {k: v for k, v in stored.items() if not {k, k.rpartition("/")[0]} & omitted}
