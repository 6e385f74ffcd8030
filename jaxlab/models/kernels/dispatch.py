"""Attention, by the fastest kernel that the device has for the case.

Shape suffixes: b batch, t queries, s keys, h query heads, k KV heads, e head dimension.
"""

import dataclasses
import functools
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from jaxlab._compat import get_target_device
from jaxlab.data.prefixes import PrefixTree
from jaxlab.models.kernels import (
    cudnn,
    mosaic,
    per_device,
    plain,
    selection,
    sinks,
    splash,
    verification,
)
from jaxlab.models.kernels.masks import Mask
from jaxlab.parallel.mesh import get_target_platform
from jaxlab.system.device_specs import read_compute_capability

GPU_KERNELS: dict[str, Callable[..., Array]] = {
    "cudnn_packed": cudnn.attend_packed,
    "cudnn": cudnn.attend,
    "mosaic_attention": mosaic.attend,
}
"""The kernels by name, from the fastest."""
KERNEL_PRIMITIVES = ("dot_product_attention_fwd", "pallas_call", "mpmd_map")
"""The beginnings of the names of the JAX primitives that call a kernel."""
FEW_KEYS = 16
"""With so few keys, as in a model's `init`, the logits are smaller than the queries."""
SAMPLE_LENGTH = 199
"""The keys of the case that verifies a kernel: more than a block, and odd."""


class _Case(NamedTuple):
    """All that the choice of a GPU kernel depends on."""

    qkv: tuple[jax.ShapeDtypeStruct, ...]
    mask: Mask
    """A mask of shapes."""
    softcap: float | None
    is_per_device: bool
    """Whether each device can call the kernel on a shard of its own."""
    has_manual_axes: bool


def attention(
    q_bthe: Float[Array, "b t h e"],
    k_bske: Float[Array, "b s k e"],
    v_bske: Float[Array, "b s k e"],
    mask: Mask,
    *,
    scale: float | None = None,
    softcap: float | None = None,
    sinks_h: Float[Array, " h"] | None = None,
) -> Float[Array, "b t h e"]:
    """Computes grouped-query scaled dot-product attention, with a float32 softmax.

    Args:
        q_bthe: queries; head i uses KV head i // (h / k).
        k_bske: keys.
        v_bske: values.
        mask: the keys that each query attends to.
        scale: multiplier of the attention logits; None: 1 / sqrt(e).
        softcap: soft cap (tanh) of the attention logits.
        sinks_h: a logit of each head that takes weight from all keys.

    Raises:
        UserError: the GPU's kernel gives wrong results; see `verification`.
    """
    factor: float = scale or q_bthe.shape[-1] ** -0.5
    qkv = (q_bthe, k_bske, v_bske)
    if sinks_h is not None:
        attend = partial(attention, scale=factor, softcap=softcap)
        return sinks.attend_with_sinks(attend, *qkv, mask, sinks_h / factor)
    platform = get_target_platform()
    if platform == "gpu" and k_bske.shape[1] > FEW_KEYS:
        return _attend_on_gpu(qkv, mask, factor, softcap)
    if platform == "tpu" and splash.is_supported(q_bthe, k_bske, mask):
        return splash.attend(*qkv, mask, scale=factor, softcap=softcap)
    return plain.attend(*qkv, mask, scale=factor, softcap=softcap)


def is_kernel_result(primitive: Any, *_: Any, **params: Any) -> bool:
    """A remat policy that saves the results of fused kernels."""
    # Recent releases of tokamax hide their kernels in a primitive that holds an object.
    is_tokamax = any(type(x).__module__.startswith("tokamax") for x in params.values())
    return is_tokamax or primitive.name.startswith(KERNEL_PRIMITIVES)


def skips_documents(device: Any, softcap: float | None) -> bool:
    """Returns whether a device's bfloat16 attention skips other segments' keys."""
    is_hopper = (read_compute_capability(device) or (0, 0)) >= (9, 0)
    is_enabled = "cudnn_packed" not in selection.read_disabled()
    return is_hopper and is_enabled and softcap is None


