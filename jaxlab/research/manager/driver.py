"""The agent loop: a model proposes tool calls, and the driver validates and runs them.

In its plain form, each agent runs this loop, which is `Driver._run_session`:

    while the agent has not finished:
        add the user's new messages to the transcript
        stop if the budget is spent
        response = model(transcript, tools)
        for call in response:
            add the result of the call to the transcript

As in freephdlabor, no workflow is fixed. The tool `delegate` runs the same loop for
another agent, and the manager's `finish` succeeds only if the quality gates pass.

Each response, call and result is journaled, so a study that is killed at any point can
resume. A replay runs the same loop on recorded responses; the methods that only a
replay needs are at the end of `Driver`.
"""

import dataclasses
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, get_args

from jaxlab.research.experimentation import runner
from jaxlab.research.llm import client, context, server_compat
from jaxlab.research.manager import budget, interventions
from jaxlab.research.manager.admission import Admission
from jaxlab.research.manager.divergence import DivergenceCheck
from jaxlab.research.manager.interventions import Inbox
from jaxlab.research.manager.recording import Recording, rebind_refs
from jaxlab.research.manager.turns import TurnRequest
from jaxlab.research.storage.journal import Event, Journal, JournalError, canonical_json
from jaxlab.research.storage.state import (
    Call,
    Outcome,
    Remark,
    Session,
    Study,
    fold_events,
    format_call,
)
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.tool import Context, Result, Tool, tool
from jaxlab.research.types import (
    AgentSpec,
    Budget,
    BudgetSpent,
    Denied,
    GateResult,
    GatesFailed,
    Held,
    Interrupted,
    NeedsHuman,
    Ref,
    RefKind,
    Stopped,
    StoppedByUser,
    ToolError,
    to_jsonable,
)
from jaxlab.research.writeup.partial_report import revert_report, write_partial_report
from jaxlab.system import logs
from jaxlab.system.process import Process, terminate_groups

logger = logs.get_logger(__name__)

Gates = Callable[[Workspace, Sequence[Event]], Sequence[GateResult]]
Refs = list[dict[str, Any]]

DRIVER_EVENT_KINDS = frozenset(
    "study resume agent_start agent_end request reply model_error interrupted "
    "tool_start tool_end remark human ack approval_request compact run_start "
    "closing finish".split()
)
"""Events that only the driver writes."""
MAX_SUMMARY_CHARS = 1_200
"""Agents pass results as files, and a summary only points to them. The docstring of
`finish` states this limit to the model."""
_DISK_CHECK_INTERVAL_S = 2
"""Measuring the workspace visits every file, so it is throttled within a turn."""

# These bound the context that a failure takes up.
_MAX_TRACEBACK_ENTRIES = 3
_MAX_ERROR_CHARS = 1500
_MAX_QUOTED_CHARS = 200
_MAX_FINDINGS_PER_GATE = 10


@dataclasses.dataclass(frozen=True)
class StudyOutcome:
    """The exit code and status with which a study finished or stopped."""

    code: int
    """0: gates passed; 3: stopped by a limit or the user; 4: gates failed; 5: needs
    user input."""
    status: str
    why: str = ""


@dataclasses.dataclass(frozen=True)
class Settings:
    """A study's budget, and the actions that need the user's approval."""

    budget: Budget = Budget()
    autonomy: Literal["full", "approve-plan", "approve-each"] = "full"
    patience: float = 60.0
    """seconds to wait for an approval before exiting with code 5"""
    backoff: float = 0.5
    """delay before the first retry of a request, in seconds; doubles each time"""


@tool("once")
def finish(context: Context, summary: str, refs: Refs = []) -> None:  # noqa: B006
    """Ends your task and reports its outcome.

    The manager's call ends the study, or returns the quality gates that still fail.

    Args:
        summary: results, failures and open issues, in at most 1200 characters.
        refs: supporting files, each like {"kind": "file", "id": "plans/1.json"}.
    """


