"""The state of a study, folded from the events in its journal.

The driver has no other state: it appends an event and then applies it, so a killed
study resumes exactly where its journal ends.
"""

import dataclasses
import json
import re
from collections.abc import Iterable
from typing import Any, TypeGuard

from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import DELEGATIONS_PER_MESSAGE, Ref


@dataclasses.dataclass(frozen=True)
class Call:
    """A tool call that a model made."""

    id: str
    """SESSION.TURN.INDEX, assigned by the driver."""
    tool: str
    args: dict[str, Any] | None
    """None if the model's arguments are not a JSON object."""
    raw_args: str = ""
    """The raw arguments, if they are not a JSON object."""


@dataclasses.dataclass(frozen=True)
class Reply:
    """A model's response in one turn."""

    turn: int
    message: dict[str, Any]
    """The pydantic-ai `ModelResponse` as JSON."""
    calls: tuple[Call, ...]


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The result of a tool call."""

    call: Call
    status: str
    """One of ok, error, refused, held, interrupted, unknown."""
    result: Any
    """A JSON value; a long one is stored as {"blob": SHA-256, "head": prefix}."""
    refs: tuple[Ref, ...]
    event: int


@dataclasses.dataclass(frozen=True)
class Remark:
    """A message to an agent from the user or the driver."""

    origin: str
    """Either "human" or "driver"."""
    id: str
    text: str


@dataclasses.dataclass(frozen=True)
class Question:
    """An agent's question to the user."""

    agent: str
    text: str


Entry = Reply | Outcome | Remark
PROGRESS_KINDS = ("plan", "amendment", "run_end", "fact", "figure", "section", "paper")
"""Event kinds that count as progress for loop detection."""
TEXT_COMMANDS = ("say", "interrupt")
"""Commands whose text reopens a finished study."""


@dataclasses.dataclass
class Session:
    """One agent's work on one task."""

    id: str
    agent: str
    task: str
    refs: tuple[Ref, ...]
    call: str | None
    """ID of the `delegate` call that started it; None for the manager."""
    earlier_remarks: tuple[Remark, ...]
    """User messages that preceded the session."""
    entries: list[Entry] = dataclasses.field(default_factory=list)
    turns: int = 0
    status: str | None = None
    """None while the session is open."""
    summary: str = ""
    result: tuple[Ref, ...] = ()
    unanswered: list[str] = dataclasses.field(default_factory=list)
    """IDs of the user messages that no turn has followed yet."""
    digest_end: int = 0
    """Entries before this index appear only in the digest."""
    offload: frozenset[str] = frozenset()
    """IDs of the calls whose arguments and results are truncated in the prompt."""
    stuck_check_start: int = 0
    """Loop detection starts here; advanced on resuming after failed gates."""
    history: Ref | None = None
    """The file that lists all references and calls, after a compaction."""
    reopened_at: int = 0
    """Number of turns before a user message last reopened the session."""
    last_reply: int = 0
    """Index of the last `reply` event."""
    max_tokens: int | None = None
    """Output limit of the last request; earlier releases did not record it."""

    def pending(self) -> list[Call]:
        """Returns the calls of the last turn that have no outcome yet."""
        done = {e.call.id for e in self.entries if isinstance(e, Outcome)}
        last = next((e for e in reversed(self.entries) if isinstance(e, Reply)), None)
        return [c for c in last.calls if c.id not in done] if last else []


@dataclasses.dataclass
class Usage:
    """The resources that a study has used."""

    tokens_in: int = 0
    tokens_out: int = 0
    usd: float = 0.0
    requests: int = 0
    wall: float = 0.0
    """Running time in seconds, summed over resumptions."""
    delegations: int = 0


