"""The built-in rules, which take a study from its question to a reviewed paper.

All arithmetic and statistics are in the tools, so a rule only picks the next tool.

The task, note and summary texts are journaled, reach other agents, and are matched when
a study resumes; do not reword them.
"""

import dataclasses
from typing import Any

from jaxlab.research.manager.agents import AGENTS, COMMON_TOOLS, NEEDED_TOOLS
from jaxlab.research.manager.rule_model import (
    Action,
    CompletedCall,
    Rule,
    TranscriptView,
)
from jaxlab.research.review import checks
from jaxlab.research.types import Ref
from jaxlab.research.writeup import templates

# Keywords of a user message that requests another plan; see `next_plan.follow_up`.
REQUEST_KEYWORDS = ("also", "try", "add", "drop")


def manager(view: TranscriptView) -> Action:
    """Delegates to each agent in the order of `TASKS`, and then finishes."""
    if view.last("read_question") is None:
        return view.call("read_question")
    handled = " ".join(_task_and_summary(d) for d in view.done if d.tool == "delegate")
    noted = " ".join(str(d.args) for d in view.done if d.tool == "note")
    for message in view.said:
        if message.id in handled or message.id in noted:
            continue
        has_run = "experiment" in view.agents and _was_delegated(view, "experiment")
        if _is_request(message.text) and has_run:
            task = f"Message {message.id}: {message.text}"
            return _delegate(view, "experiment", task)
        if not _is_request(message.text):
            text = f"Message {message.id} from a person is not understood by the rule "
            text += f"policy, and is recorded: {message.text[:300]}"
            return view.call("note", text=text, type="question")
    builtin_agents = {agent for agent, _ in TASKS}
    plugin_tasks = [(a, PLUGIN_TASK) for a in view.agents if a not in builtin_agents]
    for agent, task in (*TASKS[:2], *plugin_tasks, *TASKS[2:]):
        if agent not in view.agents:
            if (action := _take_over(view, agent)) is not None:
                return action
        elif not _was_delegated(view, agent, since=_last_experiment(view)):
            return _delegate(view, agent, task)
    return _retry(view) or view.finish(_closing_summary(view), _paper_refs(view))


def _take_over(view: TranscriptView, agent: str) -> Action | None:
    """Returns the next action in the role of a removed `agent`, for the agent at work.

    The action comes from the removed agent's rule. Returns None if the agent at work
    was not given the removed agent's tool, or if that role's work is finished.
    """
    if NEEDED_TOOLS.get(agent) not in view.tools:
        return None
    (spec,) = (spec for spec in AGENTS if spec.name == agent)
    tools = {*spec.tools} - {*COMMON_TOOLS, "read_question"}
    since = 0 if agent == "experiment" else _last_experiment(view)
    done = [d for d in view.done[since:] if d.tool in tools or _is_finding(d)]
    action = RULES[agent](dataclasses.replace(view, done=tuple(done)))
    return None if action.tool == "finish" else action


def _is_finding(done: CompletedCall) -> bool:
    text = str(done.args.get("text"))
    return done.tool == "note" and text.startswith(("Plan ", "Cannot be done"))


def _retry(view: TranscriptView) -> Action | None:
    """Delegates the paper once more after the first `finish` that the gates reject."""
    finishes = [i for i, d in enumerate(view.done) if d.tool == "finish"]
    rejected = [i for i in finishes[-2:] if view.done[i].status != "ok"]
    if not rejected or rejected != finishes[-1:]:
        return None
    for agent in ("curator", "writer", "proofreader", "reviewer"):
        if agent in view.agents and not _was_delegated(view, agent, since=rejected[0]):
            return _delegate(view, agent, RETRY_TASK)
    return None


def _closing_summary(view: TranscriptView) -> str:
    reviewed = " and reviewed" if "reviewer" in view.agents else ""
    return f"The paper is compiled{reviewed}."


TASKS = (
    ("ideation", "Say what is known of the question and what is to be compared."),
    ("experiment", "Register the plans that the question needs, and make their runs."),
    ("curator", "Compute the facts of all plans and draw their figures."),
    ("writer", "Write the paper from the facts and compile it."),
    ("proofreader", "Read the compiled paper once more."),
    ("reviewer", "Review the paper against its evidence."),
)
PLUGIN_TASK = "Do your part with these runs, before the paper is written."
RETRY_TASK = "Do your part again: the gates have findings."


