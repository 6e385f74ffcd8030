"""Tells what has become of each of the user's messages."""

from collections.abc import Sequence
from typing import TypedDict

from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.state import Study, find_denials


class Message(TypedDict):
    """A message, and the agents' answers to it."""

    text: str
    state: str
    """Either "unread" or "read", or what the rules have done about it."""
    answers: list[str]


def list_messages(study: Study, events: Sequence[Event]) -> list[Message]:
    """Returns the user's messages, oldest first."""
    ids = [remark.id for remark in study.remarks]
    messages = []
    for remark in study.remarks:
        acks = [e.data for e in events if e.kind == "ack"]
        answers = [ack["decision"] for ack in acks if ack["message"] == remark.id]
        state = "read" if answers else "unread"
        # An agent that has read two messages answers both with its call for the first.
        others = [id for id in ids if id != remark.id]
        answers = [text for text in answers if not any(id in text for id in others)]
        if outcome := _find_outcome(events, remark.id):
            state = outcome
            answers = []
        messages.append(Message(text=remark.text, state=state, answers=answers))
    return messages


def _find_outcome(events: Sequence[Event], message: str) -> str:
    """Returns the result of the call that names a message's id, or "" without one."""
    calls = set()
    for event in events:
        data = event.data
        if event.kind == "note" and f"{message} from a person is not" in data["text"]:
            return "Not done: the rules know only also try, also compare and drop"
        if event.kind == "tool_start" and data["tool"] == "follow_up":
            if str(data["args"].get("request")).startswith(message):
                calls.add(data["call"])
        elif event.kind == "tool_end" and data["call"] in calls:
            result = data["result"]
            if data["status"] == "error":
                return f"Not done: {result}"
            if data["status"] == "ok" and result.get("next") == "none":
                return f"Not done: {result['why']}"
            if data["status"] == "ok" and result.get("next") == "run":
                plan = result["plan_number"]
                if plan in find_denials(events):
                    return f"Not done: you denied plan {plan}"
                return f"Done: it is in plan {plan}"
    return ""
