"""Reads a prompt and a response to which the chat template was already applied.

TRL's `apply_chat_template` writes such records, and so do many users' own scripts.
These often omit BOS, the generation prompt or the end-of-turn token, which are added.
"""

import os
import re
from typing import NamedTuple

from jaxlab.data.chat.template import Conversation

QUESTION = "jaxlabquestion"
ANSWER = "jaxlabanswer"
"""The contents of the conversation with which a template is probed."""
_TAG = re.compile(r"<[^<>\s]+>|\[[A-Z_/]+\]")
_ANSWER_HEADER = re.compile(
    r"(\[/INST\]|[<\[][^<>\s]*(assistant|Assistant)[^<>\s]*[>\]]|>(assistant|model)\b)"
    r"\s*(<[^<>\s]+>\s*)*$"
)
_HEADER_CHARACTERS = 128


class Markup(NamedTuple):
    """The text that a template puts around a question and its answer."""

    bos: str
    openings: tuple[str, ...]
    """The texts with which a rendered conversation may begin."""
    bridge: str
    """From the end of a question to the first token in the loss."""
    question_end: str
    """The start of `bridge`, which ends the user's turn."""
    ending: str
    """The template's text after the answer."""
    context_tail: int
    """The number of characters at the end of `ending` that are not in the loss."""
    stops: tuple[str, ...]
    """The texts with which a user's script may have ended an answer, longest first."""


def infer_markup(
    whole: Conversation, unanswered: str, system: str, bos: str, eos: str
) -> Markup | None:
    """Returns a template's markup; None if only white space separates its turns.

    Args:
        whole: the rendering of `QUESTION` and `ANSWER`, with its loss mask.
        unanswered: that of `QUESTION` alone, without the generation prompt.
        system: the text before the content of a system message.
        bos: the tokenizer's BOS token, or "".
        eos: its EOS token, or "".
    """
    preamble, _, bridge = whole[: whole.answers[0][0]].partition(QUESTION)
    _, found, ending = whole.partition(ANSWER)
    if not (found and bridge.strip()):
        return None
    bos = bos if preamble.startswith(bos) else ""
    openings = [bos] if bos else []
    for text in (preamble, system) if system else (preamble,):
        first_word = "".join(text.removeprefix(bos).split()[:1])
        openings += _TAG.findall(text) or [first_word]
    stops = [ending.strip(), *_TAG.findall(ending)[:1], eos]
    return Markup(
        bos=bos,
        openings=tuple(openings),
        bridge=bridge,
        question_end=os.path.commonprefix([bridge, unanswered.partition(QUESTION)[2]]),
        ending=ending,
        context_tail=len(whole) - whole.answers[-1][1],
        stops=tuple(filter(None, stops)),
    )


def has_any_template(prompt: str) -> bool:
    """Returns whether a prompt begins with a tag, and ends by opening an answer."""
    has_opening = _TAG.match(prompt.lstrip()) is not None
    return has_opening and bool(_ANSWER_HEADER.search(prompt[-_HEADER_CHARACTERS:]))


def end_answers(document: Conversation, eos: str) -> Conversation:
    """Puts a stop token into the loss, for a template that ends an answer with none.

    That is the tag which opens the next turn, as in GLM's template, or lastly `eos`.
    """
    has_last_word = not document[document.answers[-1][1] :].strip()
    ended = Conversation(document.rstrip() + eos if has_last_word else document)
    spans = []
    for start, stop in document.answers:
        tag = _TAG.match(document, stop)
        spans.append((start, tag.end() if tag else stop))
    if has_last_word:
        spans[-1] = spans[-1][0], len(ended)
    ended.answers = tuple(spans)
    return ended


def join_preformatted(
    prompt: str, response: str, markup: Markup
) -> Conversation | None:
    """Joins a prompt and a response that already have the chat template's markup.

    Returns None if the pair lacks the markup, so that the template must still be
    applied. A pair has the markup if it begins as the template does, and its prompt has
    the end of a user's turn. A question that only quotes the template's tokens does not
    qualify.

    The document's loss covers the response and its end token, or nothing if the
    response is empty.
    """
    prompt = prompt.lstrip()
    if not prompt.startswith(markup.openings):
        return None
    if (parts := _split_at_answer(prompt, response, markup)) is None:
        return None
    context, answer = parts
    if not context.startswith(markup.bos):
        context = markup.bos + context
    trimmed = answer.rstrip()
    if stop := next(filter(trimmed.endswith, markup.stops), None):
        space = markup.ending.removesuffix(markup.ending.lstrip())
        answer = trimmed.removesuffix(stop).removesuffix(space)
    document = Conversation(context + answer + markup.ending)
    if answer.strip():
        document.answers = ((len(context), len(document) - markup.context_tail),)
    return document


def _split_at_answer(
    prompt: str, response: str, markup: Markup
) -> tuple[str, str] | None:
    """Moves the assistant's header into the prompt, or adds it if neither has it."""
    # Editors and spreadsheets change white space, most of all at a cell's ends.
    bridge = r"\s*".join(map(re.escape, markup.bridge.split()))
    space = markup.bridge.removeprefix(markup.bridge.rstrip())
    text = prompt + response
    boundary = len(text) - len(response.lstrip())
    matches = [x for x in re.finditer(bridge, text) if x.start() <= boundary]
    if matches and matches[-1].end() >= len(prompt.rstrip()):
        header_end = matches[-1].end()
        answer = text[header_end:]
        return text[:header_end] + space, answer.lstrip() if space else answer
    question_end = markup.question_end.strip()
    if question_end and prompt.rstrip().endswith(question_end):
        question = prompt.rstrip().removesuffix(question_end)
        return question + markup.bridge.lstrip(), response
    # The prompt may extend into the answer, as with a "<think>" that opens it.
    return (prompt, response) if matches else None
