"""Entry points of VLM action parsing. Model output is parsed, never executed."""

from collections.abc import Callable
from types import ModuleType
from typing import NamedTuple

from jaxlab.errors import ConfigError, suggest_name
from jaxlab.models.vlm.image_processing import ImageConfig, smart_resize
from jaxlab.rl.envs import gestures as g
from jaxlab.rl.policies.action_formats import anthropic, openai, qwen, ui_tars
from jaxlab.rl.policies.action_formats.types import (
    CoordinateMap,
    ParseError,
    Response,
    Size,
)


class ActionFormat(NamedTuple):
    """The parser, formatter and coordinate convention of one model family."""

    module: ModuleType
    """Has `parse_response` and `format_response`."""
    model_size: Callable[[Size], Size]
    """Maps a screen size to the model's coordinate range."""


def qwen_image_size(screen: Size, multiple: int = 28) -> Size:
    """Returns the size, in whole patches, to which Qwen2.5-VL resizes an image.

    The limits, 100 and 16384 patches, are those of `smart_resize` in
    `bytedance/UI-TARS` (`codes/ui_tars/action_parser.py`).
    """
    low, high = 100 * multiple**2, 16384 * multiple**2
    limits = ImageConfig(multiple, merge=1, min_pixels=low, max_pixels=high)
    height, width = smart_resize(screen[1], screen[0], limits)
    return width, height


ACTION_FORMATS = {
    "ui-tars": ActionFormat(ui_tars, lambda screen: (1000, 1000)),
    "ui-tars-1.5": ActionFormat(ui_tars, qwen_image_size),
    "openai": ActionFormat(openai, lambda screen: screen),
    "anthropic": ActionFormat(anthropic, lambda screen: screen),
    "qwen2.5-vl": ActionFormat(qwen, qwen_image_size),
    "qwen3-vl": ActionFormat(qwen, lambda screen: (1000, 1000)),
}
"""Action formats by model family; DART-GUI uses ui-tars-1.5."""

_MIDDLE = (0.5, 0.5)
_BELOW = (0.5, 0.75)
_Variants = Callable[[g.Point, g.Point], tuple[g.Gesture, ...]]
_EXAMPLES: tuple[tuple[str, _Variants], ...] = (
    ("click", lambda at, to: (g.Click(at),)),
    ("double click", lambda at, to: (g.Click(at, times=2),)),
    ("click with the right button", lambda at, to: (g.Click(at, "right"),)),
    ("move the pointer", lambda at, to: (g.Move(at),)),
    ("drag, from one place to another", lambda at, to: (g.Drag((at, to)),)),
    ("drag, from where the pointer is", lambda at, to: (g.Drag((to,)),)),
    ("scroll down", lambda at, to: (g.Scroll(at, down=5),)),
    ("scroll up", lambda at, to: (g.Scroll(at, down=-5),)),
    ("scroll to the right", lambda at, to: (g.Scroll(at, right=5),)),
    ("press keys together", lambda at, to: (g.Press(("Control_L", "c")),)),
    ("type a text; a line break is the Enter key", lambda at, to: (g.Type("hello\n"),)),
    ("wait", lambda at, to: (g.Wait(5.0), g.Wait(2.0))),
    ("end: the task is done", lambda at, to: (g.Done(), g.Done("The task is done."))),
    ("end, with the answer to a question", lambda at, to: (g.Done("It is 42."),)),
    ("end: the task cannot be done", lambda at, to: (g.Done(success=False), g.Ask())),
)
"""The system prompt's examples; each uses the first variant that a format supports."""


