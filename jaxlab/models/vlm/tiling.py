"""Splits an image into square tiles, as the image processor of Idefics3 does.

Sizes and pixels match `transformers.Idefics3ImageProcessorPil`, which resizes up to
three times, and rounds each time.
"""

import math

import numpy as np

MAX_EDGE = 4096
"""The limit of transformers on `longest_edge`."""


def split_image(
    image: np.ndarray, tile: int, longest_edge: int | None, split: bool
) -> list[np.ndarray]:
    """Returns an image's tiles in row-major order, and last the overview of all of it.

    All are uint8[tile, tile, 3]. For the arguments, see `ImageConfig`.
    """
    size = image.shape[:2]
    rows, columns = count_tiles(size, tile, longest_edge, split)
    image = _resize(image, *_scale_to_edge(size, longest_edge))
    image = _resize(image, rows * tile, columns * tile)
    if rows * columns == 1:
        return [image]
    tiles = [x for row in np.vsplit(image, rows) for x in np.hsplit(row, columns)]
    return [*tiles, _resize(image, tile, tile)]


def count_tiles(
    size: tuple[int, ...], tile: int, longest_edge: int | None, split: bool
) -> tuple[int, int]:
    """Returns the rows and columns of tiles for an image of (height, width)."""
    if not split:
        return 1, 1
    size = _scale_to_edge(size, longest_edge)
    height, width = _scale(size, math.ceil(max(size) / tile) * tile)
    return math.ceil(height / tile), math.ceil(width / tile)


def format_tiles(rows: int, columns: int) -> str:
    """Returns the prompt text for an image, with one `<image>` for each tile."""
    around = "<fake_token_around_image>"
    overview = f"{around}<global-img><image>{around}"
    if rows * columns == 1:
        return overview
    lines = (
        "".join(f"{around}<row_{i + 1}_col_{j + 1}><image>" for j in range(columns))
        for i in range(rows)
    )
    return "\n".join([*lines, "", overview])


def _scale_to_edge(size: tuple[int, ...], edge: int | None) -> tuple[int, ...]:
    if edge is None:
        return size
    size = _scale(size, edge, even=True)
    return _scale(size, MAX_EDGE) if max(size) > MAX_EDGE else size


def _scale(size: tuple[int, ...], edge: int, even: bool = False) -> tuple[int, int]:
    """Scales the longer side to `edge`; `even` rounds the other up to be even."""
    height, width = size
    ratio = width / height
    other = int(edge / ratio if width >= height else edge * ratio)
    other = max(other + (even and other % 2), 1)
    return (other, edge) if width >= height else (edge, other)


def _resize(image: np.ndarray, height: int, width: int) -> np.ndarray:
    from PIL import Image

    resized = Image.fromarray(image).resize((width, height), Image.Resampling.LANCZOS)
    return np.asarray(resized)
