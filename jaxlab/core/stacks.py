"""Converts between the names of stacked (`model.scan`) and of separate layers.

Separate layers are `layer_0`, `layer_1` and so on. Equal layers are stacked in
`layers`. If they repeat with a longer `period`, each place in the pattern has a stack:
`layers/block_0`, `layers/block_1` and so on.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

STACKED = re.compile(r"layers/(?:block_(?P<place>\d+)/)?(?P<rest>.*)")
SEPARATE = re.compile(r"layer_(?P<layer>\d+)/(?P<rest>.*)")


def unstack_name(name: str, layers: int, period: int) -> dict[str, tuple[int, ...]]:
    """Maps the separate names of a stacked weight to their indices in that weight.

    For example, `layers/mlp/up/kernel` gives `{"layer_0/mlp/up/kernel": (0,), ...}`. A
    weight outside the stacks gives its own name, with the empty index.
    """
    match = STACKED.fullmatch(name)
    if match is None:
        return {name: ()}
    members = range(int(match["place"] or 0), layers, period)
    return {f"layer_{layer}/{match['rest']}": (i,) for i, layer in enumerate(members)}


def stack_name(name: str, period: int) -> tuple[str, tuple[int, ...]]:
    """Returns the stacked weight that has a separate one, and its index there."""
    match = SEPARATE.fullmatch(name)
    if match is None:
        return name, ()
    index, place = divmod(int(match["layer"]), period)
    stack = "layers" if period == 1 else f"layers/block_{place}"
    return f"{stack}/{match['rest']}", (index,)


def split_stacks(layers: Mapping[str, Any]) -> list[Any]:
    """Returns the stack of each place in the pattern, from the subtree `layers`."""
    if "block_0" not in layers:
        return [layers]
    return [layers[f"block_{place}"] for place in range(len(layers))]


def join_stacks(stacks: Sequence[Any]) -> Any:
    """Inverts `split_stacks`."""
    if len(stacks) == 1:
        return stacks[0]
    return {f"block_{place}": stack for place, stack in enumerate(stacks)}
