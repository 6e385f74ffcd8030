"""Prompt templates, the response codec and the fallback tokenizer of the VLM policy.

A prompt is the instruction, followed by each screenshot and the response to it. A
pretrained Qwen gets ChatML, with a system prompt that describes the action format.
SmolVLM gets its own chat format, with the instruction after the newest screenshot. A
randomly initialized model gets only the environment's word ids.

With `policy.prompt`, the conversation is DART-GUI's (`src/core/trajectory_runner.py` of
`Computer-use-agents/dart_rollouter`): Qwen's default system prompt, a user turn with
the prompt and the first screenshot, and then a turn for each response and screenshot.
A screenshot that leaves the history is removed, and the response to it stays.
"""

import functools
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple, SupportsInt

import numpy as np

from jaxlab.data.tokenizer import ChatText, Tokenizer
from jaxlab.errors import ConfigError
from jaxlab.rl.envs import gestures as g
from jaxlab.rl.envs.api import KEYS, PRINTABLE, Action, Kind
from jaxlab.rl.envs.base import action_to_gesture
from jaxlab.rl.policies.action_formats import parsing
from jaxlab.rl.policies.action_formats.types import ParseError, Response, Size
from jaxlab.rl.policies.vlm import element_format, name_format

NO_OP = g.Wait(0.2)
"""The wait that replaces a response that cannot be parsed."""
LABEL_FORMAT = "label"
"""The action format whose response is a label, or its beginning."""
LABEL_REQUEST = "Give a very brief answer."
"""SmolVLM was trained to answer this with a word or two."""
QWEN_SYSTEM_PROMPT = "You are a helpful assistant."
"""The default of Qwen2.5-VL's chat template."""


class ResponseCodec(NamedTuple):
    """Converts between gestures and text; its fields are as in `parse_response`."""

    action_format: str
    screen: Size
    model_size: Size | None = None

    def parse(self, text: str) -> g.Gesture:
        """Returns a response's gesture, which may be a `Series` or `Invalid`."""
        if self.action_format == LABEL_FORMAT:
            return g.ClickLabel(text.strip())
        if self.action_format == element_format.NAME:
            return element_format.parse_response(text)
        try:
            gestures = parsing.parse_response(text, *self).gestures
        except ParseError as error:
            return g.Invalid(NO_OP.seconds, str(error))
        return gestures[0] if len(gestures) == 1 else g.Series(gestures)

    def format(self, gesture: g.Gesture) -> str:
        """Formats a gesture or its closest variant, or raises ConfigError."""
        if self.action_format == LABEL_FORMAT:
            if isinstance(gesture, g.ClickLabel):
                return f" {gesture.label}"
            raise ConfigError(
                f"policy.action_format label cannot express {gesture}, so it cannot "
                "learn from demonstrations; use element, or set cloning.updates to 0"
            )
        if self.action_format == element_format.NAME:
            if isinstance(gesture, g.ElementAction):
                return element_format.format_response(gesture)
            raise ConfigError(f"policy.action_format element cannot express {gesture}")
        for variant in _variants(gesture):
            response = Response(g.list_gestures(variant))
            try:
                return parsing.format_response(response, *self)
            except ValueError:
                continue
        raise ConfigError(
            f"policy.action_format {self.action_format} cannot express {gesture}"
        )

    def describe(self, thoughts: bool) -> str:
        """Returns the text that explains the action format to a model."""
        if self.action_format == LABEL_FORMAT:
            return LABEL_REQUEST
        if self.action_format == element_format.NAME:
            return element_format.REQUEST
        if self.action_format == name_format.NAME:
            return name_format.REQUEST
        return parsing.build_system_prompt(*self, thoughts=thoughts)


def _variants(gesture: g.Gesture) -> Iterator[g.Gesture]:
    """Yields the gesture, then variants with the fixed amounts of some formats."""
    yield gesture
    match gesture:
        case g.Scroll(at, down, right):
            yield g.Scroll(at, 5 * int(np.sign(down)), 5 * int(np.sign(right)))
        case g.Wait():
            yield from (g.Wait(5.0), g.Wait(2.0), g.Wait(1.0))
        case g.Done("", True):
            yield g.Done("The task is done.")