def parse_response(
    text: str, grammar: str, screen: Size, model_size: Size | None = None
) -> Response:
    """Parses a VLM's output into gestures in screen pixels.

    Args:
        text: the model's complete output, without special tokens.
        grammar: ui-tars, ui-tars-1.5, openai, anthropic, qwen2.5-vl or qwen3-vl.
        screen: screen width and height in pixels.
        model_size: the model's coordinate range, if not the format's default. For
            "openai" and "anthropic", this is the size of a downscaled screenshot.

    Raises:
        ParseError: if there is no action, or an invalid one. A rollout can return
            the message to the model and mark the step as invalid.

    Examples:
        >>> from jaxlab.rl.policies import parse_response
        >>> parse_response("Action: hotkey(key='ctrl s')", "ui-tars", (800, 600))[0]
        (Press(keys=('Control_L', 's'), times=1, seconds=0.0),)
    """
    coords = _coordinate_map(grammar, screen, model_size)
    response = _get_format(grammar).module.parse_response(text, coords)
    if not response.gestures:
        raise ParseError("the response is empty")
    if any(isinstance(gesture, g.Done | g.Ask) for gesture in response.gestures[:-1]):
        raise ParseError("an action follows the one that ends the episode")
    return response


def format_response(
    response: Response, grammar: str, screen: Size, model_size: Size | None = None
) -> str:
    """Formats a response as model output; the inverse of `parse_response`.

    Positions are rounded to the resolution of the format's coordinates.

    Raises:
        ValueError: if the format cannot express it, or would parse it differently.

    Examples:
        >>> from jaxlab.rl.envs import Type
        >>> from jaxlab.rl.policies import Response, format_response
        >>> format_response(Response((Type("hi"),)), "openai", (800, 600))
        '{"type": "type", "text": "hi"}'
    """
    coords = _coordinate_map(grammar, screen, model_size)
    response = Response(response.gestures, response.thought.strip())
    text = _get_format(grammar).module.format_response(response, coords)
    rounded = tuple(
        g.map_points(gesture, lambda at: coords.to_screen(*coords.to_model(at)))
        for gesture in response.gestures
    )
    try:
        parsed = parse_response(text, grammar, screen, model_size)
    except ParseError as error:
        raise ValueError(f"{grammar} cannot express {response}: {error}") from None
    if parsed != Response(rounded, response.thought):
        raise ValueError(f"{grammar} cannot express {response}: it parses as {parsed}")
    return text


def build_system_prompt(
    grammar: str, screen: Size, model_size: Size | None = None, thoughts: bool = True
) -> str:
    """Returns a system prompt that describes an action format to a model.

    Arguments are as in `parse_response`; `thoughts` asks for reasoning before actions.

    Examples:
        >>> from jaxlab.rl.policies import build_system_prompt
        >>> "left_click" in build_system_prompt("anthropic", (800, 600))
        True
    """
    right, bottom = _coordinate_map(grammar, screen, model_size).model_size
    at, to = (
        g.Point(int(x * screen[0]), int(y * screen[1])) for x, y in (_MIDDLE, _BELOW)
    )
    examples = []
    for meaning, variants in _EXAMPLES:
        for gesture in variants(at, to):
            try:
                text = format_response(
                    Response((gesture,)), grammar, screen, model_size
                )
            except ValueError:
                continue
            examples.append(f"{meaning}:\n{text}")
            break
    thought = "The text is complete. I save it." if thoughts else ""
    save = Response((g.Press(("Control_L", "s")),), thought)
    example = format_response(save, grammar, screen, model_size)
    return "\n\n".join(
        (
            "You use a computer. At each step you see its screen, and answer with "
            f"{'a short thought and then ' if thoughts else ''}one action, in exactly "
            "one of the forms below.",
            f"The screen has {screen[0]} x {screen[1]} pixels. Places are x and y: x "
            f"counts from 0 at the left edge to {right} at the right one, y from 0 at "
            f"the top to {bottom} at the bottom. Point at the middle of things.",
            *examples,
            f"A whole answer, for example:\n{example}",
        )
    )


def _get_format(name: str) -> ActionFormat:
    if name not in ACTION_FORMATS:
        hint = suggest_name(name, ACTION_FORMATS)
        raise ConfigError(f"unknown action format (grammar) {name!r}{hint}")
    return ACTION_FORMATS[name]


def _coordinate_map(name: str, screen: Size, model_size: Size | None) -> CoordinateMap:
    return CoordinateMap(screen, model_size or _get_format(name).model_size(screen))
