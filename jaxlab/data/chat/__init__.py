"""Turns the records of chat datasets into text with a loss mask.

`layouts` finds the conversation in a record, and `messages` normalizes it. `turns`
renders it with the tokenizer's `template` and checks that nothing was lost.
`preformatted` reads the records that already have the template.
"""

from jaxlab.data.chat.layouts import (
    CONVERSATION_COLUMNS,
    PROMPT_RESPONSE_COLUMNS,
    parse_conversation,
)
from jaxlab.data.chat.messages import Message, Messages
from jaxlab.data.chat.template import (
    Conversation,
    Template,
    end_of_turn_id,
    get_chat_template,
    list_stop_ids,
)
from jaxlab.data.chat.turns import Renderer, make_renderer

__all__ = [
    "CONVERSATION_COLUMNS",
    "PROMPT_RESPONSE_COLUMNS",
    "Conversation",
    "Message",
    "Messages",
    "Renderer",
    "Template",
    "end_of_turn_id",
    "get_chat_template",
    "list_stop_ids",
    "make_renderer",
    "parse_conversation",
]
