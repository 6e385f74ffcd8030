"""Turns a journal into the dashboard's timeline: headlines, and their full texts."""

import contextlib
import json
import textwrap
from collections.abc import Sequence
from typing import TypedDict

from jaxlab.research import study
from jaxlab.research.llm.context import reply_text
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.state import parse_calls, read_result
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import ToolError

HEADLINE_CHARS = 240
_ROUTINE_KINDS = "tool_end", "run_start", "run_end", "gate", "ack"
_TEXT_FIELDS = {
    "agent_start": "task",
    "agent_end": "summary",
    "question": "text",
    "note": "text",
    "ack": "decision",
    "finish": "why",
}
"""The field that is all of an event's text, by its kind."""


class Entry(TypedDict):
    """A line of the timeline; `read_entry` returns its full text."""

    i: int
    """The index of its event."""
    time: float
    agent: str
    headline: str
    failed: bool
    routine: bool
    """Whether the page shows it only on request."""


def list_entries(events: Sequence[Event]) -> list[Entry]:
    """Returns an entry for each event that concerns the user, oldest first."""
    entries = []
    for event in events:
        if not (headline := _format_headline(event)):
            continue
        if len(headline) > HEADLINE_CHARS:
            headline = f"{headline[:HEADLINE_CHARS]}…"
        agent = event.data["agent"] if event.kind == "agent_start" else event.agent
        failed = _has_failed(event)
        entry = Entry(
            i=event.i,
            time=event.t,
            agent="user" if event.kind == "human" else agent,
            headline=headline,
            failed=failed,
            routine=event.kind in _ROUTINE_KINDS and not failed,
        )
        entries.append(entry)
    return entries


def _has_failed(event: Event) -> bool:
    if event.kind == "gate":
        return not event.data["ok"]
    status = event.data.get("status", "ok")
    return event.kind == "model_error" or status not in ("ok", "done", "person")


def _format_headline(event: Event) -> str | None:
    data = event.data
    match event.kind:
        case "agent_start":
            return f"Task: {data['task']}"
        case "agent_end":
            return f"{data['status'].capitalize()}: {data['summary']}"
        case "reply":
            return reply_text(data["message"])
        case "question" | "note":
            return f"{event.kind.capitalize()}: {data['text']}"
        case "human":
            command = "message" if data["command"] == "say" else data["command"]
            action = f"{command.capitalize()} {data['target']}".strip()
            return f"{action}: {data['text']}" if data["text"] else action
        case "plan" | "amendment":
            return f"Registered plan {data['n']}"
        case "look":
            verdicts = [f"{name} is {found}" for name, found in data["found"].items()]
            return f"Analyzed plan {data['plan']}: {', '.join(verdicts) or 'no tests'}"
        case "approval_request":
            return f"Asked you to approve {data['what']}"
        case "retract":
            return f"Retracted try {data['n']}: {data['reason']}"
        case "tool_end":
            return f"Called {data['tool']}: {data['status']}"
        case "finish":
            return f"Ended: {data['why']}"
    line = study.format_event(event)
    return line and line[0].upper() + line[1:]


def read_entry(ws: Workspace, events: Sequence[Event], i: int) -> str:
    """Returns the full text of event `i`; raises `IndexError` if there is none."""
    kind = events[i].kind
    data = events[i].data
    if kind in _TEXT_FIELDS:
        return data[_TEXT_FIELDS[kind]]
    if kind == "reply":
        return reply_text(data["message"])
    with contextlib.suppress(ToolError):  # without its file, the event itself remains
        if kind in ("plan", "amendment"):
            return _format_value(ws.read_json(f"plans/{data['n']}.json"))
        if kind == "tool_end":
            return _format_call(ws, events, events[i])
    return _format_value(data)


def _format_call(ws: Workspace, events: Sequence[Event], end: Event) -> str:
    """Returns a call's arguments and result; a rejected one has no `tool_start`."""
    replies = [event.data["message"] for event in events if event.kind == "reply"]
    arguments = {c.id: c.raw_args or c.args for r in replies for c in parse_calls(r)}
    result = read_result(ws, end.data["result"])
    return _format_value(
        {"arguments": arguments.get(end.data["call"]), "result": result}
    )


def _format_value(value: object) -> str:
    """Formats JSON as an outline, in which a text keeps its lines."""
    if isinstance(value, str):
        return value
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        value = dict(enumerate(value, start=1))
    if not isinstance(value, dict) or not value:
        return json.dumps(value, ensure_ascii=False)
    lines = []
    for name, item in value.items():
        text = _format_value(item)
        if "\n" in text or (item and isinstance(item, dict)):
            lines += [f"{name}:", textwrap.indent(text, "  ")]
        else:
            lines.append(f"{name}: {text}")
    return "\n".join(lines)
