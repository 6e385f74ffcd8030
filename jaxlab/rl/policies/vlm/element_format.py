"""The action format `element`: a page as a prompt, and its valid responses.

The tokens of all valid responses follow the prompt's in the instruction array. So they
are stored with each step, and the trainer applies the constraint that decoding did.
"""

import re
from typing import Any

import gymnasium
import numpy as np
from gymnasium import spaces

from jaxlab.data.tokenizer import byte_tokenizer, load_tokenizer
from jaxlab.errors import ConfigError
from jaxlab.rl.envs.elements import ALL_KINDS, Page, decode_page, format_element
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.envs.wrappers.tokenize import pad_instruction
from jaxlab.rl.policies.element.actions import list_candidates

NAME = "element"
REQUEST = (
    "Answer with one action, using the listed numbers: click ELEMENT, type ELEMENT "
    "VALUE, select ELEMENT OPTION, scroll_up, scroll_down or finish."
)
DECLINE_HINT = "If this cannot be done, answer decline."
CLEAR_HINT = "To empty a field, answer clear ELEMENT."
RESPONSE_TOKENS = 20
"""Room for a response and its EOS, even at one token per character."""
RECENT_ACTIONS = 4
_RESPONSE = re.compile(
    rf"({'|'.join(ALL_KINDS)})(?: ([0-9]{{1,5}}))?(?: ([0-9]{{1,5}}))?"
)


def format_response(action: ElementAction) -> str:
    """Returns a response such as ` type 3 0`; raises ConfigError for a span."""
    if action.span:
        raise ConfigError(
            "policy.action_format element types only the instruction's listed values, "
            "but an action types another span; use element-name with envs.span_words"
        )
    numbers = "".join(f" {x}" for x in (action.element, action.choice) if x >= 0)
    return f" {action.kind}{numbers}"


def parse_response(text: str) -> ElementAction:
    """Inverts `format_response`; any other text gives a click on no element."""
    if (match := _RESPONSE.fullmatch(text.strip())) is None:
        return ElementAction("click")
    return ElementAction(match[1], int(match[2] or -1), int(match[3] or -1))


def format_prompt(page: Page, decline: bool = False) -> str:
    """Returns the instruction, its values, the recent actions and the elements."""
    lines = [page.instruction, *[DECLINE_HINT] * decline]
    if any("editable" in element.state for element in page.elements):
        lines.append(f"Values: {_format_choices(page.values)}")
    if any("clearable" in element.state for element in page.elements):
        lines.append(CLEAR_HINT)
    if recent := page.history[-RECENT_ACTIONS:]:
        lines.append("Done: " + ", ".join(f"{x.kind} {x.name}".strip() for x in recent))
    names = [element.name for element in page.elements]
    for element in page.elements:
        line = format_element(element)
        if element.context and (not element.name or names.count(element.name) > 1):
            line += f' near "{element.context}"'
        if element.options:
            line += f" options: {_format_choices(element.options)}"
        lines.append(line)
    return "\n".join([*lines, ""]).encode(errors="replace").decode()


def _format_choices(choices: tuple[str, ...]) -> str:
    return ", ".join(f'{index} "{text}"' for index, text in enumerate(choices))


class PromptSpace(spaces.Box):
    """The space of a prompt's ids, followed by those of its valid responses."""

    def __init__(self, vocab_size: int, prompt_length: int, max_actions: int) -> None:
        length = prompt_length + max_actions * RESPONSE_TOKENS
        super().__init__(0, vocab_size, (length,), np.int32)
        self.prompt_length = prompt_length


class PagePrompt(gymnasium.ObservationWrapper):
    """Replaces the instruction's ids by an element of `PromptSpace`.

    `model` has the tokenizer; None: bytes. Ids are offset by 1, so that 0 is padding.
    """

    def __init__(
        self,
        env: gymnasium.Env,
        model: str | None,
        length: int,
        max_actions: int,
        decline: bool = False,
    ) -> None:
        super().__init__(env)
        self._tokenizer = byte_tokenizer() if model is None else load_tokenizer(model)
        self._length = length
        self._max_actions = max_actions
        self._decline = decline
        space = env.observation_space
        assert isinstance(space, spaces.Dict)
        ids = PromptSpace(self._tokenizer.vocab_size, length, max_actions)
        self.observation_space = spaces.Dict({**space.spaces, "instruction": ids})

    def observation(self, observation: dict[str, Any]) -> dict[str, Any]:
        """Tokenizes the page in the observation's text."""
        page = decode_page(observation["text"]) or Page(observation["text"])
        actions = list_candidates(page, self._max_actions, self._decline)
        texts = [format_prompt(page, self._decline), *map(format_response, actions)]
        prompt, *responses = self._tokenizer.encode_batch(texts)
        table = np.zeros((self._max_actions, RESPONSE_TOKENS), np.int32)
        for row, ids in zip(table, responses, strict=False):
            row[: len(ids) + 1] = np.append(ids, [self._tokenizer.eos]) + 1
        prompt = pad_instruction((prompt + 1).tolist(), self._length)
        return observation | {"instruction": np.concatenate([prompt, table.ravel()])}
