"""A user's actions: their JSON, and their translation to a policy's tokens.

The JSON names texts and keys instead of indexing them, so it means the same for every
policy. All functions raise ValueError with a message for the user.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jaxlab.rl.config import Envs
from jaxlab.rl.envs import elements
from jaxlab.rl.envs.action_conversion import DisplayAction
from jaxlab.rl.envs.api import ARGUMENTS, KEYS, Action, Kind, parse_action
from jaxlab.rl.envs.elements import Page
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.evaluation.render import action_points, describe_action
from jaxlab.rl.policies.api import Policy
from jaxlab.rl.policies.element.actions import list_candidates, list_targets
from jaxlab.rl.policies.element.words import split_instruction


def parse_manual_action(
    fields: Mapping[str, Any], text: str, vocabulary: Sequence[str]
) -> Action | ElementAction:
    """Parses an action on the observation that has this `text`."""
    try:
        if page := elements.decode_page(text):
            return _parse_element_action(fields, page)
        return _parse_pixel_action(fields, vocabulary)
    except (ArithmeticError, AttributeError, LookupError, TypeError) as error:
        raise ValueError(f"{str(fields)[:200]} is not an action") from error


def _parse_element_action(fields: Mapping[str, Any], page: Page) -> ElementAction:
    action = ElementAction(fields["kind"], int(fields.get("element", -1)))
    text = fields.get("text", "")
    if action.kind == "type" and not elements.find_span(page, text):
        if text not in page.values:
            raise ValueError(
                f'"{text}" is not a part of the instruction. The agent types by '
                "copying from it, letter for letter, so it could not type this. Copy "
                "the text exactly, or add it to the task's instruction."
            )
    if forms := _list_forms(page, action.kind, action.element, text):
        return forms[0]
    raise ValueError(f"this page has no action {str(dict(fields))[:200]}")


def _list_forms(page: Page, kind: str, element: int, text: str) -> list[ElementAction]:
    """Returns the valid actions of this `kind` on an element that enter `text`.

    A text to type can be given in two ways: as a span of the instruction, which comes
    first in the result, and as an index into `Page.values`.
    """
    forms = [
        action
        for action in (*elements.list_actions(page), elements.DECLINE)
        if _extract_effect(page, action) == (kind, element, text)
    ]
    if kind == "type" and (span := elements.find_span(page, text)):
        forms.insert(0, ElementAction(kind, element, span=span))
    return [action for action in forms if elements.is_valid(page, action)]


def _extract_effect(page: Page, action: ElementAction) -> tuple[str, int, str]:
    return action.kind, action.element, elements.resolve_text(page, action)


def _parse_pixel_action(fields: Mapping[str, Any], vocabulary: Sequence[str]) -> Action:
    kind = Kind[fields["kind"].upper()]
    entries = {**fields, "kind": kind}
    if kind is Kind.TYPE:
        if fields["text"] not in vocabulary[2:]:
            raise ValueError(
                f'"{fields["text"]}" is not in the environment\'s vocabulary, so the '
                "agent could not type it."
            )
        entries["token"] = vocabulary.index(fields["text"], 2)
    if kind is Kind.KEY:
        entries["key"] = {name: i for i, name in enumerate(KEYS)}[fields["key"]]
    return parse_action(entries, len(vocabulary))[0]


def serialize_manual_action(
    action: Action | ElementAction, text: str, vocabulary: Sequence[str]
) -> dict[str, Any]:
    """Inverts `parse_manual_action`, and omits the entries that do not apply."""
    if isinstance(action, ElementAction):
        page = elements.decode_page(text)
        if page is None or not elements.is_valid(page, action):
            raise ValueError(f"{action} is not valid on its page")
        fields: dict[str, Any] = {"kind": action.kind}
        if action.element >= 0:
            fields["element"] = action.element
        if action.kind in ("type", "select"):
            fields["text"] = elements.resolve_text(page, action)
        return fields
    fields = {"kind": action.kind.name.lower()}
    if action.kind is Kind.TYPE:
        return fields | {"text": vocabulary[action.token]}
    if action.kind is Kind.KEY:
        return fields | {"key": KEYS[action.key]}
    return fields | {name: getattr(action, name) for name in ARGUMENTS[action.kind]}


def describe_step(
    action: DisplayAction, text: str, vocabulary: Sequence[str]
) -> dict[str, Any]:
    """Returns an action's `description`, and its `points` on the screenshot."""
    description = describe_action(action, text, vocabulary)
    return {"description": description, "points": action_points(action, text)}


def encode_element_action(
    policy: Policy, action: ElementAction, page: Page, envs: Envs
) -> np.ndarray:
    """Returns the policy's tokens for an action by element."""
    if action == elements.DECLINE and not envs.decline:
        raise ValueError("the policy cannot decline; set envs.decline in a new run")
    effect = _extract_effect(page, action)
    for form in _list_forms(page, *effect):
        try:
            tokens = policy.tokens(form)
        except ValueError:  # a kind that this policy lacks
            continue
        decoded = policy.action(tokens)
        assert isinstance(decoded, ElementAction)
        if (
            elements.is_valid(page, decoded)
            and _extract_effect(page, decoded) == effect
        ):
            _check_offered(decoded, page, envs)
            return tokens
    raise ValueError(
        f"the policy has no action for: {elements.format_action(page, action)}"
    )


def _check_offered(action: ElementAction, page: Page, envs: Envs) -> None:
    """Raises ValueError unless the action is among those that the policy samples."""
    has_spans = envs.page_format == "features" and envs.features_version != 1
    list_offered = list_targets if has_spans else list_candidates
    offered = list_offered(page, envs.max_actions, bool(envs.decline))
    is_offered = action in offered
    if action.span:
        is_offered = ("type", action.element) in [(x.kind, x.element) for x in offered]
    if not is_offered:
        raise ValueError(
            f"the policy cannot {elements.format_action(page, action)}, because this "
            f"page has more actions than envs.max_actions {envs.max_actions}; "
            "increase it"
        )
    if has_spans and action.span:
        start, end = action.span
        words = split_instruction(page.instruction)
        if start not in {x.start for x in words} or end not in {x.end for x in words}:
            raise ValueError(
                f'"{page.instruction[start:end]}" begins or ends inside a word of the '
                "instruction, and the agent types whole words only. Type whole words, "
                "or quote this text in the task's instruction."
            )
