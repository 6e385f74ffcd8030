"""Initializes a Flax module's parameters without tracing each of its layers.

`Module.init` traces the whole forward pass, and compiles a random number generator for
each parameter. Here a module is traced once to record its initializers, and all
parameters with the same initializer and shape share one loop. The keys are those of
`Module.init`, so the values are too.
"""

import contextvars
import dataclasses
import hashlib
from collections import defaultdict
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import chex
import flax
import flax.linen as nn
import jax
import numpy as np
from flax import traverse_util

_CONSTANTS = (nn.initializers.zeros, nn.initializers.ones)


@dataclasses.dataclass(frozen=True)
class ParamSpec:
    """The description of one parameter; a leaf of a pytree."""

    init: Callable[..., Any]
    """Returns the value, given a key and the shape."""
    abstract: jax.ShapeDtypeStruct
    names: tuple[str | None, ...]
    """Logical axis names."""
    number: int
    """Its position among the parameters of its module, from 1."""


_recorded: contextvars.ContextVar[dict[tuple[str, ...], ParamSpec] | None]
_recorded = contextvars.ContextVar("recorded", default=None)


@cache  # so that equal initializers compare equal
def fan_in_normal(scale: float) -> Callable[..., Any]:
    """Returns a truncated normal initializer with the variance `scale / fan_in`."""
    return nn.initializers.variance_scaling(scale, "fan_in", "truncated_normal")


def declare_param(
    module: nn.Module,
    name: str,
    init: Callable[..., Any],
    shape: tuple[int, ...],
    names: tuple[str | None, ...],
) -> Any:
    """Returns a parameter with logical axis names, which `describe_params` can find."""
    param: Any = module.param(name, nn.with_logical_partitioning(init, names), shape)
    if (specs := _recorded.get()) is not None:
        number = 1 + sum(path[:-1] == module.path for path in specs)
        abstract = jax.ShapeDtypeStruct(shape, param.dtype)
        specs[*module.path, name] = ParamSpec(init, abstract, names, number)
    return param


def describe_params(module: nn.Module, *inputs: Any) -> dict[str, Any]:
    """Returns a module's parameters as `ParamSpec`s; all must use `declare_param`."""
    specs: dict[tuple[str, ...], ParamSpec] = {}
    token = _recorded.set(specs)
    try:
        variables = jax.eval_shape(
            lambda *x: module.init(jax.random.key(0), *x), *inputs
        )
    finally:
        _recorded.reset(token)
    paths = traverse_util.flatten_dict(variables["params"])
    return traverse_util.unflatten_dict({path: specs[path] for path in paths})


def sample_params(specs: dict[str, Any], key: chex.PRNGKey) -> dict[str, Any]:
    """Returns the values that `Module.init(key)` gives to a tree of `ParamSpec`s."""
    flat: Any = traverse_util.flatten_dict(specs)
    paths = list(flat)
    hashes = np.array([_hash_scope(x[:-1], flat[x].number) for x in paths], np.uint32)
    keys = jax.vmap(partial(jax.random.fold_in, key))(hashes)
    groups = defaultdict(list)
    for index, spec in enumerate(flat.values()):
        groups[spec.init, spec.abstract.shape].append(index)
    params = dict.fromkeys(paths)
    for (init, shape), indices in groups.items():
        if init in _CONSTANTS:
            values = [init(key, shape) for _ in indices]
        elif len(indices) == 1:
            values = [init(keys[indices[0]], shape)]
        else:
            values = jax.lax.map(partial(init, shape=shape), keys[np.array(indices)])
        params.update(zip([paths[i] for i in indices], values, strict=True))
    return traverse_util.unflatten_dict(params)


def _hash_scope(module_path: tuple[str, ...], number: int) -> int:
    """Returns the integer that Flax folds into the key of a module's nth parameter."""
    parts = [name.encode() for name in module_path]
    parts.append(number.to_bytes(-(-number.bit_length() // 8), "big"))
    separator = b"\0" if flax.config.flax_fix_rng_separator else b""
    digest = hashlib.sha1(b"".join(separator + part for part in parts)).digest()
    return int.from_bytes(digest[:4], "big")
