"""Makes the BatchNorm layers of NNX, Linen and Equinox use all replicas' examples.

A replica with its own data would otherwise learn to rely on its own statistics, which
the merged model does not have. The layers get the replicas' axis only while the step is
traced, so the user's model stays as it was.
"""

import contextlib
import copy
import sys
from collections.abc import Callable, Iterator
from typing import Any

import jax


def call_synchronized(
    function: Callable[..., Any], args: Any, kwargs: Any, axis: str
) -> Any:
    """Calls a step whose BatchNorm layers also average their statistics over `axis`."""
    args, kwargs = _rename_equinox((args, kwargs), lambda name: _extend(name, axis))
    with _extend_nnx((args, kwargs), axis), _extend_linen(axis):
        result = function(*args, **kwargs)
    return _rename_equinox(result, lambda name: getattr(name, "original", name))


class _Extended(tuple):
    """A layer's axis names, with the replicas' axis added to its `original` ones.

    Unlike a plain tuple, it is one leaf of an Equinox module, as a single name is.
    """

    original: Any


def _extend(axis_name: Any, axis: str) -> Any:
    names = () if axis_name is None else axis_name
    names = tuple(names) if isinstance(names, tuple | list) else (names,)
    if axis in names:
        return axis_name
    extended = _Extended((*names, axis))
    extended.original = axis_name
    return extended


@contextlib.contextmanager
def _extend_nnx(tree: Any, axis: str) -> Iterator[None]:
    nnx: Any = sys.modules.get("flax.nnx")
    layers = {}
    if nnx is not None:
        for root in jax.tree.leaves(tree, is_leaf=lambda x: isinstance(x, nnx.Module)):
            nodes = nnx.iter_graph(root) if isinstance(root, nnx.Module) else ()
            layers |= {id(x): x for _, x in nodes if isinstance(x, nnx.BatchNorm)}
    with contextlib.ExitStack() as stack:
        for layer in layers.values():
            stack.callback(setattr, layer, "axis_name", layer.axis_name)
            layer.axis_name = _extend(layer.axis_name, axis)
        yield


def _extend_linen(axis: str) -> contextlib.AbstractContextManager[Any]:
    nn: Any = sys.modules.get("flax.linen")

    def intercept(
        call: Callable[..., Any], args: Any, kwargs: Any, context: Any
    ) -> Any:
        layer = context.module  # a bound copy, which is frozen
        if isinstance(layer, nn.BatchNorm):
            object.__setattr__(layer, "axis_name", _extend(layer.axis_name, axis))
        return call(*args, **kwargs)

    return contextlib.nullcontext() if nn is None else nn.intercept_methods(intercept)


def _is_equinox_layer(node: Any) -> bool:
    eqx: Any = sys.modules.get("equinox")
    return eqx is not None and isinstance(node, eqx.nn.BatchNorm)


def _rename_equinox(tree: Any, rename: Callable[[Any], Any]) -> Any:
    """Changes the layers' axis, which the optimizer's filtered copies do not have."""

    def replace(node: Any) -> Any:
        if _is_equinox_layer(node) and node.axis_name is not None:
            node = copy.copy(node)
            object.__setattr__(node, "axis_name", rename(node.axis_name))
        return node

    if not any(map(_is_equinox_layer, jax.tree.leaves(tree, _is_equinox_layer))):
        return tree  # a map would copy NNX objects
    return jax.tree.map(replace, tree, is_leaf=_is_equinox_layer)