@dataclasses.dataclass
class Study:
    """The state of a study."""

    question: str = ""
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    sessions: dict[str, Session] = dataclasses.field(default_factory=dict)
    remarks: list[Remark] = dataclasses.field(default_factory=list)
    messages: set[str] = dataclasses.field(default_factory=set)
    """IDs of all journaled user messages."""
    runs: dict[str, str] = dataclasses.field(default_factory=dict)
    """Status by run ID; "running" until the run ends."""
    plan: dict[str, Any] | None = None
    """Data of the last plan or amendment event."""
    findings: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    """The latest findings of each gate."""
    notes: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    refs: dict[str, Ref] = dataclasses.field(default_factory=dict)
    """Every reference that a tool returned, by "KIND:ID"."""
    started: dict[str, int] = dataclasses.field(default_factory=dict)
    """Index of the last `tool_start` event, by call ID."""
    usage: Usage = dataclasses.field(default_factory=Usage)
    approvals: dict[str, bool] = dataclasses.field(default_factory=dict)
    """The user's decision on each approval request."""
    approval_requests: list[str] = dataclasses.field(default_factory=list)
    chars_per_token: float | None = None
    """The lowest ratio that the server's token counts have shown."""
    characters: int = 0
    """Size of the last request."""
    finished: dict[str, Any] | None = None
    last_progress: int = 0
    """Index of the last event that counts as progress."""
    _started_at: float = 0.0
    _wall_before: float = 0.0
    paused: float | None = None
    """Time at which the user paused the study; None if it is not paused."""
    _paused_seconds: float = 0.0
    reserved_usd: list[float] = dataclasses.field(default_factory=list)
    """The most that each request without a reply may have cost; see `Budget.usd`."""
    last_message: int = 0
    """Index of the last message or interrupt, which the models must read."""
    awaited: str | None = None
    """The target of the approval for which the current call waits."""
    questions: list[Question] = dataclasses.field(default_factory=list)
    """The questions that no message has followed yet."""

    @property
    def denied_plans(self) -> list[int]:
        """The numbers of the plans on which the user's last decision was `deny`."""
        count = self.plan["n"] if self.plan else 0
        numbers = range(1, count + 1)
        return [
            n for n in numbers if self.approvals.get(format_plan_target(n)) is False
        ]

    def apply(self, event: Event) -> None:
        """Updates the state with one event."""
        data = event.data
        kind = event.kind
        if kind in ("study", "resume"):
            self._wall_before = self.usage.wall
            self._started_at = event.t
            self.paused = None
        self.usage.wall = self.wall(event.t)
        handler = getattr(self, f"_on_{kind}", None)
        if handler is not None:
            handler(event, data)
        if kind in PROGRESS_KINDS:
            self.last_progress = event.i

    def _on_study(self, event: Event, data: dict[str, Any]) -> None:
        self.question = data["question"]
        self.options = data["options"]

    def _on_resume(self, event: Event, data: dict[str, Any]) -> None:
        if "settings" in data:  # for example a larger budget, which tools read too
            self.options = {**self.options, "settings": data["settings"]}
        # Runs must not receive these variables either. Earlier releases had only one.
        keys = [data["key_env"]] if "key_env" in data else data.get("later_key_envs")
        if keys:
            names = [*self.options.get("later_key_envs", ()), *keys]
            self.options = {**self.options, "later_key_envs": names}
        if "agent_models" in self.options:
            models = dict(self.options["agent_models"])
            for agent, names in data.get("agent_models", {}).items():
                models[agent] = list(dict.fromkeys([*models.get(agent, ()), *names]))
            self.options = {**self.options, "agent_models": models}
        if self.finished is not None and self.finished["status"] == "gates":
            for session in self.sessions.values():
                session.stuck_check_start = len(session.entries)
        self.finished = None

    def _on_agent_start(self, event: Event, data: dict[str, Any]) -> None:
        self.sessions[data["session"]] = Session(
            data["session"],
            data["agent"],
            data["task"],
            tuple(Ref(**r) for r in data["refs"]),
            data["call"],
            tuple(self.remarks),
        )
        self.usage.delegations += data["call"] is not None

    def _on_agent_end(self, event: Event, data: dict[str, Any]) -> None:
        session = self.sessions[data["session"]]
        session.status = data["status"]
        session.summary = data["summary"]
        session.result = tuple(Ref(**r) for r in data["refs"])
        if session.unanswered:  # a message arrived during the last turn
            self._reopen(session)

    def _reopen(self, session: Session) -> None:
        if session.call is None and session.status is not None:
            session.status = None
            session.reopened_at = session.turns
            session.stuck_check_start = len(session.entries)

    def _on_reply(self, event: Event, data: dict[str, Any]) -> None:
        session = self.sessions[data["session"]]
        calls = tuple(parse_calls(data["message"]))
        session.entries.append(Reply(data["turn"], data["message"], calls))
        session.turns += 1
        session.last_reply = event.i
        session.unanswered = []
        del self.reserved_usd[-1:]
        usage = data["usage"]
        self.usage.tokens_in += usage["input"]
        self.usage.tokens_out += usage["output"]
        self.usage.usd += usage["usd"]
        if usage["input"] and self.characters:
            ratio = self.characters / usage["input"]
            known = self.chars_per_token
            self.chars_per_token = ratio if known is None else min(known, ratio)

    def _on_request(self, event: Event, data: dict[str, Any]) -> None:
        self.usage.requests += 1
        self.characters = data["characters"]
        self.sessions[data["session"]].max_tokens = data.get("max_tokens")
        self.reserved_usd.append(data.get("reserved_usd", 0.0))

    def _on_model_error(self, event: Event, data: dict[str, Any]) -> None:
        if data.get("rate_limited"):
            self.usage.requests -= 1
        if not data.get("billable"):
            del self.reserved_usd[-1:]

    def _on_tool_start(self, event: Event, data: dict[str, Any]) -> None:
        self.started[data["call"]] = event.i

    def _on_tool_end(self, event: Event, data: dict[str, Any]) -> None:
        session = self.sessions[data["session"]]
        call = next(c for c in session.pending() if c.id == data["call"])
        refs = tuple(Ref(**r) for r in data["refs"])
        outcome = Outcome(call, data["status"], data["result"], refs, event.i)
        session.entries.append(outcome)
        self.awaited = None
        for ref in refs:
            self.refs[f"{ref.kind}:{ref.id}"] = ref

    def _on_remark(self, event: Event, data: dict[str, Any]) -> None:
        remark = Remark("driver", str(event.i), data["text"])
        self.sessions[data["session"]].entries.append(remark)

    def _on_human(self, event: Event, data: dict[str, Any]) -> None:
        self.messages.add(data["message"])
        command = data["command"]
        text = data["text"]
        if command in ("approve", "deny"):
            self.approvals[data["target"]] = command == "approve"
            if data["target"] == self.awaited:
                self.awaited = None
        elif command == "say":
            self.questions = []
        elif command in ("pause", "resume", "stop"):
            self._paused_seconds = self._total_paused(event.t)
            self.paused = event.t if command == "pause" else None
        if text:
            self.last_message = event.i
            self._deliver(Remark("human", data["message"], text), command)
        elif command == "interrupt":
            self.last_message = event.i
            if session := self.active():
                notice = "a person interrupted your work, and ended any runs"
                session.entries.append(Remark("driver", data["message"], notice))

    def _deliver(self, remark: Remark, command: str) -> None:
        self.remarks.append(remark)
        for session in self.sessions.values():
            if command in TEXT_COMMANDS:
                self._reopen(session)
            if session.status is None:
                session.entries.append(remark)
                session.unanswered.append(remark.id)

    def _on_approval_request(self, event: Event, data: dict[str, Any]) -> None:
        self.approval_requests.append(data["target"])
        self.awaited = data["target"]

    def _on_question(self, event: Event, data: dict[str, Any]) -> None:
        self.questions.append(Question(event.agent, data["text"]))

    def _on_plan(self, event: Event, data: dict[str, Any]) -> None:
        self.plan = data

    _on_amendment = _on_plan

    def _on_run_start(self, event: Event, data: dict[str, Any]) -> None:
        self.runs[data["run"]] = "running"

    def _on_run_end(self, event: Event, data: dict[str, Any]) -> None:
        self.runs[data["run"]] = data["status"]

    def _on_gate(self, event: Event, data: dict[str, Any]) -> None:
        self.findings[data["gate"]] = [] if data["ok"] else data["findings"]

    def _on_note(self, event: Event, data: dict[str, Any]) -> None:
        self.notes.append(data)

    def _on_compact(self, event: Event, data: dict[str, Any]) -> None:
        session = self.sessions[data["session"]]
        session.digest_end = data["cut"]
        session.offload = frozenset(data["offload"])
        session.history = Ref(**data["history"])

    def _on_finish(self, event: Event, data: dict[str, Any]) -> None:
        self.finished = data

    def delegations(self, budget: int) -> int:
        """Returns the delegation limit, which each user message raises."""
        return budget + DELEGATIONS_PER_MESSAGE * len(self.messages)

    def wall(self, now: float) -> float:
        """Returns the total running time in seconds, including pauses."""
        return self._wall_before + max(now - self._started_at, 0.0)

    def active_seconds(self, now: float) -> float:
        """Returns the running time without pauses, which the budget limits."""
        return self.wall(now) - self._total_paused(now)

    def _total_paused(self, now: float) -> float:
        since = now if self.paused is None else self.paused
        return self._paused_seconds + max(now - since, 0.0)

    def active(self) -> Session | None:
        """Returns the innermost open session, whose agent is currently working."""
        open_sessions = [s for s in self.sessions.values() if s.status is None]
        return open_sessions[-1] if open_sessions else None


