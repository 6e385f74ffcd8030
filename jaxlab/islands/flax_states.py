"""Recognizes Flax's train states, which bundle parameters, optimizer and step count."""

import copy
import dataclasses
import sys
from typing import Any

import jax


def is_train_state(node: Any) -> bool:
    """Returns whether a node is like `flax.training.train_state.TrainState`."""
    fields = getattr(type(node), "__dataclass_fields__", {})
    return {"step", "params", "opt_state"} <= fields.keys()


def get_parameters(tree: Any) -> Any:
    """Returns a train state's parameters, and any other tree as it is."""
    return tree.params if is_train_state(tree) else tree


def advance_counters(tree: Any, steps: int) -> Any:
    """Moves the `step` of each train state and `nnx.Optimizer` in a tree forward."""
    nnx: Any = sys.modules.get("flax.nnx")

    def is_optimizer(node: Any) -> bool:
        return nnx is not None and isinstance(node, nnx.Optimizer)

    def advance(node: Any) -> Any:
        if is_train_state(node):
            return dataclasses.replace(node, step=node.step + steps)
        if is_optimizer(node):
            node = copy.copy(node)
            node.step = jax.tree.map(lambda count: count + steps, node.step)
        return node

    return jax.tree.map(
        advance, tree, is_leaf=lambda x: is_train_state(x) or is_optimizer(x)
    )
