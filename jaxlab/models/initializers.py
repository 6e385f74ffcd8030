"""Initializes parameters in groups, which compiles faster than one at a time.

`Module.init` compiles a random number generator for each parameter. Here all parameters
with the same initializer and shape share one loop. Flax still chooses the keys, so the
values are the same.
"""

import contextvars
from collections import defaultdict
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
from flax import traverse_util

Initializer = Callable[..., Any]
Path = tuple[str, ...]

EMBEDDING_INIT = nn.initializers.normal(0.02)
"""A tied table is also the output matrix, so a small deviation keeps the first logits
small."""


class _Draw(NamedTuple):
    """A postponed call of an initializer."""

    init: Initializer
    shape: tuple[int, ...]
    key: chex.PRNGKey


_draws: contextvars.ContextVar[dict[Path, _Draw] | None]
_draws = contextvars.ContextVar("draws", default=None)


@cache  # so that equal initializers compare equal
def fan_in_normal(scale: float) -> Initializer:
    """Returns a truncated normal initializer with the variance `scale / fan_in`."""
    return nn.initializers.variance_scaling(scale, "fan_in", "truncated_normal")


def postpone(init: Initializer, path: Path) -> Initializer:
    """Returns the initializer to use for the parameter at `path`.

    Outside `init_in_groups`, and for the zeros initializer, that is `init` itself.
    Otherwise it is a stand-in that returns zeros and records its key and shape, from
    which `init_in_groups` later computes the real values.
    """
    draws = _draws.get()
    if draws is None or init is nn.initializers.zeros:
        return init

    def record(key: chex.PRNGKey, shape: tuple[int, ...]) -> jax.Array:
        draws.setdefault(path, _Draw(init, shape, key))
        return jnp.zeros(shape)

    return record


def init_in_groups(init_params: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Calls `init_params`, and then fills in the parameters that it postponed."""
    draws: dict[Path, _Draw] = {}
    token = _draws.set(draws)
    try:
        params: Any = traverse_util.flatten_dict(init_params())
    finally:
        _draws.reset(token)
    groups = defaultdict(list)
    for path, draw in draws.items():
        groups[draw.init, draw.shape].append(path)
    for (init, shape), paths in groups.items():
        keys = [draws[path].key for path in paths]
        if len(keys) == 1:
            values = [init(keys[0], shape)]
        else:
            values = jax.lax.map(partial(init, shape=shape), jnp.stack(keys))
        params.update(zip(paths, values, strict=True))
    return traverse_util.unflatten_dict(params)
