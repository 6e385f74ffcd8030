"""Reads a record of preference data as two conversations with one prompt.

The forms are TRL's, with an explicit or an implicit prompt, and those of LLaMA-Factory
and OpenAI.
"""

import os
import re
from collections.abc import Callable, Mapping
from typing import Any

from jaxlab.data.chat.layouts import PREFERENCE_COLUMNS, as_turns, parse_conversation
from jaxlab.data.chat.messages import Messages, normalize_messages, parse_cell
from jaxlab.data.chat.template import Conversation
from jaxlab.data.readers import fold_name, get_field
from jaxlab.data.report import IN_THE_LOSS, OMITTED_PREFIX
from jaxlab.errors import UserError


def find_pair_columns(
    row: Mapping[str, Any], columns: Mapping[str, str]
) -> tuple[str, str] | None:
    """Returns a record's columns of a chosen and a rejected response, if any."""
    if "chosen" in columns:
        return columns["chosen"], columns["rejected"]
    names = {fold_name(name): name for name in row}
    for chosen, rejected in PREFERENCE_COLUMNS:
        if chosen in names and rejected in names:
            return names[chosen], names[rejected]
    return None


def parse_pair(
    row: Mapping[str, Any],
    columns: Mapping[str, str],
    notes: list[str],
    joins_strings: bool = False,
) -> list[Messages] | None:
    """Returns the chosen and the rejected conversation; None if the record has no pair.

    Each is read as the same prompt with a `completion` would be. Two whole texts, which
    only their common beginning divides into prompt and answer, get no chat template.

    Args:
        row: as in `parse_conversation`.
        columns: as in `parse_conversation`.
        notes: as in `parse_conversation`.
        joins_strings: see `ReadOptions.joins_string_pairs`.
    """
    if (names := find_pair_columns(row, columns)) is None:
        return None
    try:
        answers = [get_field(row, name) for name in names]
    except KeyError:
        return None
    roots = {fold_name(name.partition(".")[0]) for name in names}
    context = {k: v for k, v in row.items() if fold_name(k) not in roots}
    request = parse_cell(context.get("input"))
    if isinstance(request, Mapping) and "messages" in request:  # OpenAI's form
        context = {k: v for k, v in context.items() if k != "input"} | dict(request)
    others = {k: v for k, v in columns.items() if k not in ("chosen", "rejected")}
    others["response"] = "chosen"
    has_prompt = parse_conversation(context | {"chosen": ""}, others) is not None
    if (implicit := _split_prompt(answers, has_prompt)) is not None:
        prompt, *answers = implicit
        context = {k: v for k, v in context.items() if fold_name(k) != "prompt"}
        context["prompt"] = prompt
        others["prompt"] = "prompt"
    has_trl_prompt = "prompt" in map(fold_name, context) and "prompt" not in columns
    pair = []
    for answer, answer_notes in zip(answers, (notes, []), strict=True):
        messages = parse_conversation(
            context | {"chosen": answer}, others, answer_notes
        )
        if messages is None:
            return None
        are_strings = messages.separator is not None and as_turns(answer) is None
        if has_trl_prompt and are_strings and (len(messages) == 2 or not joins_strings):
            messages.is_text = joins_strings or implicit is not None
            messages.separator = ""
        pair.append(messages)
    return pair


def _split_prompt(answers: list[Any], has_prompt: bool) -> list[Any] | None:
    """Returns the prompt and the rest of each answer, if the answers contain it."""
    chosen, rejected = answers
    turns = [as_turns(chosen), as_turns(rejected)]
    if None not in turns:
        first, second = (normalize_messages(x, []) for x in turns)
        if first[0]["role"] == "assistant":
            return None
        size = 0
        while size < min(len(first), len(second)) - 1 and first[size] == second[size]:
            size += 1
        if first[size]["role"] != "assistant" or second[size]["role"] != "assistant":
            raise UserError("the chosen and the rejected answer have different prompts")
        return [first[:size], first[size:], second[size:]]
    if has_prompt or not (isinstance(chosen, str) and isinstance(rejected, str)):
        return None
    common = os.path.commonprefix([chosen, rejected])
    if chosen and rejected and not common:  # the prompt is in an unknown column
        return None
    # Ending the prompt before a space keeps the tokens of the whole text.
    words = re.match(r".*\S(?= )", common, re.DOTALL)
    size = words.end() if words else len(common)
    return [chosen[:size], chosen[size:], rejected[size:]]


def render_pair(
    pair: list[Messages],
    render: Callable[[Messages, list[str]], list[Any]],
    notes: list[str],
) -> list[Conversation]:
    """Returns a pair as one document, or none if it cannot be trained on."""
    chosen_notes: list[str] = []
    rejected_notes: list[str] = []
    chosen = render(pair[0], chosen_notes)
    rejected = render(pair[1], rejected_notes)
    if not (chosen and rejected):
        reason = "a pair with an empty answer or prompt"
    elif len(chosen) + len(rejected) > 2:
        reason = "the chat template rewrites the earlier turns of a pair's answer"
    elif chosen == rejected:
        reason = "a pair of identical answers"
    else:
        notes += chosen_notes
        notes += [x for x in rejected_notes if x == IN_THE_LOSS or x not in notes]
        chosen[0].rejected = rejected[0]
        return chosen
    notes.append(f"dropped row: {reason}")
    notes += [x for x in chosen_notes + rejected_notes if x.startswith(OMITTED_PREFIX)]
    return []
