"""Detects a server that drops part of each long request, from the usage it reports."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from jaxlab.research.llm.context import count_characters
from jaxlab.research.types import NeedsHuman

if TYPE_CHECKING:
    from pydantic_ai.messages import ModelMessage

MIN_GROWTH_CHARS = 2000
MAX_CHARS_PER_TOKEN = 20
"""Five times that of English text, so that repetitive results raise no alarm."""


class _Request(NamedTuple):
    characters: int
    result_characters: int
    """The characters of tool results alone; servers may omit reasoning and images."""
    tokens: int


class TruncationCheck:
    """Stops a study when a conversation grows but its reported tokens do not."""

    def __init__(self) -> None:
        self._requests: dict[object, list[_Request]] = {}

    def check(
        self, conversation: object, messages: Sequence["ModelMessage"], tokens: int
    ) -> None:
        """Records a request and its reported input tokens; may raise `NeedsHuman`."""
        parts = [part for message in messages for part in message.parts]
        results = [part.content for part in parts if part.part_kind == "tool-return"]
        text = sum(len(str(x)) for x in results if not isinstance(x, list))
        new = _Request(count_characters(messages, ()), text, tokens)
        requests = self._requests.setdefault(conversation, [])
        requests.append(new)
        if any(_lacks_tokens(old, new) for old in requests):
            most = max(request.tokens for request in requests)
            raise NeedsHuman(
                f"the server reads at most {most} tokens of ever longer requests, so "
                "the agents lose their task; raise its context length (for Ollama, "
                "OLLAMA_CONTEXT_LENGTH), and resume with that as --window"
            )


def _lacks_tokens(old: _Request, new: _Request) -> bool:
    growth = min(
        new.characters - old.characters, new.result_characters - old.result_characters
    )
    explained = (new.tokens - old.tokens) * MAX_CHARS_PER_TOKEN
    return growth >= MIN_GROWTH_CHARS and explained < growth