class PieceTokenizer:
    """A greedy longest-match tokenizer over the given pieces; id 0 is EOS."""

    eos = 0

    def __init__(self, pieces: Iterable[str]) -> None:
        self.pieces = ("", *sorted({*pieces} - {""}, key=lambda x: (-len(x), x)))
        self.vocab_size = len(self.pieces)
        self._ids = {piece: i for i, piece in enumerate(self.pieces)}
        self._piece = re.compile("|".join(map(re.escape, self.pieces[1:])))

    def encode(self, text: str) -> np.ndarray:
        """Returns token ids, int32[n]; raises ConfigError on an unknown character."""
        pieces = self._piece.findall(text)
        if "".join(pieces) != text:
            raise ConfigError(
                f"a policy without policy.model cannot encode {text!r}: its tokenizer "
                "has only printable ASCII characters"
            )
        return np.array([self._ids[piece] for piece in pieces], np.int32)

    def decode(self, ids: Iterable[SupportsInt]) -> str:
        """Returns the text of token ids, skipping those outside the vocabulary."""
        valid_ids = range(self.vocab_size)
        return "".join(self.pieces[i] for i in map(int, ids) if i in valid_ids)


@functools.cache
def build_piece_tokenizer(codec: ResponseCodec) -> PieceTokenizer:
    """Builds a tokenizer from a format's fixed strings, coordinates and ASCII."""
    width, height = codec.screen
    pieces = {*PRINTABLE, "\n", "\t"}
    sides = range(max(width, height))
    points = [g.Point(min(i, width - 1), min(i, height - 1)) for i in sides]
    kinds = Kind.DOUBLE_CLICK, Kind.DRAG, Kind.SCROLL_UP, Kind.SCROLL_DOWN, Kind.DONE
    keys = [Action(Kind.KEY, key=key) for key in range(len(KEYS))]
    actions = [*map(Action, kinds), *keys]
    gestures = [action_to_gesture(action, "", width, height) for action in actions]
    for gesture in (*map(g.Click, points), *gestures, g.Type("0"), NO_OP):
        try:
            pieces.update(re.split(r"(\d+)", codec.format(gesture)))
        except ConfigError:  # unsupported, so no demonstration can contain it
            continue
    return PieceTokenizer(pieces)


class PromptTemplate(NamedTuple):
    """The fixed token ids of a prompt, each int32[n]; `head` comes first."""

    head: np.ndarray
    image_prefix: np.ndarray
    image_suffix: np.ndarray
    turn_separator: np.ndarray
    request: np.ndarray | None = None
    """Follows the instruction, and both follow the newest image; None: the instruction
    follows `head`."""
    response_prefix: np.ndarray = np.zeros(0, np.int32)
    older_response_prefix: np.ndarray = np.zeros(0, np.int32)
    """Begins the turn of a response whose screenshot has left the history."""


def minimal_template(eos: int) -> PromptTemplate:
    """Returns the template for a randomly initialized model: only an EOS separator."""
    empty = np.zeros(0, np.int32)
    return PromptTemplate(empty, empty, np.array([eos], np.int32), empty)


def chatml_template(
    tokenizer: Tokenizer, system_prompt: str = QWEN_SYSTEM_PROMPT
) -> PromptTemplate:
    """Returns the template in Qwen's ChatML format."""
    assistant = "<|im_start|>assistant\n"
    user = "<|im_start|>user\n"
    end_of_turn = "<|im_end|>\n"
    parts = (
        f"<|im_start|>system\n{system_prompt}{end_of_turn}{user}",
        "<|vision_start|>",
        f"<|vision_end|>{end_of_turn}{assistant}",
        f"\n{user}",
    )
    template = PromptTemplate(*(tokenizer.encode(ChatText(part)) for part in parts))
    older = tokenizer.encode(ChatText(f"\n{assistant}"))
    return template._replace(older_response_prefix=older)


def smolvlm_template(tokenizer: Tokenizer, request: str) -> PromptTemplate:
    """Returns the template in SmolVLM's chat format, for images without tiles."""
    parts = (
        "<|im_start|>User:",
        "<fake_token_around_image><global-img>",
        "<fake_token_around_image>",
        "\nUser:",
        f" {request}",
        "<end_of_utterance>\nAssistant:",
    )
    return PromptTemplate(*(tokenizer.encode(ChatText(part)) for part in parts))
