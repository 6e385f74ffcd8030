"""Maps any gymnasium action space to clicks on a screen.

Up to two action dimensions are set by the click position on the image. The others are
discretized, with one button per choice in rows below the image. So any policy that can
click can act, and all its options are visible to it.
"""

import colorsys
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from gymnasium import spaces

from jaxlab.errors import ConfigError

MAX_BUTTONS = 64
COLUMNS = 8
BUTTON_HEIGHT = 16  # pixels


class ActionDim(NamedTuple):
    """One scalar dimension of an action space."""

    low: float
    high: float
    is_integer: bool

    @property
    def count(self) -> float:
        """The number of possible values; infinite if continuous."""
        return self.high - self.low + 1 if self.is_integer else math.inf

    def interpolate(self, fraction: float) -> float:
        """Returns the value at a fraction of the range from low to high."""
        if self.is_integer:
            return min(self.low + math.floor(fraction * self.count), self.high)
        return self.low + fraction * (self.high - self.low)

    def levels(self) -> list[float]:
        """Returns all values of an integer dimension, else neutral, low and high."""
        if self.is_integer:
            return [self.low + i for i in range(int(self.count))]
        middle = 0.0 if self.low <= 0 <= self.high else (self.low + self.high) / 2
        return sorted({middle, self.low, self.high}, key=lambda x: (x != middle, x))


