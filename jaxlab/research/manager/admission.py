"""Decides whether a tool call, and each run that it wants, may start.

Nothing starts that the user has denied, or that a model decided before it could read
the user's latest message. Plans are checked where their runs start, so the check holds
for every tool that runs one.
"""

import dataclasses

from jaxlab.research.experimentation import preregistration
from jaxlab.research.manager.interventions import Inbox
from jaxlab.research.manager.plan_summary import format_arguments, format_plan
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.state import (
    Call,
    Session,
    Study,
    format_call,
    format_plan_target,
)
from jaxlab.research.tool import Context, Tool
from jaxlab.research.types import PLAN_TOOLS, Denied, Held

_WITHOUT_OWN_APPROVAL = (*PLAN_TOOLS, "ask_user", "finish")


@dataclasses.dataclass(frozen=True)
class Admission:
    """The user's control over one tool call.

    Its checks block during a pause or a request for approval. They raise `Held` if the
    model must first read a message, and `Denied` after the user's `deny`.
    """

    study: Study
    inbox: Inbox
    session: Session
    call: Call
    autonomy: str
    patience: float

    def check_call(self, tool: Tool) -> None:
        """Admits a call that has not started yet."""
        if tool.kind == "pure":
            return
        self._check_messages()
        if self.autonomy == "approve-each" and tool.name not in _WITHOUT_OWN_APPROVAL:
            details = format_arguments(self.call.args or {})
            self._await_decision(self.call.id, format_call(self.call), details)
        self._check_denial(None)

    def guard(self, context: Context) -> Context:
        """Returns a context in which each run must be admitted."""

        def start_run(run: str, /, **data: object) -> Event:
            # Preparing a run takes time, in which a command may have arrived.
            plan = data.get("plan")
            self._check_run(plan if isinstance(plan, int) else None)
            return context.start_run(run, **data)

        return dataclasses.replace(
            context,
            start_run=start_run,
            poll=lambda: context.poll() or self._has_unread(),
            admit_plan=lambda number: self._check_plan(context, number),
        )

    def _check_plan(self, context: Context, number: int) -> None:
        """Admits a plan's next run, and requests any approval that it needs."""
        self._check_run(number)
        target = format_plan_target(number)
        if target in self.study.approvals:
            return
        # A copy of a denied plan needs approval even after `resume --autonomy full`.
        denied = self._find_overlapping_denials(context, number)
        if self.autonomy == "full" and not denied:
            return
        lines = [format_plan(context, number)]
        lines += [f"it has runs of plan {n}, which you denied" for n in denied]
        description = f"{format_call(self.call)} with plan {number}"
        self._await_decision(target, description, "\n".join(lines))
        self._check_run(number)

    def _check_run(self, plan: int | None) -> None:
        """Admits a run that is about to start; a plug-in's may have no `plan`."""
        self.inbox.poll(force=True)
        self.inbox.process_messages()
        self._check_denial(plan)
        self._check_messages()

    def _has_unread(self) -> bool:
        return self.study.last_message > self.session.last_reply

    def _check_messages(self) -> None:
        if self._has_unread():
            raise Held(
                "not done, since a person intervened after you chose this call; repeat "
                "it if it still applies"
            )

    def _check_denial(self, plan: int | None) -> None:
        if self.study.approvals.get(self.call.id) is False:
            raise Denied("a person denied this")
        if plan in self.study.denied_plans:
            raise Denied(f"a person denied plan {plan}; amend it, or do without it")

    def _await_decision(self, target: str, description: str, details: str) -> None:
        self.inbox.await_approval(
            target, description, self.patience, details, self._check_messages
        )

    def _find_overlapping_denials(self, context: Context, number: int) -> list[int]:
        """Returns the denied plans that share an unfinished run with plan `number`."""
        workspace = context.workspace

        def list_unfinished(n: int) -> set[str]:
            runs = preregistration.iter_runs(preregistration.read_plan(workspace, n))
            return {r for _, _, r in runs if not analysis.has_finished(workspace, r)}

        denied = self.study.denied_plans
        return [n for n in denied if list_unfinished(n) & list_unfinished(number)]
