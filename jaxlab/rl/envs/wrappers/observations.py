"""Finds the image in any gymnasium observation, and normalizes its format and size."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from gymnasium import spaces

IMAGE_KEYS = ("image", "screenshot", "screen", "pixels", "rgb", "frame", "observation")
"""Preferred observation keys for the image, in order."""
MIN_IMAGE_SIDE = 16
"""Minimum side length in pixels; a smaller array is not treated as an image."""
MAX_CHANNELS = 32


class ImageLayout(NamedTuple):
    """The location and format of the image in an observation."""

    path: tuple[Any, ...]
    """Keys that lead to the image."""
    low: float
    high: float
    """Pixel values of black (`low`) and white (`high`)."""
    channels_first: bool
    height: int
    width: int


def find_image(space: spaces.Space) -> ImageLayout | None:
    """Finds the image in an observation space: by a preferred key, else the largest.

    Any 2-D or 3-D Box qualifies, or a frame stack of them: grayscale or color, channels
    first or last, integer or float.
    """
    layouts = [_infer_layout(path, box) for path, box in _iter_boxes(space)]

    def rank(layout: ImageLayout) -> tuple[int, int]:
        name = str(layout.path[-1]).lower() if layout.path else ""
        priority = IMAGE_KEYS.index(name) if name in IMAGE_KEYS else len(IMAGE_KEYS)
        return priority, -layout.height * layout.width

    return min(filter(None, layouts), key=rank, default=None)


def _iter_boxes(
    space: spaces.Space, path: tuple[Any, ...] = ()
) -> Iterator[tuple[tuple[Any, ...], spaces.Box]]:
    if isinstance(space, spaces.Box):
        yield path, space
    elif isinstance(space, (spaces.Dict, spaces.Tuple)):
        children = space.spaces
        items = children.items() if isinstance(children, dict) else enumerate(children)
        for key, subspace in items:
            yield from _iter_boxes(subspace, (*path, key))


def _infer_layout(path: tuple[Any, ...], box: spaces.Box) -> ImageLayout | None:
    shape = box.shape[1:] if len(box.shape) == 4 else box.shape
    low, high = float(box.low.min(initial=0)), float(box.high.max(initial=0))
    if len(shape) not in (2, 3) or not np.isfinite(high - low) or high <= low:
        return None
    channels_first = len(shape) == 3 and shape[0] < shape[2]
    if len(shape) == 2:
        sides = shape
        channels = 1
    elif channels_first:
        sides = shape[1:]
        channels = shape[0]
    else:
        sides = shape[:2]
        channels = shape[2]
    if min(sides) < MIN_IMAGE_SIDE or channels > MAX_CHANNELS:
        return None
    return ImageLayout(path, low, high, channels_first, *sides)


def extract_image(layout: ImageLayout, observation: Any) -> np.ndarray:
    """Returns the image, or the newest of a stack, as uint8 [height, width, 3]."""
    for key in layout.path:
        observation = observation[key]
    pixels = np.asarray(observation)
    if pixels.ndim == 4:
        pixels = pixels[-1]
    if layout.channels_first:
        pixels = np.moveaxis(pixels, 0, -1)
    if (layout.low, layout.high) != (0, 255):
        pixels = (pixels - layout.low) * (255 / (layout.high - layout.low))
    return to_rgb(pixels, stacked=layout.channels_first)


def to_rgb(pixels: np.ndarray, stacked: bool = False) -> np.ndarray:
    """Converts values in [0, 255] to uint8 [height, width, 3].

    Four channels are RGBA, or grayscale frames if `stacked`; more are always frames.
    """
    if pixels.ndim == 2:
        pixels = pixels[..., None]
    channels = pixels.shape[2]
    if channels == 4 and not stacked:
        pixels = pixels[..., :3]
    else:
        pixels = pixels[..., -3:] if channels % 3 == 0 else pixels[..., -1:]
    if pixels.dtype != np.uint8:
        pixels = np.clip(np.rint(pixels), 0, 255)
    return np.broadcast_to(pixels.astype(np.uint8), (*pixels.shape[:2], 3))


def resize_image(image: np.ndarray, height: int, width: int) -> np.ndarray:
    """Resizes an image: area averaging to shrink it, nearest neighbor to enlarge it."""
    for axis, size in ((0, height), (1, width)):
        old_size = image.shape[axis]
        if old_size != size:
            starts = np.arange(size) * old_size // size
            counts = np.maximum(np.diff(starts, append=old_size), 1)
            total = np.add.reduceat(image, starts, axis, dtype=np.uint32)
            image = total // (counts[:, None, None] if axis == 0 else counts[:, None])
    return np.ascontiguousarray(image, np.uint8)
