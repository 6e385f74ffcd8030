"""Conversion between actions and gestures, and their serialization.

Small policies emit an `api.Action` and VLM policies a gesture. A `GestureEnv` accepts
both; for other environments a gesture is converted to the equivalent action. A
response that has none, or is invalid, waits for a step and is reported.
"""

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jaxlab.rl.envs import gestures as g
from jaxlab.rl.envs.api import Action, Kind, extract_fields
from jaxlab.rl.envs.base import KEYSYMS, GestureEnv, ImageGesture, action_to_gesture
from jaxlab.rl.envs.elements import DECLINE
from jaxlab.system import logs

logger = logs.get_logger(__name__)
DisplayAction = Action | g.ElementAction | g.ClickLabel
_GESTURE_TYPES = {kind.__name__: kind for kind in g.Gesture.__args__}
_unexecuted = itertools.count(1)


def to_env_action(
    env: Any, output: Action | g.Gesture, text: str
) -> dict[str, Any] | ImageGesture | g.ElementAction:
    """Converts a policy's output for `env.step`; `text` is the instruction."""
    if isinstance(output, Action):
        return output.to_dict()
    if isinstance(output, g.ElementAction):
        return output
    if isinstance(output, g.ClickLabel):
        return env.get_wrapper_attr("resolve_label")(output.label).to_dict()
    if isinstance(output, g.Invalid):
        _report_unexecuted(output.reason)
    gives_up = isinstance(output, g.Done) and not output.success
    if gives_up or isinstance(output, g.Ask):
        if getattr(env.unwrapped, "can_decline", False):
            return DECLINE
    if isinstance(env.unwrapped, GestureEnv):
        return ImageGesture(output)
    height, width, _ = env.observation_space["image"].shape
    vocabulary = getattr(env.unwrapped, "vocabulary", ())
    action = gesture_to_action(output, text, width, height, vocabulary)
    if action.kind is Kind.WAIT and not isinstance(output, g.Wait | g.Look):
        _report_unexecuted(
            f"this environment has no action for {output}; one of your own receives "
            "every gesture if it derives from jaxlab.rl.envs.GestureEnv"
        )
    return action.to_dict()


def to_gesture(
    env: GestureEnv,
    action: Mapping[str, Any] | g.Gesture | ImageGesture,
    width: int,
    height: int,
) -> g.Gesture:
    """Converts the argument of a `GestureEnv`'s `step` to a gesture for `Display.act`.

    Args:
        env: the environment. Small policies type the quoted strings of its `text`, and
            the entries of its `vocabulary`.
        action: an element of the action space, a VLM's gesture on the observed image,
            or a gesture on the screen.
        width: the screen's width in pixels, which may differ from the image's.
        height: the screen's height in pixels.

    Examples:
        >>> from jaxlab.rl.envs import Action, GestureEnv, Kind, to_gesture
        >>> env = GestureEnv("task", max_steps=None, render_mode=None, size=(300, 400))
        >>> to_gesture(env, Action(Kind.CLICK, (0.5, 0.25)).to_dict(), 800, 600).at
        Point(x=400, y=150)
    """
    return env._to_gesture(action, width, height)[0]


def _report_unexecuted(reason: str) -> None:
    """Counts a response that becomes a wait; warns of the 1st, 2nd, 4th and so on."""
    count = next(_unexecuted)
    if count.bit_count() == 1:
        logger.warning(
            f"warning: a response was not executed ({count} so far in this process): "
            f"{reason}"
        )


def to_env_gesture(env: Any, action: Action, text: str) -> g.Gesture:
    """Converts an action to a gesture in the coordinates of `env`'s images."""
    height, width, _ = env.observation_space["image"].shape
    vocabulary = getattr(env.unwrapped, "vocabulary", ())
    return action_to_gesture(action, text, width, height, vocabulary)


def gesture_to_action(
    gesture: g.Gesture, text: str, width: int, height: int, vocabulary: Sequence[str]
) -> Action:
    """Returns the action equivalent to a gesture, or `Kind.WAIT` if there is none.

    The screen is `width` by `height` pixels. Only the quoted strings of the instruction
    `text` and the entries of `vocabulary` can be typed.
    """

    def normalize(at: g.Point | None) -> tuple[float, float]:
        return ((at.x + 0.5) / width, (at.y + 0.5) / height) if at else (0.5, 0.5)

    match gesture:
        case g.Click(g.Point() as at, "left", 1 | 2 as times, ()):
            return Action((Kind.CLICK, Kind.DOUBLE_CLICK)[times - 1], normalize(at))
        case g.Drag((start, end), "left", ()):
            return Action(Kind.DRAG, normalize(start), normalize(end))
        case g.Type(typed) if typed in (fields := extract_fields(text)):
            return Action(Kind.TYPE_FIELD, field=fields.index(typed))
        case g.Type(typed) if typed and typed in vocabulary:
            return Action(Kind.TYPE, token=vocabulary.index(typed))
        case g.Press((key,), 1) if key in KEYSYMS:
            return Action(Kind.KEY, key=KEYSYMS.index(key))
        case g.Scroll(at, down, 0, ()) if down:
            kind = Kind.SCROLL_DOWN if down > 0 else Kind.SCROLL_UP
            return Action(kind, normalize(at))
        case g.Done() | g.Ask():
            return Action(Kind.DONE)
    return Action(Kind.WAIT)


def to_display_action(
    output: Action | g.Gesture, text: str, image: np.ndarray, vocabulary: Sequence[str]
) -> DisplayAction:
    """Converts a policy's output for display."""
    if isinstance(output, DisplayAction):
        return output
    return gesture_to_action(output, text, image.shape[1], image.shape[0], vocabulary)


def pack_action(action: Action | g.Gesture) -> dict[str, Any]:
    """Serializes an action or gesture to plain Python types."""
    if isinstance(action, g.Series):
        return {"gesture": "Series", "gestures": [*map(pack_action, action.gestures)]}
    if isinstance(action, g.Gesture):
        return {"gesture": type(action).__name__, **dataclasses.asdict(action)}
    return {
        "kind": int(action.kind),
        "xy": [float(v) for v in action.xy],
        "to": [float(v) for v in action.to],
        "token": int(action.token),
        "field": int(action.field),
        "key": int(action.key),
    }


def unpack_action(entries: Mapping[str, Any]) -> Action | g.Gesture:
    """Deserializes the result of `pack_action`."""
    if "gesture" not in entries:
        points = {at: tuple(entries[at]) for at in ("xy", "to") if at in entries}
        return Action(**{**entries, **points, "kind": Kind(entries["kind"])})
    arguments = {name: _restore_tuples(value) for name, value in entries.items()}
    return _GESTURE_TYPES[arguments.pop("gesture")](**arguments)


def _restore_tuples(value: Any) -> Any:
    """Converts lists back to tuples, pairs of ints to points, maps to gestures."""
    if isinstance(value, Mapping):
        return unpack_action(value)
    if not isinstance(value, (list, tuple)):
        return value
    if len(value) == 2 and all(type(entry) is int for entry in value):
        return g.Point(*value)
    return tuple(map(_restore_tuples, value))