def ideation(view: TranscriptView) -> Action:
    """Looks up past findings and reports the proposed comparison."""
    if view.last("past_findings") is None:
        return view.call("past_findings")
    if (proposed := view.last("follow_up")) is None:
        return view.call("follow_up")
    past = view.last("past_findings")
    num_findings = len(past.data) if past and isinstance(past.data, list) else 0
    why = proposed.data.get("why", "") if isinstance(proposed.data, dict) else ""
    return view.finish(f"{num_findings} earlier findings are known. Next: {why}"[:1000])


def experiment(view: TranscriptView) -> Action:
    """Registers and runs plans, including user requests, until none is left."""
    last = view.done[-1] if view.done else None
    if (request := _pending_request(view)) is not None:
        return view.call("follow_up", request=request, register_plan=True)
    if last is None:
        return view.call("follow_up", register_plan=True)
    data: dict[str, Any] = last.data if isinstance(last.data, dict) else {}
    if last.tool == "follow_up":
        last_request = last.args.get("request")
        if last.status == "ok" and data.get("next") == "run":
            previous_run = view.last("run_plan", plan=data["plan_number"])
            if previous_run is None or previous_run.status not in ("error", "refused"):
                return view.call("run_plan", plan=data["plan_number"])
            why = f"The runs cannot be made: {previous_run.data}"
            return view.finish(f"{why}. {_handled_summary(view)}"[:1100])
        why = str(data.get("why", last.data))
        if last_request:
            text = f"Cannot be done by the rule policy: {last_request} ({why})"
            return view.call("note", text=text[:1500], type="question")
        if (note_action := _note_finding(view)) is not None:
            return note_action
        refs = [*_paper_refs(view), *view.refs("run")[-8:]]
        return view.finish(f"{why}. {_handled_summary(view)}"[:1100], refs)
    if last.tool == "note" and _plans_finished(view):
        refs = [*_paper_refs(view), *view.refs("run")[-8:]]
        return view.finish(f"The plans are over. {_handled_summary(view)}"[:1100], refs)
    if last.tool == "run_plan" and data.get("waiting"):
        return view.call("run_plan", plan=last.args["plan"])
    return view.call("follow_up", register_plan=True)


def _note_finding(view: TranscriptView) -> Action | None:
    last_run = view.last("run_plan")
    data = last_run.data if last_run and isinstance(last_run.data, dict) else {}
    verdicts = data.get("found")
    if not last_run or not verdicts:
        return None
    plan = f"plans/{last_run.args['plan']}.json"
    if any(d.tool == "note" and plan in d.args.get("refs", ()) for d in view.done):
        return None
    summary = ", ".join(f"{name}: {verdict}" for name, verdict in verdicts.items())
    negative = not {"higher", "lower"} & set(verdicts.values())
    text = f"Plan {last_run.args['plan']} found {summary}."[:1900]
    kind = "negative" if negative else "finding"
    return view.call("note", text=text, type=kind, refs=[plan])


def _plans_finished(view: TranscriptView) -> bool:
    """Returns whether `follow_up` found no further plan and the result is noted."""
    follow_up = view.last("follow_up")
    data = follow_up.data if follow_up and isinstance(follow_up.data, dict) else {}
    was_requested = follow_up is not None and follow_up.args.get("request")
    no_plan = data.get("next") == "none" and not was_requested
    return no_plan and _note_finding(view) is None


def curator(view: TranscriptView) -> Action:
    """Computes the facts and plots the figures."""
    if (facts := view.last("compute_facts")) is None:
        return view.call("compute_facts")
    if facts.status != "ok":
        return view.finish(f"There are no facts: {facts.data}"[:1000])
    if view.last("make_figures") is None:
        return view.call("make_figures")
    summary = "The facts are computed and the figures drawn."
    return view.finish(summary, view.refs("file"))