def _attend_on_gpu(
    qkv: tuple[Array, ...], mask: Mask, scale: float, softcap: float | None
) -> Array:
    mesh = jax.sharding.get_abstract_mesh()
    b = len(qkv[0])
    is_per_device = per_device.shards_evenly(b, qkv[1].shape[2])
    case = _Case(
        selection.to_shapes(qkv),
        selection.to_shapes(mask),
        softcap,
        is_per_device or per_device.is_one_device(),
        bool(mesh.manual_axes),
    )
    name = _choose_kernel(get_target_device(), case, selection.read_disabled())
    attend = partial(GPU_KERNELS.get(name, plain.attend), scale=scale, softcap=softcap)
    # Unlike a Pallas kernel, cuDNN's declares how its results vary over manual axes.
    is_local = mesh.size == 1 or (
        mesh.are_all_axes_manual and name != "mosaic_attention"
    )
    if name == "plain" or is_local or not is_per_device:
        return attend(*qkv, mask)
    mask = jax.tree.map(lambda x: jnp.broadcast_to(x, (b, *x.shape[1:])), mask)
    return per_device.map_over_devices(attend, qkv, mask)


@functools.cache
def _choose_kernel(device: Any, case: _Case, disabled: frozenset[str]) -> str:
    """Returns the first of `GPU_KERNELS` that takes a case, verified, or "plain".

    `disabled` only keys the cache.
    """
    obstacles = {}
    for name in _list_candidates(case):
        obstacles[name] = _find_obstacle(name, device, case)
        if obstacles[name] is None:
            return name
    causes = "; ".join(f"{name}: {cause}" for name, cause in obstacles.items())
    selection.warn_once(
        f"attention has no fused kernel, so it is slower and stores logits ({causes})"
    )
    return "plain"


def _list_candidates(case: _Case) -> list[str]:
    segments = case.mask.segments_bt
    if case.softcap is not None:
        return ["mosaic_attention"]
    if segments is None or isinstance(segments, PrefixTree):
        return ["cudnn", "mosaic_attention"]
    return list(GPU_KERNELS)


def _find_obstacle(name: str, device: Any, case: _Case) -> str | None:
    """Returns why a kernel cannot take a case, or None."""
    kernel = partial(GPU_KERNELS[name], scale=1.0, softcap=case.softcap)
    obstacle = _find_mesh_obstacle(name, case)
    if obstacle is None:
        obstacle = selection.find_obstacle(name, device, kernel, case.qkv, case.mask)
    if obstacle is None and selection.is_present(device):
        obstacle = _verify(name, case)
    return obstacle


def _find_mesh_obstacle(name: str, case: _Case) -> str | None:
    """Returns why a kernel cannot run on the current mesh, or None."""
    # JAX partitions cuDNN's call by itself, but not if only some axes are manual.
    if case.is_per_device or (name == "cudnn" and not case.has_manual_axes):
        return None
    return "no mesh divides the batch and the KV heads evenly among the devices"


def _verify(name: str, case: _Case) -> str | None:
    """Verifies a kernel on a small case with the same head size and kind of mask."""
    _, t, h, e = case.qkv[0].shape
    group = h // case.qkv[1].shape[2]
    queries = 1 if t == 1 else SAMPLE_LENGTH
    keys = SAMPLE_LENGTH
    # The second has more segments than `cudnn.MAX_DOCUMENTS`.
    masks = [_draw_mask(case.mask, queries, keys, segment) for segment in (30, 3)]
    softcap = None if case.softcap is None else 2.0  # low enough to matter
    options = {"scale": 1.5 * e**-0.5, "softcap": softcap}
    shapes = (2, queries, 2 * group, e), (2, keys, 2, e), (2, keys, 2, e)
    comparison = verification.Comparison(
        partial(GPU_KERNELS[name], **options),
        partial(plain.attend, **options),
        verification.draw_normal(case.qkv[0].dtype, *shapes),
        masks,
    )
    unused = vars(Mask())
    conditions = [key for key, x in vars(masks[0]).items() if x is not unused[key]]
    variant = f"queries {shapes[0]}, cap {softcap}, mask {conditions}"
    return verification.verify(name, variant, comparison)


def _draw_mask(like: Mask, queries: int, keys: int, segment: int) -> Mask:
    """Returns a mask with another's conditions, and segments of about that length."""
    rng = np.random.default_rng(0)
    fields: dict[str, Any] = {}
    if like.window is not None:
        fields["window"] = 20
    if like.segments_bt is not None:
        is_start_bt = rng.random((2, keys)) < 1 / segment
        fields["segments_bt"] = np.cumsum(is_start_bt, 1, np.int32)
    if like.key_lengths_b is not None:
        fields["key_lengths_b"] = np.array([keys, keys // 3], np.int32)
    if like.allowed_bts is not None:
        is_own_ts = np.eye(queries, keys, dtype=bool)
        fields["allowed_bts"] = is_own_ts | (rng.random((2, queries, keys)) < 0.5)
    return dataclasses.replace(like, **fields)
