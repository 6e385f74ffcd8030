"""Bicubic resizing on a device, with exactly the pixels that Pillow gives.

Pillow resizes the width and then the height, with fixed-point weights, and rounds to
bytes after each. `jax.image.resize` has the same kernel, but rounds differently.

Shape suffixes: o output pixels along one side, k input pixels that each is a mean of.
"""

import math

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, UInt8

FRACTION_BITS = 22


def resize_bicubic(
    images: UInt8[Array, "i h w 3"], size: tuple[int, int]
) -> UInt8[Array, "i y x 3"]:
    """Resizes images to a height and width."""
    return _resize_axis(_resize_axis(images, size[1], axis=2), size[0], axis=1)


def _resize_axis(images: Array, size: int, axis: int) -> Array:
    other_axes = [i for i in range(images.ndim) if i != axis]
    total = jnp.int32(1 << (FRACTION_BITS - 1))  # a half, so that the shift rounds
    index_ko, weight_ko = _compute_weights(images.shape[axis], size)
    for index_o, weight_o in zip(index_ko, weight_ko, strict=True):
        pixels = jnp.take(images, index_o, axis, mode="clip").astype(jnp.int32)
        total += pixels * np.expand_dims(weight_o, other_axes)
    return jnp.clip(total >> FRACTION_BITS, 0, 255).astype(jnp.uint8)


def _compute_weights(source: int, target: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns the indices of the input pixels and their weights, both int32[k, o]."""
    scale = source / target
    stretch = max(scale, 1.0)  # a wider kernel keeps a smaller image from aliasing
    center_o = (np.arange(target) + 0.5) * scale
    first_o = np.maximum(center_o - 2 * stretch + 0.5, 0).astype(np.int32)
    index_ko = first_o + np.arange(math.ceil(4 * stretch), dtype=np.int32)[:, None]
    x = np.abs(index_ko + 0.5 - center_o) / stretch
    # Keys' cubic convolution kernel, with a = -0.5.
    near = 1.5 * x**3 - 2.5 * x**2 + 1
    far = -0.5 * x**3 + 2.5 * x**2 - 4 * x + 2
    weight_ko = np.select([x < 1, x < 2], [near, far]) * (index_ko < source)
    weight_ko = weight_ko / weight_ko.sum(0) * 2**FRACTION_BITS
    return index_ko, (weight_ko + np.copysign(0.5, weight_ko)).astype(np.int32)