def writer(view: TranscriptView) -> Action:
    """Collects citations, drafts each section and compiles the paper."""
    for query in templates.CITATION_QUERIES:
        if view.last("cite", query=query) is None:
            return view.call("cite", query=query)
    for section in templates.SECTIONS:
        if view.last("draft_section", section=section) is None:
            return view.call("draft_section", section=section, place=True)
    return _compile_and_finish(view)


def proofreader(view: TranscriptView) -> Action:
    """Recompiles the paper; the templates need no proofreading."""
    return _compile_and_finish(view)


def reviewer(view: TranscriptView) -> Action:
    """Runs the gates and records their findings as blockers."""
    if (checked := view.last("check_gates")) is None:
        return view.call("check_gates")
    if view.last("record_review") is None:
        data = checked.data
        findings = data if isinstance(data, dict) else {"gates": [str(data)]}
        findings = {k: v for k, v in findings.items() if v != "ok" and k != "G10"}
        blockers = [f"{k}: {x}"[:300] for k, v in findings.items() for x in list(v)[:2]]
        return view.call(
            "record_review",
            checklist={item: not blockers for item in checks.REVIEW_ITEMS},
            blockers=blockers[:8],
            comments="Checked by rules: the gates, and nothing that they cannot see.",
        )
    return view.finish("Reviewed by rules.", view.refs("file"))


def _compile_and_finish(view: TranscriptView) -> Action:
    compiled = view.last("compile_paper")
    if compiled is None:
        return view.call("compile_paper")
    if compiled.status != "ok":
        return view.finish(f"The paper does not compile: {compiled.data}"[:1100])
    return view.finish("The paper is compiled.", _paper_refs(view))


def _delegate(view: TranscriptView, agent: str, task: str) -> Action:
    files = [r for r in view.refs("file") if r.sha256][-4:]
    refs = [ref.json() for ref in (*files, *view.refs("run")[-4:])]
    return view.call("delegate", agent=agent, task=task, refs=refs)


def _was_delegated(view: TranscriptView, agent: str, since: int = 0) -> bool:
    """Returns whether a task has been delegated to `agent`.

    Only the calls from index `since` on count, since most agents must work again after
    new runs. For the agents "ideation" and "experiment", all calls count.
    """
    if agent in ("ideation", "experiment"):
        since = 0
    delegations = [d for d in view.done[since:] if d.tool == "delegate"]
    return any(d.args.get("agent") == agent for d in delegations)


def _last_experiment(view: TranscriptView) -> int:
    calls = [
        i
        for i, d in enumerate(view.done)
        if d.args.get("agent") == "experiment" or d.tool == "run_plan"
    ]
    return calls[-1] if calls else 0


def _task_and_summary(done: CompletedCall) -> str:
    summary = done.data.get("summary", "") if isinstance(done.data, dict) else ""
    return f"{done.args.get('task', '')} {summary}"


def _is_request(text: str) -> bool:
    return any(word in text.lower().split() for word in REQUEST_KEYWORDS)


def _pending_request(view: TranscriptView) -> str | None:
    """Returns the first unhandled user request, prefixed with its message ID."""
    handled = " ".join(str(d.args.get("request", "")) for d in view.done)
    requests = [f"{s.id}: {s.text}" for s in view.said if _is_request(s.text)]
    if view.task.startswith("Message "):
        requests.insert(0, view.task.removeprefix("Message "))
    for request in requests:
        if request.split(":")[0] not in handled:
            return request
    return None


def _handled_summary(view: TranscriptView) -> str:
    requests = [d.args["request"] for d in view.done if d.args.get("request")]
    ids = [str(request).split(":")[0] for request in requests]
    return f"Messages dealt with: {', '.join(ids)}." if ids else ""


def _paper_refs(view: TranscriptView) -> list[Ref]:
    paths = ("paper/paper.pdf", "paper/paper.json", "facts/ledger.json")
    return [r for r in view.refs("file") if r.id in paths or r.id.startswith("plans/")]


RULES: dict[str, Rule] = {
    "manager": manager,
    "ideation": ideation,
    "experiment": experiment,
    "curator": curator,
    "writer": writer,
    "proofreader": proofreader,
    "reviewer": reviewer,
}
