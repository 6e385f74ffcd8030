"""Gestures: the mouse and keyboard actions that every VLM action format maps to.

Coordinates are screen pixels from the top left corner; None means the current pointer
position. Keys are X11 keysym names as used by xdotool (`a`, `Return`, `Control_L`);
`keysyms` resolves aliases. The keys of a chord are pressed in order and released in
reverse. Gestures are dataclasses, not tuples, so that `Type("a") != Done("a")`.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

Chord = tuple[str, ...]
Button = Literal["left", "middle", "right", "back", "forward"]


class Point(NamedTuple):
    """A screen position in pixels, from the top left corner."""

    x: int
    y: int


@dataclass(frozen=True)
class Move:
    """Moves the pointer."""

    at: Point


@dataclass(frozen=True)
class Click:
    """Clicks a mouse button; `times=2` is a double click."""

    at: Point | None = None
    button: Button = "left"
    times: int = 1
    held: Chord = ()
    """Modifier keys held during the click."""


@dataclass(frozen=True)
class ClickLabel:
    """Clicks the element whose label begins with a text; see `web.labels`."""

    label: str


@dataclass(frozen=True)
class ElementAction:
    """Acts on an element of a page, or on the page itself; see `envs.elements`."""

    kind: str
    """click, double_click, hover, type (replaces a field's text), clear (empties it),
    select, scroll_up, scroll_down, finish or decline"""
    element: int = -1
    """The element's id, for the kinds that act on one."""
    choice: int = -1
    """Index into `Page.values` for type, or into `Element.options` for select."""
    span: tuple[int, ...] = ()
    """For type, in place of `choice`: the start and end of the text in
    `Page.instruction`, as in a slice."""


@dataclass(frozen=True)
class ButtonDown:
    """Presses and holds a mouse button."""

    at: Point | None = None
    button: Button = "left"


@dataclass(frozen=True)
class ButtonUp:
    """Releases a mouse button."""

    at: Point | None = None
    button: Button = "left"


@dataclass(frozen=True)
class Drag:
    """Moves the pointer along a path while holding a mouse button."""

    path: tuple[Point, ...]
    """At least one point; with only one, the drag starts at the pointer."""
    button: Button = "left"
    held: Chord = ()


@dataclass(frozen=True)
class Scroll:
    """Scrolls the mouse wheel."""

    at: Point | None = None
    down: int = 0
    """Wheel notches; negative scrolls up."""
    right: int = 0
    """Horizontal notches; negative scrolls left."""
    held: Chord = ()


@dataclass(frozen=True)
class Press:
    """Presses a key chord."""

    keys: Chord
    times: int = 1
    seconds: float = 0.0
    """Time to hold the keys down."""


@dataclass(frozen=True)
class KeyDown:
    """Presses and holds keys."""

    keys: Chord


@dataclass(frozen=True)
class KeyUp:
    """Releases keys."""

    keys: Chord


@dataclass(frozen=True)
class Type:
    """Types text; a newline presses Enter."""

    text: str


@dataclass(frozen=True)
class Wait:
    """Waits without any input."""

    seconds: float = 1.0


@dataclass(frozen=True)
class Invalid(Wait):
    """Waits in place of a response without a valid action, which is reported."""

    reason: str = ""


@dataclass(frozen=True)
class Look:
    """Requests a screenshot, which every step returns anyway."""

    region: tuple[Point, Point] | None = None
    """Top left and bottom right corners of a region to zoom in on."""


@dataclass(frozen=True)
class Done:
    """Ends the episode and scores its current state."""

    answer: str = ""
    success: bool = True
    """Whether the agent claims to have solved the task."""


@dataclass(frozen=True)
class Ask:
    """Ends the episode because the agent needs input from its user."""

    question: str = ""


@dataclass(frozen=True)
class Series:
    """Performs the gestures of one response in order, as one environment step."""

    gestures: tuple[Gesture, ...]
    """Only the last may end the episode, and none is a `Series`."""


Gesture = (
    Move
    | Click
    | ButtonDown
    | ButtonUp
    | Drag
    | Scroll
    | Press
    | Type
    | Wait
    | Look
    | Done
    | Ask
    | ClickLabel
    | ElementAction
    | KeyDown
    | KeyUp
    | Invalid
    | Series
)


def list_gestures(gesture: Gesture) -> tuple[Gesture, ...]:
    """Returns the gestures of a `Series`, or else the gesture itself."""
    return gesture.gestures if isinstance(gesture, Series) else (gesture,)


def ends_episode(gesture: Gesture) -> bool:
    """Returns whether the agent finishes, gives up or asks its user with a gesture."""
    return isinstance(list_gestures(gesture)[-1], Done | Ask)


def map_points(gesture: Gesture, function: Callable[[Point], Point]) -> Gesture:
    """Returns a gesture with a function applied to each of its positions."""

    def convert(value: object) -> object:
        if isinstance(value, Point):
            return function(value)
        if isinstance(value, Gesture):  # in a series
            return map_points(value, function)
        return tuple(map(convert, value)) if isinstance(value, tuple) else value

    return replace(gesture, **{name: convert(x) for name, x in vars(gesture).items()})
