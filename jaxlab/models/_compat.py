"""Differences between JAX versions that affect the models, and two private names.

Only JAX's private `dot_product_attention`, with its `MaskType`, passes the offsets of
packed documents to cuDNN. Without them, such sequences get a slower, dense mask.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
from jax.extend import core
from jax.sharding import AxisType, PartitionSpec

from jaxlab.system.private_names import find_private


def attend_with_offsets(
    q_bthe: jax.Array,
    k_btke: jax.Array,
    v_btke: jax.Array,
    lengths_bm: jax.Array,
    offsets_bn: jax.Array,
    *,
    scale: float,
    window: int | None,
) -> jax.Array:
    """Runs cuDNN's causal attention on each document; see `cudnn.find_documents`."""
    attend = find_private(
        "jax._src.cudnn.fused_attention_stablehlo:dot_product_attention"
    )
    mask_types = find_private("jax._src.cudnn.fused_attention_stablehlo:MaskType")
    if attend is None or mask_types is None:
        raise NotImplementedError(f"jax {jax.__version__} passes no offsets to cuDNN")
    return attend(
        q_bthe,
        k_btke,
        v_btke,
        q_seqlen=lengths_bm,
        kv_seqlen=lengths_bm,
        q_offsets=offsets_bn,
        kv_offsets=offsets_bn,
        scale=scale,
        mask_type=mask_types.PADDING_CAUSAL,
        sliding_window_length=window,
    )


def shard_map_unchecked(
    function: Callable[..., Any], *, in_specs: Any, out_specs: Any
) -> Callable[..., Any]:
    """Maps over the mesh axes that are not manual yet, with `check_vma=False`.

    There may be no such axis: nothing else turns an outer `shard_map`'s check off for
    one call. jax 0.12.1 rejects that case, although it traces and lowers it correctly.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if jax.__version_info__ >= (0, 11) and mesh.are_all_axes_manual:
        return partial(_map_over_no_axes, function)
    return jax.shard_map(
        function, in_specs=in_specs, out_specs=out_specs, check_vma=False
    )


def _map_over_no_axes(function: Callable[..., Any], *args: Any) -> Any:
    """Calls `function` under a `shard_map` that has no axes and `check_vma=False`.

    jax 0.12.1 rejects such a call. So this traces a `shard_map` over all mesh axes, and
    then binds the traced equation with an empty set of axes. Nothing is sharded, so
    `function` sees the same shapes and the same mesh in both forms.
    """
    mesh = jax.sharding.get_abstract_mesh()
    automatic = mesh.update_axis_types(dict.fromkeys(mesh.axis_names, AxisType.Auto))
    replicated = PartitionSpec()
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), args)
    with jax.sharding.use_abstract_mesh(automatic):
        mapped = jax.shard_map(
            function, in_specs=replicated, out_specs=replicated, check_vma=False
        )
        traced, out_shapes = jax.make_jaxpr(mapped, return_shape=True)(*shapes)

    jaxpr: Any = getattr(traced, "jaxpr", traced)  # one class from jax 0.12 on
    (call,) = jaxpr.eqns
    params = call.params | {"mesh": mesh, "newly_manual_axes": frozenset()}
    inputs = [*traced.consts, *jax.tree.leaves(args)]
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], inputs, strict=True))
    operands = [
        x.val if isinstance(x, core.Literal) else values[x] for x in call.invars
    ]
    outputs = call.primitive.bind(*operands, **call.primitive.get_bind_params(params))
    return jax.tree.unflatten(jax.tree.structure(out_shapes), list(outputs))
