"""The rule-based model (`--model rule`), a scripted stand-in for an LLM.

It is a pure function of the transcript, so it behaves the same after a resume, in a
replay, or behind an HTTP server. A rule is a function from one agent's `TranscriptView`
to its next `Action`; the built-in ones are in `manager.rules`.
"""

import dataclasses
import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from jaxlab.research.llm.client import ModelFailure
from jaxlab.research.llm.context import DIGEST_PREFIX
from jaxlab.research.types import Ref

if TYPE_CHECKING:
    from pydantic_ai.messages import ModelMessage, ModelResponse
    from pydantic_ai.models.function import AgentInfo

AGENT_PATTERN = re.compile(r"You are the agent '([^']+)'")
TASK_PATTERN = re.compile(r"Task: (.*?)(?:\n\nReferences: |\n\nMessage |\Z)", re.DOTALL)
REFERENCES_PATTERN = re.compile(r"\n\nReferences: (\[.*?\])(?:\n\n|\Z)", re.DOTALL)
MESSAGE_PATTERN = re.compile(
    r"Message (\S+) from a person: (.*?)(?=\n\nMessage |\Z)", re.S
)


@dataclasses.dataclass(frozen=True)
class CompletedCall:
    """A completed tool call and its result."""

    tool: str
    args: dict[str, Any]
    status: str
    data: Any
    refs: tuple[dict[str, Any], ...] = ()


@dataclasses.dataclass(frozen=True)
class UserMessage:
    """A user's message in the transcript."""

    id: str
    text: str
    after: int
    """Number of calls that completed before the message."""


@dataclasses.dataclass(frozen=True)
class Action:
    """The tool call that a rule chooses next."""

    tool: str
    args: dict[str, Any]


@dataclasses.dataclass(frozen=True)
class TranscriptView:
    """The parsed transcript of an agent's session, as passed to a rule."""

    agent: str
    task: str
    given: tuple[dict[str, Any], ...]
    """The references that came with the task."""
    tools: tuple[str, ...]
    agents: dict[str, str]
    """Purposes of the agents that this one can delegate to, by name."""
    done: tuple[CompletedCall, ...]
    said: tuple[UserMessage, ...]
    """The user's messages."""

    def call(self, tool: str, **args: object) -> Action:
        """Returns the action that calls a tool."""
        return Action(tool, args)

    def finish(self, summary: str = "done", refs: Sequence[Any] = ()) -> Action:
        """Returns the action that ends the task."""
        rows = [r if isinstance(r, dict) else dataclasses.asdict(r) for r in refs]
        return Action("finish", {"summary": summary, "refs": rows})

    def last(self, tool: str, **args: object) -> CompletedCall | None:
        """Returns the latest call of `tool` whose arguments include `args`."""
        for done in reversed(self.done):
            matches = all(done.args.get(k) == v for k, v in args.items())
            if done.tool == tool and matches:
                return done
        return None

    @property
    def results(self) -> tuple[CompletedCall, ...]:
        """The successful calls."""
        return tuple(d for d in self.done if d.status == "ok")

    def refs(self, kind: str) -> list[Ref]:
        """Returns the references of a kind, from the task and then from results."""
        rows = [*self.given, *(r for d in self.done for r in d.refs)]
        latest = {row["id"]: Ref(**row) for row in rows if row["kind"] == kind}
        return list(latest.values())


Rule = Callable[[TranscriptView], Action]


def make_policy(
    rules: Mapping[str, Rule],
) -> "Callable[[list[ModelMessage], AgentInfo], ModelResponse]":
    """Returns the function for pydantic-ai's `FunctionModel` that applies `rules`."""

    def policy(messages: Sequence["ModelMessage"], info: Any) -> "ModelResponse":
        from pydantic_ai.messages import ModelResponse, ToolCallPart

        view = parse_transcript(messages, [t.name for t in info.function_tools])
        rule = rules.get(view.agent, _default_rule)
        try:
            action = rule(view)
        except Exception as error:  # rules are deterministic, so do not retry
            cause = f"{type(error).__name__}: {error}"
            text = f"the rule for agent {view.agent} failed with {cause}"
            raise ModelFailure(text, retryable=False) from error
        call = ToolCallPart(action.tool, action.args, f"c{len(view.done)}")
        return ModelResponse([call])

    return policy


def _default_rule(view: TranscriptView) -> Action:
    return view.finish(f"the rule policy has no rule for the agent {view.agent}")


def parse_transcript(messages: Sequence[Any], tools: Sequence[str]) -> TranscriptView:
    """Parses a transcript in the format of `jaxlab.research.llm.context`."""
    agent = ""
    task = ""
    task_refs = []
    agents = {}
    done: list[CompletedCall] = []
    user_messages: dict[str, UserMessage] = {}
    calls: dict[str, tuple[str, dict[str, Any]]] = {}
    for message in messages:
        for part in message.parts:
            kind = part.part_kind
            if kind == "system-prompt":
                match = AGENT_PATTERN.search(part.content)
                agent = match[1] if match else ""
                agents = dict(re.findall(r"^- (\S+): (.*)$", part.content, re.M))
            elif kind == "user-prompt":
                text = part.content
                if text.startswith("Task: "):
                    match = TASK_PATTERN.match(text)
                    task = match[1] if match else ""
                    refs_match = REFERENCES_PATTERN.search(text)
                    task_refs = json.loads(refs_match[1]) if refs_match else []
                    text = text[len("Task: ") + len(task) :]
                if text.startswith(DIGEST_PREFIX):
                    done += _calls_from_digest(json.loads(text[len(DIGEST_PREFIX) :]))
                elif not text.startswith("The driver says"):
                    for id, message_text in MESSAGE_PATTERN.findall(text):
                        parsed = UserMessage(id, message_text.strip(), len(done))
                        user_messages.setdefault(id, parsed)
            elif kind == "tool-call":
                args = part.args_as_dict()
                calls[part.tool_call_id] = (part.tool_name, args)
            elif kind == "tool-return":
                name, args = calls[part.tool_call_id]
                row = _parse_result(part.content)
                refs = tuple(row.get("refs", ()))
                status = row["status"]
                data = row.get("data")
                if status != "held":  # so that the rule chooses the call again
                    done.append(CompletedCall(name, args, status, data, refs))
    said = tuple(user_messages.values())
    return TranscriptView(
        agent, task, tuple(task_refs), tuple(tools), agents, tuple(done), said
    )


def _parse_result(content: object) -> dict[str, Any]:
    row = json.loads(content) if isinstance(content, str) else content
    return row if isinstance(row, dict) else {"status": "error", "data": row}


def _calls_from_digest(digest: dict[str, Any]) -> list[CompletedCall]:
    calls = []
    for row in digest["calls"]:
        if row["status"] == "held":
            continue
        args = row["args"] if isinstance(row["args"], dict) else {}
        parts = [ref.partition(":") for ref in row["refs"]]
        refs = tuple({"kind": kind, "id": id} for kind, _, id in parts)
        calls.append(CompletedCall(row["tool"], args, row["status"], row["data"], refs))
    return calls
