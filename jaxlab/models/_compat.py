"""Differences between JAX versions that affect the models."""

from collections.abc import Callable
from typing import Any

import jax
from jax._src import shard_map as shard_map_module


def shard_map_unchecked(
    function: Callable[..., Any], *, in_specs: Any, out_specs: Any
) -> Callable[..., Any]:
    """Maps over the mesh axes that are not manual yet, with `check_vma=False`.

    There may be no such axis: nothing else turns an outer `shard_map`'s check off for
    one call. jax 0.12.1 rejects that case, although it traces and lowers it correctly.
    """
    mapped = jax.shard_map(
        function, in_specs=in_specs, out_specs=out_specs, check_vma=False
    )
    mesh = jax.sharding.get_abstract_mesh()
    if jax.__version_info__ < (0, 11) or not mesh.are_all_axes_manual:
        return mapped

    from unittest import mock

    check_arguments = shard_map_module._shmap_checks

    def accept_no_axes(*arguments: Any) -> Any:
        # Another thread may be tracing a `shard_map` of its own.
        if jax.sharding.get_abstract_mesh() == mesh:
            return mesh, frozenset()
        return check_arguments(*arguments)

    return mock.patch.object(shard_map_module, "_shmap_checks", accept_no_axes)(mapped)