class Controls(NamedTuple):
    """The mapping between an action space and clicks."""

    space: spaces.Space
    dims: tuple[ActionDim, ...]
    pointer_dims: tuple[int, ...]
    """Indices of the dimensions set by the click's x and y on the image."""
    buttons: np.ndarray
    """The action values of each button, float64 [buttons, dimensions]."""

    @property
    def height(self) -> int:
        """The height of the button rows in pixels."""
        rows = -(-len(self.buttons) // COLUMNS)
        return BUTTON_HEIGHT * rows if len(self.buttons) > 1 else 0

    def button_at(self, x: float, y: float) -> int:
        """Returns the button nearest to a normalized x and a y in panel pixels."""
        columns = min(len(self.buttons), COLUMNS)
        row = min(max(int(y // BUTTON_HEIGHT), 0), self.height // BUTTON_HEIGHT - 1)
        column = min(int(x * columns), columns - 1)
        return min(row * columns + column, len(self.buttons) - 1)

    def button_center(self, button: int) -> tuple[float, float]:
        """Returns a button's center, in the coordinates of `button_at`."""
        columns = min(len(self.buttons), COLUMNS)
        row, column = divmod(button, columns)
        return (column + 0.5) / columns, (row + 0.5) * BUTTON_HEIGHT

    def to_action(self, button: int, xy: tuple[float, float]) -> Any:
        """Returns the action for a button and a normalized position on the image."""
        values = self.buttons[button].copy()
        for index, fraction in zip(self.pointer_dims, xy, strict=False):
            values[index] = self.dims[index].interpolate(fraction)
        return _unflatten(self.space, iter(values))

    def from_action(self, action: object) -> tuple[int, tuple[float, float]]:
        """Returns the button and the image position that best match an action."""
        values = np.array(_flatten(self.space, action), float)
        fractions = [0.5, 0.5]
        for axis, index in enumerate(self.pointer_dims):
            low, high, step = self.dims[index]  # 1 for integers, else 0
            fractions[axis] = (values[index] - low + step / 2) / (high - low + step)
            values[index] = 0
        button = int(np.abs(self.buttons - values).sum(1).argmin())
        return button, (fractions[0], fractions[1])

    def draw(self, width: int, chosen: int | None = None) -> np.ndarray:
        """Renders the buttons, each in its own color, as uint8 [height, width, 3]."""
        panel = np.zeros((self.height, width, 3), np.uint8)
        columns = min(len(self.buttons), COLUMNS)
        for button in range(len(self.buttons) if self.height else 0):
            row, column = divmod(button, columns)
            left, right = (width * (column + i) // columns for i in (0, 1))
            area = panel[row * BUTTON_HEIGHT : (row + 1) * BUTTON_HEIGHT, left:right]
            area[:] = 255 if button == chosen else 0
            shade = colorsys.hsv_to_rgb(column / columns, 1 - row / 10, 1 - row / 12)
            area[2:-2, 2:-2] = [int(255 * channel) for channel in shade]
        return panel


def build_controls(space: spaces.Space) -> Controls:
    """Lays out the buttons and click dimensions for an action space.

    Raises ConfigError if the space is unsupported, unbounded or has too many choices.
    """
    dims = tuple(_iter_dims(space))
    pointer_dims: tuple[int, ...] = ()
    if math.prod(dim.count for dim in dims) > MAX_BUTTONS:
        widest = sorted(range(len(dims)), key=lambda i: -dims[i].count)[:2]
        rest = [n for i, n in enumerate(dims) if i not in widest]
        use_pointer = len(widest) == 2 or not dims[widest[0]].is_integer
        if use_pointer and math.prod(dim.count for dim in rest) <= MAX_BUTTONS:
            pointer_dims = tuple(sorted(widest))
    button_dims = [n for i, n in enumerate(dims) if i not in pointer_dims]
    min_buttons = 1 + sum(n.count - 1 if n.is_integer else 1 for n in button_dims)
    if min_buttons > MAX_BUTTONS:
        raise ConfigError(
            f"the action space has {min_buttons:.0f} choices, but a screen fits only "
            f"{MAX_BUTTONS} buttons; reduce it, or use a Box of two coordinates"
        )
    levels = [[0.0] if i in pointer_dims else n.levels() for i, n in enumerate(dims)]
    return Controls(space, dims, pointer_dims, np.array(_button_values(levels), float))


def _button_values(levels: Sequence[Sequence[float]]) -> list[Sequence[float]]:
    """Returns all combinations or, if too many, those that vary one dimension."""
    if math.prod(map(len, levels)) <= MAX_BUTTONS:
        return list(itertools.product(*levels))
    neutral = [values[0] for values in levels]
    return [
        neutral,
        *(
            [*neutral[:i], value, *neutral[i + 1 :]]
            for i, values in enumerate(levels)
            for value in values[1:]
        ),
    ]


def _iter_dims(space: spaces.Space) -> Iterator[ActionDim]:
    if isinstance(space, spaces.Discrete):
        yield ActionDim(float(space.start), float(space.start + space.n - 1), True)
    elif isinstance(space, spaces.MultiDiscrete):
        for start, count in zip(space.start.flat, space.nvec.flat, strict=True):
            yield ActionDim(float(start), float(start + count - 1), True)
    elif isinstance(space, spaces.MultiBinary):
        yield from [ActionDim(0.0, 1.0, True)] * math.prod(space.shape)
    elif isinstance(space, spaces.Box):
        is_integer = np.issubdtype(space.dtype, np.integer)
        for low, high in zip(space.low.flat, space.high.flat, strict=True):
            if not np.isfinite(float(high) - float(low)):
                raise ConfigError(
                    "the action space is unbounded; give its Box a finite low and high "
                    "(gymnasium.wrappers.RescaleAction)"
                )
            yield ActionDim(float(low), float(high), bool(is_integer))
    elif isinstance(space, (spaces.Dict, spaces.Tuple)):
        children = space.spaces
        for subspace in children.values() if isinstance(children, dict) else children:
            yield from _iter_dims(subspace)
    else:
        raise ConfigError(
            f"the action space is a {type(space).__name__}; supported are "
            "Discrete, MultiDiscrete, MultiBinary and Box, alone or in a Dict or Tuple"
        )


def _unflatten(space: spaces.Space, values: Iterator[float]) -> Any:
    if isinstance(space, spaces.Dict):
        return {key: _unflatten(child, values) for key, child in space.spaces.items()}
    if isinstance(space, spaces.Tuple):
        return tuple(_unflatten(subspace, values) for subspace in space.spaces)
    if isinstance(space, spaces.Discrete):
        return np.int64(next(values))
    shape = space.shape or ()
    flat = list(itertools.islice(values, math.prod(shape)))
    return np.array(flat).astype(space.dtype).reshape(shape)


def _flatten(space: spaces.Space, action: Any) -> list[float]:
    if isinstance(space, spaces.Dict):
        parts = [(subspace, action[key]) for key, subspace in space.spaces.items()]
    elif isinstance(space, spaces.Tuple):
        parts = list(zip(space.spaces, action, strict=True))
    else:
        return [float(value) for value in np.ravel(action)]
    return [value for subspace, item in parts for value in _flatten(subspace, item)]
