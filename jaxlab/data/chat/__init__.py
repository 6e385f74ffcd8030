"""Turns the records of chat datasets into text with a loss mask.

`layouts` finds the conversation in a record, and `messages` normalizes it. `turns`
renders it with the tokenizer's `template` and checks that nothing was lost.
`preformatted` reads the records that already have the template.
"""

from jaxlab.data.chat.layouts import parse_conversation
from jaxlab.data.chat.messages import Message, Messages
from jaxlab.data.chat.template import Conversation, Template, get_chat_template
from jaxlab.data.chat.turns import Renderer, end_of_turn_id, list_stop_ids

__all__ = [
    "Conversation",
    "Message",
    "Messages",
    "Renderer",
    "Template",
    "end_of_turn_id",
    "get_chat_template",
    "list_stop_ids",
    "parse_conversation",
]