def fold_events(events: Iterable[Event]) -> Study:
    """Returns the state after applying `events` in order."""
    study = Study()
    for event in events:
        study.apply(event)
    return study


def find_denials(events: Iterable[Event]) -> set[int]:
    """Returns the plans on which the user's last decision was `deny`."""
    kinds = "study", "plan", "amendment", "approval_request", "human"
    return set(fold_events(e for e in events if e.kind in kinds).denied_plans)


MESSAGE_ID = re.compile(r"(Message )?\d{20}-[0-9a-f]{8}: ")  # hidden from the user


def is_blob(result: object) -> TypeGuard[dict[str, str]]:
    """Returns whether a journaled tool result only refers to its long text."""
    return isinstance(result, dict) and set(result) == {"blob", "head"}


def read_result(workspace: Workspace, result: object) -> object:
    """Returns a journaled tool result, from its blob if it is long."""
    return workspace.read_json(f"blobs/{result['blob']}") if is_blob(result) else result


def format_plan_target(number: int) -> str:
    """Returns the name under which the user approves or denies a plan."""
    return f"plan-{number}"


def format_call(call: Call) -> str:
    """Formats a call briefly for logs."""
    args = call.args or {}
    arguments = ", ".join(
        f"{k}={MESSAGE_ID.sub('', str(v))[:60]}" for k, v in list(args.items())[:3]
    )
    return f"{call.tool}({arguments})"


def parse_calls(message: dict[str, Any]) -> Iterable[Call]:
    """Yields the tool calls of a `ModelResponse` in JSON form."""
    for part in message["parts"]:
        if part["part_kind"] != "tool-call":
            continue
        args = part.get("args")
        raw_args = args if isinstance(args, str) else json.dumps(args)
        if isinstance(args, str):
            try:
                args = json.loads(args or "{}")
            except ValueError:
                args = None
        if args is None and raw_args in ("null", ""):
            args = {}
        if isinstance(args, dict):
            yield Call(part["tool_call_id"], part["tool_name"], args)
        else:
            yield Call(part["tool_call_id"], part["tool_name"], None, raw_args)
