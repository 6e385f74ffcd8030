"""The action format `element-name`: responses such as `type Email "ada@example.com"`.

A pretrained model copies a name from its prompt more readily than it looks up a number.
The instruction array holds the prompt, the valid actions and their `ResponseTree`. An
action is stored as one token that does not depend on the page, and not as its text.

Shape suffixes: b batch, l prompt length, n actions.
"""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import gymnasium
import numpy as np
from gymnasium import spaces

from jaxlab.data.tokenizer import byte_tokenizer, load_tokenizer
from jaxlab.errors import ConfigError
from jaxlab.rl.envs import elements
from jaxlab.rl.envs.elements import Element, Page
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.notices import report_truncation, warn_once
from jaxlab.rl.policies.vlm.element_format import DECLINE_HINT, RECENT_ACTIONS
from jaxlab.rl.policies.vlm.response_tree import PADDING, ResponseTree, build_tree

NAME = "element-name"
REQUEST = "Next action?"
# The layout of an action's token, which is stored.
_KIND_IDS = 16
_SPAN_KIND = _KIND_IDS - 1
_ELEMENT_IDS = 1024
_SPAN_LENGTHS = 128
_ARGUMENTS = 1024 * _SPAN_LENGTHS
_SHOWN_STATES = ("checked", "selected", "expanded", "invalid")
_QUOTES = '"“”„«»'


def encode_action(action: ElementAction) -> int | None:
    """Returns an action's token; None if an index or its span is too large for one."""
    kind = elements.ALL_KINDS.index(action.kind)
    argument = action.choice + 1
    if action.span:
        start, end = action.span
        if end - start >= _SPAN_LENGTHS:
            return None
        kind = _SPAN_KIND
        argument = start * _SPAN_LENGTHS + end - start
    if action.element + 1 >= _ELEMENT_IDS or argument >= _ARGUMENTS:
        return None
    return (argument * _ELEMENT_IDS + action.element + 1) * _KIND_IDS + kind


def encode_demonstration(action: ElementAction) -> np.ndarray:
    """Implements `Policy.tokens`."""
    token = encode_action(action) if isinstance(action, ElementAction) else None
    if token is None:
        raise ConfigError(f"policy.action_format {NAME} cannot express {action}")
    return np.array([token], np.int32)


def decode_action(tokens: np.ndarray) -> ElementAction:
    """Implements `Policy.action`."""
    rest, kind = divmod(max(int(tokens[0]), 0), _KIND_IDS)
    argument, element = divmod(rest, _ELEMENT_IDS)
    if kind != _SPAN_KIND:
        return ElementAction(elements.ALL_KINDS[kind], element - 1, argument - 1)
    start, length = divmod(argument, _SPAN_LENGTHS)
    return ElementAction("type", element - 1, span=(start, start + length))


def name_elements(page: Page) -> list[str]:
    """Returns a name for each element; equal ones are numbered."""
    names = [x.name or x.hint or x.role for x in page.elements]
    totals = Counter(names)
    counts = Counter[str]()
    for index, name in enumerate(names):
        counts[name] += 1
        if totals[name] > 1:
            names[index] = f"{name} #{counts[name]}"
    return names


def format_prompt(page: Page, decline: bool = False) -> str:
    """Returns the instruction, the elements, the page's text and the recent actions."""
    names = name_elements(page)
    lines = list(map(_format_element, page.elements, names, strict=False))
    listed_words = set(" ".join(lines).casefold().split())
    if not listed_words.issuperset(page.text.casefold().split()):
        lines.append(f"Text: {page.text}")
    recent = [
        f"{past.kind} {names[past.element] if past.element >= 0 else past.name}".strip()
        for past in page.history[-RECENT_ACTIONS:]
    ]
    lines.append(f"Done: {', '.join(recent) or 'nothing'}")
    return "\n".join([page.instruction, *[DECLINE_HINT] * decline, *lines])


def _format_element(element: Element, name: str) -> str:
    line = f"{element.role} {name}"
    if element.context and name != element.name:
        line += f" near {element.context}"
    if element.options:
        line += f" ({', '.join(element.options)})"
    if element.value:
        line += f" = {element.value}"
    return " ".join([line, *(x for x in element.state if x in _SHOWN_STATES)])


def format_response(page: Page, names: Sequence[str], action: ElementAction) -> str:
    """Returns a valid action's response; `names` are those of `name_elements`."""
    if action.element < 0:
        return f" {action.kind}"
    text = elements.resolve_text(page, action)
    argument = {"type": f' "{text}"', "select": f": {text}"}.get(action.kind, "")
    return f" {action.kind} {names[action.element]}{argument}"


def list_actions(page: Page, span_words: int) -> list[ElementAction]:
    """Returns the valid actions, with spans of up to `span_words` words.

    The least useful come last, where a limit drops them: the longest spans, and then
    the options that the instruction does not mention.
    """
    words = _find_words(page.instruction)
    texts = dict.fromkeys(
        page.instruction[start:end]
        for extra_words in range(min(span_words, len(words)))
        for (start, _), (_, end) in zip(words, words[extra_words:], strict=False)
    )
    fields = [x.id for x in page.elements if "editable" in x.state and not x.options]
    actions = elements.list_actions(page) + [
        ElementAction("type", field, span=elements.find_span(page, text))
        for text in texts
        if text not in page.values
        for field in fields
    ]
    instruction = page.instruction.casefold()
    actions.sort(
        key=lambda x: elements.resolve_text(page, x).casefold() not in instruction
    )
    return actions