@tool("idempotent")
def delegate(context: Context, agent: str, task: str, refs: Refs = []) -> None:  # noqa: B006
    """Runs another agent on a task, and returns its summary when it finishes.

    Args:
        agent: the agent's name.
        task: complete instructions. The agent sees the study's question and the user's
            messages, but neither your conversation nor its own earlier tasks.
        refs: files for it to read, each like {"kind": "file", "id": "plans/1.json"}.
    """


class Driver:
    """Runs the agent loop of one study; `drive` is the entry point."""

    def __init__(
        self,
        ws: Workspace,
        journal: Journal,
        agents: Mapping[str, AgentSpec],
        tools: Mapping[str, Tool],
        backends: Mapping[str, client.Backend],
        gates: Gates,
        settings: Settings,
    ) -> None:
        self.ws = ws
        self.journal = journal
        self._backends = backends
        self.agents = agents
        self.settings = settings
        self._gates = gates
        bound_delegate = dataclasses.replace(delegate, fn=self._delegate)
        self.tools = {**tools, "finish": finish, "delegate": bound_delegate}
        self.study: Study = fold_events(journal.events)
        self._inbox = Inbox(
            ws, self.study, self._append, self._check_limits, self._terminate_runs
        )
        self._disk_checked_at = 0.0
        self._disk_bytes = 0
        self._recording = Recording({})
        backend = backends["manager"]
        self._is_replay = isinstance(backend, client.ReplayBackend)
        is_strict = self._is_replay and backend.options.replay == "strict"
        self._divergence = DivergenceCheck(backend.options) if is_strict else None

    def drive(self, question: str, options: dict[str, Any]) -> StudyOutcome:
        """Starts or resumes the study, and runs it until it finishes or is stopped."""
        self._recording = Recording(options)
        self._record_start(question, options)
        try:
            with self._inbox.catch_signals():
                root = self.study.sessions.get("s0")
                if root is None:
                    root = self._open_session("manager", self.study.question, (), None)
                self._run_session(root)
                # A message reopens the manager's session, also after the study ended.
                while interventions.has_unread_text(self.ws):
                    self._inbox.process_messages()
                    self._run_session(root)
            if self._divergence:
                self._divergence.check_facts(self.ws)
            return self._end_study(0, "done", root.summary)
        except BudgetSpent as stop:
            self._terminate_runs()
            closing_context = self._context("driver", "closing")
            report = write_partial_report(self.tools, closing_context)
            self._append("driver", "closing", **report)
            return self._end_study(3, "budget", str(stop))
        except StoppedByUser as stop:
            return self._end_study(3, "stopped", str(stop))
        except GatesFailed as stop:
            return self._end_study(4, "gates", str(stop))
        except NeedsHuman as stop:
            return self._end_study(5, "person", str(stop))

    def _run_session(self, session: Session) -> None:
        """Alternates between the model and its tool calls until the agent finishes."""
        spec = self.agents[session.agent]
        # Calls may follow `finish` in a response, and a crash may come between them.
        while session.status is None or session.pending():
            self._inbox.process_messages()
            for call in session.pending():
                self._replay_stop()
                self._run_call(session, spec, call)
                self._inbox.process_messages()
            if session.status is None:
                self._replay_stop()
                self._check_stuck(session, spec)
            if session.status is None:
                self._replay_stop()
                self._check_limits(between_turns=True)
                self._run_turn(session, spec)

    def _run_turn(self, session: Session, spec: AgentSpec) -> None:
        """Requests one response from the agent's model, and journals it."""
        request = TurnRequest(
            ws=self.ws,
            journal=self.journal,
            study=self.study,
            session=session,
            agents=self.agents,
            tools=self.tools,
            backend=self._backends[spec.name],
            budget=self.settings.budget,
            inbox=self._inbox,
            append=self._append,
        )
        try:
            turn = request.send(self.settings.backoff)
        except Interrupted:
            self._append(
                spec.name, "interrupted", session=session.id, turn=session.turns
            )
            self._terminate_runs()
        else:
            if self._divergence:
                self._divergence.check_turn(self.study.question, session)
            self._record_reply(session, spec, turn)

    def _record_reply(
        self, session: Session, spec: AgentSpec, turn: client.Turn
    ) -> None:
        """Journals a response, and answers the user messages that it follows."""
        parts = []
        ids = {}
        for part in turn.message["parts"]:
            if part["part_kind"] == "tool-call":  # a server's IDs may not be unique
                id = f"{session.id}.{session.turns}.{len(ids)}"
                ids[id] = part["tool_call_id"]
                part = part | {"tool_call_id": id}
            parts.append(part)
        metadata = {"metadata": {server_compat.CALL_IDS: ids}}
        unanswered = list(session.unanswered)
        event = self._append(
            spec.name,
            "reply",
            session=session.id,
            turn=session.turns,
            message=metadata | turn.message | {"parts": parts},
            usage={"input": turn.tokens_in, "output": turn.tokens_out, "usd": turn.usd},
        )
        calls_text = ", ".join(map(format_call, session.pending())) or "no tool"
        decision = f"{spec.name} read it and decided: {calls_text}"
        for id in unanswered:
            self._answer(session, id, decision)
        if text := context.reply_text(event.data["message"]):
            self._report_text(session, f"{spec.name}: {text}")
        logger.info(f"{spec.name}: {calls_text}")

    def _report_text(self, session: Session, line: str) -> None:
        """Logs an agent's text, and sends it as a reply to the user's last message."""
        logger.info(line)
        remarks = [e for e in session.entries if isinstance(e, Remark)]
        from_user = [remark for remark in remarks if remark.origin == "human"]
        if from_user:
            self._answer(session, from_user[-1].id, line)

    def _answer(self, session: Session, message: str, text: str) -> None:
        data = {"message": message, "session": session.id, "decision": text}
        self._append(session.agent, "ack", **data)

    def _run_call(self, session: Session, spec: AgentSpec, call: Call) -> None:
        """Runs a call; a failure becomes its result, which the model then reads."""
        record = partial(self._record_outcome, session, spec, call)
        try:
            self._execute_call(session, spec, call)
        except ToolError as error:
            record("error", str(error))
        except Held as reason:
            record("held", str(reason))
        except Denied as reason:
            record("refused", str(reason))
        except Interrupted:
            self._terminate_runs()
            record("interrupted", "a person interrupted this")
        except Stopped, JournalError, NeedsHuman, client.ReplayMiss:
            raise
        except Exception as error:  # a bug in a tool fails the call, not the study
            trace = "".join(traceback.format_exception(error)[-_MAX_TRACEBACK_ENTRIES:])
            text = f"{type(error).__name__}: {error}\n{trace}"
            record("error", text[:_MAX_ERROR_CHARS])

    def _execute_call(self, session: Session, spec: AgentSpec, call: Call) -> None:
        record = partial(self._record_outcome, session, spec, call)
        if call.id in self._recording.unstarted:
            return record("refused", None)  # replaced by the recorded outcome
        called_tool, args = self._validate_call(spec, call)
        if budget.count_repeats(session, call) >= budget.MAX_REPEATS:
            return record(
                "refused",
                f"you made this call {budget.MAX_REPEATS} times with the same "
                "result; do something else, or finish",
            )
        was_started = call.id in self.study.started
        admission = self._create_admission(session, call)
        # After a crash, a call completes its work; its runs are still checked.
        if admission and not was_started:
            # After a message, the model may never return to the plan that ran.
            running = [r for r, s in self.study.runs.items() if s == "running"]
            runner.record_late_ends(self._context("driver", call.id), running)
            admission.check_call(called_tool)
        if call.tool == "finish":
            return self._finish(session, spec, call, **args)
        # The call may have taken effect before the crash, so it is not repeated.
        if was_started and called_tool.kind == "once":
            return record("unknown", "the driver died during this call; check it")
        ids = {"session": session.id, "call": call.id}
        self._append(spec.name, "tool_start", **ids, tool=call.tool, args=call.args)
        if status := self._replay_call(call):
            return record(status, None)  # replaced by the recorded outcome
        tool_context = self._context(spec.name, call.id)
        if admission:
            tool_context = admission.guard(tool_context)
        returned = called_tool.fn(tool_context, **args)
        result = returned if isinstance(returned, Result) else Result(returned)
        for ref in result.refs:
            self.ws.check(ref)
        record("ok", result.value, result.refs)

    def _create_admission(self, session: Session, call: Call) -> Admission | None:
        """Returns the `Admission` through which the user can hold or deny a call.

        Returns None in a replay, if the recording already shows how the call was
        decided.
        """
        if call.id in self._recording.settled:
            return None
        autonomy = self.settings.autonomy
        patience = self.settings.patience
        return Admission(self.study, self._inbox, session, call, autonomy, patience)

    def _validate_call(
        self, spec: AgentSpec, call: Call
    ) -> tuple[Tool, dict[str, Any]]:
        if call.args is None:
            quoted = call.raw_args[:_MAX_QUOTED_CHARS]
            raise ToolError(f"the arguments are no JSON object: {quoted}")
        if call.tool != "finish" and call.tool not in spec.tools:
            yours = ", ".join((*spec.tools, "finish"))
            raise ToolError(f"you have no tool {call.tool!r}; yours are {yours}")
        if call.tool not in self.tools:
            raise ToolError(f"the tool {call.tool!r} is not installed")
        called_tool = self.tools[call.tool]
        return called_tool, called_tool.validate(call.args)

    def _record_outcome(
        self,
        session: Session,
        spec: AgentSpec,
        call: Call,
        status: str,
        value: object,
        refs: Sequence[Ref] = (),
    ) -> None:
        if isinstance(value, dict) and "takes" in value:
            logger.info(_format_estimate(value))
        value = to_jsonable(value)
        if self._divergence and call.id not in self._recording.outcomes:
            self._divergence.check_outcome(call, status, value)
        text = canonical_json(value)
        if len(text) > context.MAX_INLINE_CHARS:
            sha = self.ws.put_blob(text).sha256
            value = {"blob": sha, "head": text[: context.PREFIX_CHARS]}
        ids = {"session": session.id, "call": call.id, "tool": call.tool}
        data = {"status": status, "result": value, "refs": [r.json() for r in refs]}
        data = self._replay_outcome(call) or data
        self._append(spec.name, "tool_end", **ids | data)

    def _delegate(
        self,
        context: Context,
        agent: str,
        task: str,
        refs: Refs = [],  # noqa: B006
    ) -> Result:
        """Implements `delegate` by running another agent's session to its end."""
        if agent not in self.agents or agent == context.agent:
            names = ", ".join(sorted(set(self.agents) - {context.agent}))
            raise ToolError(f"there is no agent {agent!r}; there are {names}")
        sessions = self.study.sessions.values()
        # After a crash, the call resumes the session that it had opened.
        child = next((s for s in sessions if s.call == context.call), None)
        if child is None:
            limit = self.study.delegations(self.settings.budget.delegations)
            if self.study.usage.delegations >= limit:
                raise ToolError(f"all {limit} delegations are used; finish with that")
            parsed_refs = self._parse_refs(refs)
            child = self._open_session(agent, task, parsed_refs, context.call)
        self._run_session(child)
        value = {"agent": agent, "status": child.status, "summary": child.summary}
        return Result(value, child.result)

    def _finish(
        self, session: Session, spec: AgentSpec, call: Call, summary: str, refs: Refs
    ) -> None:
        """Implements `finish`; the manager's succeeds only if the gates pass."""
        checked_refs = self._parse_refs(refs)
        failed = self._failed_gates() if session.call is None else []
        if failed or call.id in self._recording.outcomes:
            findings = {
                r.gate: list(r.findings)[:_MAX_FINDINGS_PER_GATE] for r in failed
            }
            return self._record_outcome(session, spec, call, "refused", findings)
        self._record_outcome(session, spec, call, "ok", None, checked_refs)
        self._close_session(session, "done", summary[:MAX_SUMMARY_CHARS], checked_refs)

    def _complete_finish(self) -> None:
        """Closes the session whose `finish` succeeded just before a crash."""
        session = self.study.active()
        if session is None or not session.entries:
            return
        last = session.entries[-1]
        if not isinstance(last, Outcome) or last.call.tool != "finish":
            return
        if last.status == "ok" and session.turns > session.reopened_at:
            summary = (last.call.args or {})["summary"][:MAX_SUMMARY_CHARS]
            self._close_session(session, "done", summary, last.refs)

    def _failed_gates(self) -> list[GateResult]:
        results = list(self._gates(self.ws, self.journal.events))
        for r in results:
            self._append("driver", "gate", gate=r.gate, ok=r.ok, findings=r.findings)
        return [r for r in results if not r.ok]

    def _check_stuck(self, session: Session, spec: AgentSpec) -> None:
        """Ends a session that makes no progress; for the manager, ends the study."""
        why = budget.stuck_reason(session, self.study.last_progress)
        out_of_turns = session.turns - session.reopened_at >= spec.max_turns
        if why is None and not out_of_turns:
            limit = session.max_tokens or self._backends[spec.name].limits.output
            if text := budget.next_reminder(session, limit):
                self._append("driver", "remark", session=session.id, text=text)
        elif session.call is not None:
            self._close_session(session, "stuck", why or "all its turns are used", ())
        elif why is None:
            raise BudgetSpent(f"turns: all {spec.max_turns} of {spec.name} are used")
        else:
            failed = self._failed_gates()
            lines = [f"{r.gate}: {', '.join(r.findings[:3])}" for r in failed]
            details = "; ".join(lines)
            raise GatesFailed(f"the manager is stuck ({why}); {details}")

    def _check_limits(self, between_turns: bool = False) -> None:
        limits = self.settings.budget
        now = time.monotonic()
        disk_check_due = (
            between_turns or now - self._disk_checked_at > _DISK_CHECK_INTERVAL_S
        )
        if limits.disk is not None and disk_check_due:
            self._disk_bytes = self.ws.size()
            self._disk_checked_at = now
        turns = self.study.usage.requests
        if not between_turns:
            turns -= 1  # the request in flight does not count, so that it can finish
        wall = self.study.active_seconds(time.time())
        usage = dataclasses.replace(self.study.usage, wall=wall, requests=turns)
        if why := budget.exhausted_limit(usage, self._disk_bytes, limits):
            raise BudgetSpent(why)

    def _start_run(self, agent: str, call: str, run: str, /, **data: object) -> Event:
        if run not in self._recording.runs.get(call, {run}):
            raise Interrupted  # the recorded call returned before this run
        limit = self.settings.budget.runs
        runs = self.study.runs
        if run not in runs and limit is not None and len(runs) >= limit:
            raise BudgetSpent(f"runs: {limit} of {limit}")
        return self._append(agent, "run_start", run=run, **data)

    def _append(self, agent: str, kind: str, /, **data: object) -> Event:
        # The state changes only through journaled events, so a resume can rebuild it.
        event = self.journal.append(agent, kind, **to_jsonable(data))
        self.study.apply(event)
        self._replay_user_input(kind)
        return event

    def _record(self, agent: str, kind: str, /, **data: object) -> Event:
        if kind in DRIVER_EVENT_KINDS:
            raise ToolError(f"events of kind {kind!r} are the driver's")
        return self._append(agent, kind, **data)

    def _context(self, agent: str, call: str) -> Context:
        return Context(
            self.ws,
            agent,
            call,
            self.study.options,
            partial(self._record, agent),
            lambda: self.journal.events,
            partial(self._start_run, agent, call),
            self._inbox.poll,
        )

    def _record_start(self, question: str, options: dict[str, Any]) -> None:
        """Journals the start of a new study, or the resumption of an earlier one."""
        unreviewed = {} if options.get("reviewed", True) else {"reviewed": False}
        if self.journal.events:
            data = {"since": len(self.journal.events), "settings": self.settings}
            data |= unreviewed | self._describe_models()
            interventions.end_unread_pause(self.ws)
            self._append("driver", "resume", **data)
            self._complete_finish()
            revert_report(self.ws)
        else:
            options = (
                options | self._describe_models() | self._recording.initial_options
            )
            header = {"schema": 1, "question": question, "options": options}
            self._append("driver", "study", **header, **unreviewed)

    def _describe_models(self) -> dict[str, object]:
        """Returns the agents' models, and the variables that runs must not receive."""
        if self._is_replay:
            return {}
        models = {agent: backend.options for agent, backend in self._backends.items()}
        return {
            "agent_models": {agent: [m.model] for agent, m in models.items()},
            "later_key_envs": sorted({m.key_env for m in models.values()} - {""}),
        }

    def _open_session(
        self, agent: str, task: str, refs: Sequence[Ref], call: str | None
    ) -> Session:
        name = f"s{len(self.study.sessions)}"
        data = {"session": name, "agent": agent, "task": task, "call": call}
        self._append("driver", "agent_start", **data, refs=refs)
        return self.study.sessions[name]

    def _close_session(
        self, session: Session, status: str, summary: str, refs: Sequence[Ref]
    ) -> None:
        data = {"session": session.id, "status": status, "summary": summary}
        event = self._append(session.agent, "agent_end", **data, refs=refs)
        self._report_text(session, f"{session.agent} {status}: {event.data['summary']}")

    def _end_study(self, code: int, status: str, why: str) -> StudyOutcome:
        self._terminate_runs()
        paper = self.ws.root / "paper/paper.pdf"
        if code == 4 and paper.is_file():  # do not leave a rejected paper in place
            paper.rename(paper.with_name("refused.pdf"))
        self._append("driver", "finish", code=code, status=status, why=why)
        return StudyOutcome(code, status, why)

    def _parse_refs(self, rows: Refs) -> tuple[Ref, ...]:
        if self._is_replay:
            rows = rebind_refs(rows, self.ws)
        refs = []
        for row in rows:
            try:
                ref = Ref(**{"kind": "file", **row})
                if ref.kind not in get_args(RefKind) or not isinstance(ref.id, str):
                    raise TypeError(f"kind is one of {', '.join(get_args(RefKind))}")
            except TypeError as error:
                raise ToolError(f"{row} is no reference: {error}") from None
            self.ws.check(ref)
            refs.append(ref)
        return tuple(refs)

    def _terminate_runs(self) -> None:
        jobs = []
        for run, status in self.study.runs.items():
            path = f"runs/{run}/process.json"
            if status == "running" and self.ws.exists(path):
                row = self.ws.read_json(path)
                jobs.append(Process(row["pid"], row["started"]))
        terminate_groups(*jobs)

    # Replay. A live study has an empty recording, so these methods do nothing in it.

    def _replay_stop(self) -> None:
        """Raises `StoppedByUser` at the point where the recorded study was stopped."""
        self._recording.check_stop(self.journal.events, self.ws, self._append)

    def _replay_call(self, call: Call) -> str | None:
        """Copies a call that cannot run again, and returns its status; else None."""
        if call.id in self._recording.rejected:
            return "error"
        if call.id in self._recording.skipped:
            effects = self._recording.skipped[call.id]
            self._recording.copy_effects(effects, self.ws, self._append)
            return "ok"
        return None

    def _replay_outcome(self, call: Call) -> dict[str, Any] | None:
        """Returns the recorded outcome that replaces a call's own, if there is one."""
        recorded = self._recording.outcomes.get(call.id)
        if not recorded:
            return None
        self._recording.copy_blobs(recorded, self.ws)
        return recorded | {"refs": rebind_refs(recorded["refs"], self.ws)}

    def _replay_user_input(self, kind: str) -> None:
        """Applies the settings or intervention that followed an event of this kind."""
        if kind in ("study", "resume") and self._recording.initial_options:
            row = self.study.options["settings"]
            self.settings = Settings(**row | {"budget": Budget(**row["budget"])})
        if due := self._recording.next_intervention(self.journal.events):
            self._append(due.agent, due.kind, **due.data | {"replayed": True})


def _format_estimate(result: dict[str, Any]) -> str:
    """Returns the log line for the cost estimate in a tool's result."""
    subject = f"plan {result['plan_number']}" if "plan_number" in result else "it"
    why = f" ({result['why']})" if "why" in result else ""
    return f"{subject} takes {result['takes']}{why}"