def _find_words(text: str) -> list[tuple[int, int]]:
    """Returns the start and end of each word, without the punctuation around it."""
    spans = []
    for match in re.finditer(r"\S+", text):
        start = match.end() - len(match[0].lstrip(_QUOTES + "("))
        end = match.start() + len(match[0].rstrip(_QUOTES + ".,;:!?)"))
        if start < end:
            spans.append((start, end))
    return spans


class EncodedPages(NamedTuple):
    """The contents of a batch of instruction arrays."""

    prompt_bl: Any
    """Token ids, offset by 1; 0 is padding, which leaves room for the tree's nodes."""
    actions_bn2: Any
    """Two tokens of each action, since a value is also a span; padding is negative."""
    tree: ResponseTree


class TreeSpace(spaces.Box):
    """The space of one page's `EncodedPages`, as a flat array."""

    def __init__(self, prompt_length: int, max_actions: int) -> None:
        # A tree has fewer than two branches for each leaf.
        self.table_shapes = (max_actions, 2), (prompt_length, 2), (2 * max_actions, 4)
        self.prompt_length = prompt_length
        size = prompt_length + sum(rows * width for rows, width in self.table_shapes)
        super().__init__(PADDING, np.iinfo(np.int32).max, (size,), np.int32)

    def pack(self, prompt_l: np.ndarray, *tables: np.ndarray) -> np.ndarray:
        """Pads and joins one page's prompt, actions, nodes and branches."""
        parts = [np.pad(prompt_l, (0, self.prompt_length - len(prompt_l)))]
        for table, (rows, _) in zip(tables, self.table_shapes, strict=True):
            padding = (0, rows - len(table)), (0, 0)
            parts.append(np.pad(table, padding, constant_values=PADDING).ravel())
        return np.concatenate(parts).astype(np.int32)

    def unpack(self, instruction: Any) -> EncodedPages:
        """Splits a batch of results of `pack`."""
        start = self.prompt_length
        tables = []
        for rows, width in self.table_shapes:
            stop = start + rows * width
            tables.append(instruction[:, start:stop].reshape(-1, rows, width))
            start = stop
        prompt_bl = instruction[:, : self.prompt_length]
        return EncodedPages(prompt_bl, tables[0], ResponseTree(*tables[1:]))


class PageTree(gymnasium.ObservationWrapper):
    """Replaces the instruction's ids by an element of `TreeSpace`.

    `model` has the tokenizer; None: bytes. The prompt and the tree's nodes share
    `length` tokens. If they need more, the nodes get at most half.
    """

    def __init__(
        self,
        env: gymnasium.Env,
        model: str | None,
        length: int,
        max_actions: int,
        span_words: int,
        decline: bool = False,
    ) -> None:
        super().__init__(env)
        self._tokenizer = byte_tokenizer() if model is None else load_tokenizer(model)
        self._space = TreeSpace(length, max_actions)
        self._max_actions = max_actions
        self._span_words = span_words
        self._decline = decline
        space = env.observation_space
        assert isinstance(space, spaces.Dict)
        self.observation_space = spaces.Dict(
            {**space.spaces, "instruction": self._space}
        )

    def observation(self, observation: dict[str, Any]) -> dict[str, Any]:
        """Tokenizes the page in the observation's text."""
        page = elements.decode_page(observation["text"]) or Page(observation["text"])
        valid = [elements.DECLINE] * self._decline + list_actions(
            page, self._span_words
        )
        actions = [x for x in valid if encode_action(x) is not None]
        actions = actions[: self._max_actions]
        names = name_elements(page)
        texts = [format_response(page, names, action) for action in actions]
        text = format_prompt(page, self._decline) + "\n"
        prompt, *responses = self._encode([text, *texts])
        rows = [
            ((*ids, self._tokenizer.eos), _list_tokens(page, action))
            for ids, action in zip(responses, actions, strict=True)
        ]
        length = self._space.prompt_length
        max_nodes = max(length - len(prompt), length // 2)
        while True:
            sorted_responses, tokens = zip(*sorted(rows), strict=True)
            tree = build_tree(sorted_responses)
            if len(tree.nodes_m2) <= max_nodes:
                break
            rows.pop()
        if len(rows) < len(valid):
            warn_once(
                f"a page's actions do not all fit in envs.max_actions "
                f"{self._max_actions} and envs.tokens {length}, so the policy can "
                "neither choose nor clone the others; increase them"
            )
        room = length - len(tree.nodes_m2)
        if len(prompt) > room:
            report_truncation(
                f"a page and its actions are longer than envs.tokens {length}, so the "
                "policy does not see the end of the page; increase it",
                needed=len(prompt) + len(tree.nodes_m2),
            )
        ids = self._space.pack(np.add(prompt[:room], 1), np.array(tokens), *tree)
        return observation | {"instruction": ids}

    def _encode(self, texts: Sequence[str]) -> list[list[int]]:
        valid_texts = [text.encode(errors="replace").decode() for text in texts]
        return [ids.tolist() for ids in self._tokenizer.encode_batch(valid_texts)]


def _list_tokens(page: Page, action: ElementAction) -> tuple[int, int]:
    """Returns an action's token, and an equivalent token.

    An action that types one of `Page.values` can also be written as typing a span of
    the instruction, and the second token is that of the span. If there is no such span,
    both tokens are the same.
    """
    token = encode_action(action)
    assert token is not None
    if action.kind != "type":
        return token, token
    span = elements.find_span(page, elements.resolve_text(page, action))
    as_span = ElementAction("type", action.element, span=span)
    return token, (encode_action(as_span) if span else None) or token
