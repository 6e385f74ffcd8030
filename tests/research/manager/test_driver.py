"""Tests the driver's guarantees under any model output and any crash."""

import dataclasses
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from jaxlab.errors import ConfigError, UserError
from jaxlab.research.llm.client import ModelOptions
from jaxlab.research.manager.budget import parse_budget
from jaxlab.research.manager.driver import Settings
from jaxlab.research.manager.rule_model import Action
from jaxlab.research.patching import sandbox
from jaxlab.research.storage.journal import Event, JournalError, read_journal
from jaxlab.research.storage.state import fold_events
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.study import replay, resume, run, say, status
from jaxlab.research.tool import Context, tool
from jaxlab.research.types import AgentSpec, Budget, BudgetSpent, GateResult
from tests.research.support.toy import (
    drive,
    fact_values,
    quiet,
    release_runs,
    run_and_crash,
    starts,
    toy_gates,
    toy_parts,
)
from tests.support import ROOT
from tests.support.cases import campaign
from tests.support.fork_server import start_forked
from tests.support.waiting import FOREVER_S, wait_until


def events_of(folder):
    return read_journal(Path(folder) / "journal.jsonl")


def kinds(folder):
    return [e.kind for e in events_of(folder)]


def toy_gates_pass(folder):
    return all(r.ok for r in toy_gates(open_workspace(folder), events_of(folder)))


def run_with_manager(rule, folder, **options):
    """Runs the toy study with `rule` as its manager."""
    parts = toy_parts()
    parts.rule("manager", rule)
    return drive(folder, parts=parts, **options)


@pytest.mark.slow
def test_study_runs_from_question_to_finish(tmp_path):
    outcome = drive(tmp_path / "ws")
    assert (outcome.code, outcome.status) == (0, "done")
    assert [f["id"] for f in fact_values(tmp_path / "ws")["facts"]] == ["a", "b", "c"]
    study = fold_events(events_of(tmp_path / "ws"))
    assert [s.agent for s in study.sessions.values()] == [
        "manager",
        "trainer",
        "measurer",
    ]
    # The measurer received hashed references, and none of the transcript.
    measurer = study.sessions["s2"]
    assert [r.kind for r in measurer.refs] == ["run"] * 3
    assert all(r.sha256 for r in measurer.refs)
    assert study.usage.delegations == 2 and study.finished["code"] == 0
    summary = status(tmp_path / "ws")
    assert summary["state"] == "ended" and summary["runs"] == {"done": 3}
    with pytest.raises(UserError, match="already holds a study"):
        run("again", tmp_path / "ws", parts=toy_parts(), gates=toy_gates)


@pytest.mark.slow
def test_resuming_a_finished_study_repeats_nothing(tmp_path):
    drive(tmp_path / "ws")
    count = len(events_of(tmp_path / "ws"))
    assert drive(tmp_path / "ws").code == 0
    assert starts(tmp_path / "ws") == {"a": 1, "b": 1, "c": 1}
    assert [e.kind for e in events_of(tmp_path / "ws")[count:]] == ["resume", "finish"]


def test_replay_gives_the_same_kinds_of_events(tmp_path):
    drive(tmp_path / "a")
    parts = {"parts": toy_parts(), "gates": toy_gates, "log_fn": quiet}
    assert replay(tmp_path / "a", tmp_path / "b", **parts).code == 0
    assert kinds(tmp_path / "a") == kinds(tmp_path / "b")
    assert fact_values(tmp_path / "a") == fact_values(tmp_path / "b")


@pytest.mark.slow
def test_changed_prompt_replays_strictly(tmp_path):
    drive(tmp_path / "a")
    parts = toy_parts()
    spec = parts.agents["manager"]
    parts.agent(dataclasses.replace(spec, instructions="Lead otherwise."))
    options = {"parts": parts, "gates": toy_gates, "log_fn": quiet}
    assert replay(tmp_path / "a", tmp_path / "c", **options).code == 0
    assert fact_values(tmp_path / "a") == fact_values(tmp_path / "c")


# ------------------------------------------------------------------ crashes


def run_in_subprocess(folder, *, names="a b", **options):
    """Runs the study in a child process that may be killed; returns its exit code.

    The child is forked from a fork server, so imports are paid for once.
    """
    child = start_forked(
        run_and_crash, str(folder), names, preload=["pydantic_ai.direct"], **options
    )
    child.join(120)
    assert child.exitcode is not None
    return child.exitcode


@pytest.mark.slow
@pytest.mark.parametrize("after", [False, campaign(True)])
def test_resumes_after_a_kill_at_every_event_kind(tmp_path, after):
    """Sends SIGKILL before or after the fsync of each event kind, then resumes."""
    reference = tmp_path / "whole"
    assert drive(reference, "a b").code == 0
    first = {}
    for event in events_of(reference):
        first.setdefault(event.kind, event.i + 1)
    assert len(first) >= 10
    for kind, number in first.items():
        folder = tmp_path / kind
        exit_code = run_in_subprocess(folder, kill=number, after=after)
        assert exit_code == -signal.SIGKILL, kind
        assert drive(folder, "a b").code == 0, kind
        assert fact_values(folder) == fact_values(reference), kind
        ended = [e.data["run"] for e in events_of(folder) if e.kind == "run_end"]
        assert sorted(ended) == ["a", "b"], kind
        # A process that outlived the driver is adopted, not restarted.
        assert all(n <= 1 for n in starts(folder).values()), kind


@pytest.mark.campaign
@pytest.mark.slow
def test_resumes_after_repeated_kills(tmp_path):
    """CI runs `test_resumes_after_a_kill_at_every_event_kind`."""
    folder = tmp_path / "ws"
    for _ in range(40):
        if run_in_subprocess(folder, names="a b c", kill=6) == 0:
            break
    drive(tmp_path / "whole")
    assert fact_values(folder) == fact_values(tmp_path / "whole")
    assert starts(folder) == {"a": 1, "b": 1, "c": 1}


@pytest.mark.slow
def test_once_tool_is_not_repeated_after_a_crash(tmp_path):
    def rule(view):
        last = view.last("roll")
        if last is None:
            return view.call("roll")
        return view.finish(f"rolled: {last.status}")

    parts = toy_parts()
    parts.rule("manager", rule)
    folder = tmp_path / "ws"
    assert run_in_subprocess(folder, crash=True) == -signal.SIGKILL
    passing = lambda ws, events: [GateResult("G0", True)]  # noqa: E731
    outcome = drive(folder, parts=parts, gates=passing)
    assert (outcome.code, outcome.why) == (0, "rolled: unknown")
    assert (folder / "notes/rolled").read_text() == "x"


def test_run_code_is_not_repeated_after_a_crash(tmp_path, monkeypatch):
    executed = []

    class Crash(BaseException):
        """Ends the driver without any clean-up."""

    def execute_and_crash(code, folder, poll):
        executed.append(code)
        if len(executed) == 1:
            raise Crash

    def rule(view):
        last = view.last("run_code")
        return view.finish(last.status) if last else view.call("run_code", code="pass")

    monkeypatch.setattr(sandbox, "run", execute_and_crash)
    parts = toy_parts()
    parts.tool(sandbox.run_code)
    parts.agent(AgentSpec("manager", "leads", "Lead.", ("run_code",)))
    parts.rule("manager", rule)
    options = {"parts": parts, "gates": lambda ws, events: []}
    with pytest.raises(Crash):
        drive(tmp_path / "ws", **options)
    outcome = drive(tmp_path / "ws", **options)
    assert executed == ["pass"]
    assert (outcome.code, outcome.why) == (0, "unknown")


@pytest.mark.slow
def test_edited_journal_is_rejected(tmp_path):
    drive(tmp_path / "ws")
    path = tmp_path / "ws/journal.jsonl"
    path.write_text(path.read_text().replace("train: a b c", "train: a b d", 1))
    with pytest.raises(JournalError, match="event 0 was changed"):
        drive(tmp_path / "ws")


def test_second_driver_is_locked_out(tmp_path):
    folder = tmp_path / "ws"
    thread = threading.Thread(target=drive, args=(folder, "a 60 seconds"))
    thread.start()
    wait_for(folder, "run_start")
    with pytest.raises(JournalError, match="another process is running"):
        resume(folder, parts=toy_parts(), gates=toy_gates)
    say(folder, "", command="stop")
    thread.join(120)


# ------------------------------------------------------------------ interventions


def wait_for(folder, kind, count=1):
    def find_event():
        if not (Path(folder) / "journal.jsonl").exists():
            return []
        matches = [e for e in events_of(folder) if e.kind == kind]
        return matches[count - 1 : count]

    (event,) = wait_until(find_event, explain=lambda: f"no {kind} in {kinds(folder)}")
    return event


def run_in_thread(folder, names, **options):
    result = {}

    def work():
        result["ending"] = drive(folder, names, **options)

    thread = threading.Thread(target=work)
    thread.start()
    return thread, result


@pytest.mark.slow
def test_a_message_changes_what_runs(tmp_path):
    folder = tmp_path / "ws"
    thread, result = run_in_thread(folder, "a b 60 seconds")
    wait_for(folder, "run_start")
    id = say(folder, "also d")
    wait_for(folder, "ack")
    release_runs(folder, "a", "b", "d")
    thread.join(120)
    assert result["ending"].code == 0
    assert sorted(starts(folder)) == ["a", "b", "d"]
    events = events_of(folder)
    ack = next(e for e in events if e.kind == "ack" and e.data["message"] == id)
    run_d = next(e for e in events if e.kind == "run_start" and e.data["run"] == "d")
    assert ack.i < run_d.i and "train(" in ack.data["decision"]
    assert ack.data["decision"].startswith("trainer read it and decided")
    assert starts(folder) == {"a": 1, "b": 1, "d": 1}


def test_an_interrupt_ends_the_running_processes(tmp_path):
    folder = tmp_path / "ws"
    thread, result = run_in_thread(folder, f"a {FOREVER_S} seconds")
    wait_for(folder, "run_start")
    files = folder / "runs/a/starts", folder / "runs/a/process.json"
    wait_until(lambda: all(map(Path.exists, files)))
    pid = json.loads((folder / "runs/a/process.json").read_text())["pid"]
    os.kill(pid, 0)
    say(folder, "", command="interrupt")
    wait_until(lambda: not Path(f"/proc/{pid}").exists())
    say(folder, "", command="stop")
    thread.join(120)
    assert (result["ending"].code, result["ending"].status) == (3, "stopped")
    assert "interrupted" in [
        e.data["status"] for e in events_of(folder) if e.kind == "tool_end"
    ]


@pytest.mark.slow
def test_messages_to_a_stopped_study_apply_on_resume(tmp_path):
    folder = tmp_path / "ws"
    assert run_in_subprocess(folder, kill=8) == -signal.SIGKILL
    say(folder, "also e")
    assert status(folder)["messages"]["waiting"] == 1
    assert status(folder)["state"] == "dead"
    assert drive(folder, "a b").code == 0
    assert sorted(starts(folder)) == ["a", "b", "e"]


@pytest.mark.slow
def test_pause_and_resume(tmp_path):
    folder = tmp_path / "ws"
    thread, result = run_in_thread(folder, "a b c 60 seconds")
    wait_for(folder, "agent_start")
    say(folder, "", command="pause")
    event = wait_for(folder, "human")
    time.sleep(0.5)
    assert events_of(folder)[-1].i == event.i
    assert status(folder)["state"] == "paused"
    say(folder, "", command="resume")
    release_runs(folder, "a", "b", "c")
    thread.join(120)
    assert result["ending"].code == 0 and status(folder)["state"] == "ended"
    study, last = fold_events(events_of(folder)), events_of(folder)[-1].t
    assert (
        study.active_seconds(last) <= study.wall(last) - 0.5
    )  # what the budget counts


def test_pauses_do_not_count_against_the_budget():
    def human(t, command):
        data = {"message": str(t), "command": command, "text": "", "target": ""}
        return Event(0, float(t), "human", "human", data, "", "")

    first = Event(0, 0.0, "driver", "study", {"question": "", "options": {}}, "", "")
    steps = [
        (10, "pause"),
        (12, "pause"),
        (15, "resume"),
        (20, "pause"),
        (21, "interrupt"),
        (23, "resume"),
    ]
    study = fold_events([first, *(human(*step) for step in steps)])
    assert study.wall(30.0) == 30 and study.active_seconds(30.0) == 30 - 5 - 3
    study = fold_events([first, *(human(*step) for step in steps[:1])])
    assert study.active_seconds(30.0) == 10


@pytest.mark.slow
@pytest.mark.parametrize("command", ["say", "stop"])
def test_interrupted_calls_do_not_count_as_a_loop(tmp_path, command):
    """An interrupted call may be repeated any number of times."""
    sent = []

    @tool("idempotent")
    def work(context: Context) -> str:
        """Is cut short four times."""
        if len(sent) == 4:
            return "done"
        text = "go on" if command == "say" else ""
        sent.append(say(context.workspace.root, text, command=command))
        while not context.poll():
            time.sleep(0.01)
        return "a message waits"

    parts, codes = toy_parts(), [3]
    parts.tool(work)
    parts.agent(AgentSpec("manager", "leads", "Lead.", ("work",)))
    parts.rule(
        "manager",
        lambda view: (
            view.finish()
            if view.done and view.done[-1].data == "done"
            else view.call("work")
        ),
    )
    while codes[-1] == 3:
        outcome = drive(tmp_path / "ws", parts=parts, gates=lambda ws, events: [])
        codes.append(outcome.code)
    assert codes[1:] == ([0] if command == "say" else [3, 3, 3, 3, 0])


@pytest.mark.slow
def test_sigterm_stops_the_study_gracefully(tmp_path):
    folder = tmp_path / "ws"
    command = [
        sys.executable,
        "-m",
        "tests.research.support.toy",
        str(folder),
        "a 60 seconds",
    ]
    child = subprocess.Popen(command, cwd=ROOT)
    wait_until((folder / "runs/a/process.json").exists, running=[child])
    child.send_signal(signal.SIGTERM)
    assert child.wait(120) == 3
    assert kinds(folder)[-1] == "finish"
    say(folder, "never mind")
    assert status(folder)["state"] == "ended"


@pytest.mark.parametrize("autonomy", ["approve-plan", "approve-each"])
def test_approval(tmp_path, autonomy):
    folder = tmp_path / "ws"
    settings = Settings(autonomy=autonomy, patience=0.2)
    outcome = drive(folder, "a", settings=settings)
    if autonomy == "approve-plan":  # the toy has no plan to approve
        assert outcome.code == 0
        return
    command = f"jaxlab research approve {folder} s0.0.0"
    assert outcome.code == 5 and command in outcome.why
    say(folder, "", command="approve", target="s0.0.0")
    settings = dataclasses.replace(settings, patience=60.0)
    thread, result = run_in_thread(folder, "a", settings=settings)
    wait_for(folder, "approval_request", 2)
    say(folder, "", command="deny", target="s1.0.0")
    say(folder, "not this way", command="stop")
    thread.join(120)
    assert result["ending"].code == 3 and starts(folder) == {}


@pytest.mark.slow
def test_invalid_inbox_files_are_moved_aside(tmp_path):
    folder = tmp_path / "ws"
    run_in_subprocess(folder, kill=4)
    new = folder / "inbox/new"
    (new / "x.json").write_text("{")
    (new / "y.json").write_text('{"id": "y", "command": "rm -rf"}')
    (new / "z.json").write_text('{"id": "other", "command": "say", "text": "also e"}')
    (new / "l.json").symlink_to("/etc/passwd")
    (new / "big.json").write_text('"' + "x" * 300_000 + '"')
    (new / ".hidden").write_text("being written")
    assert drive(folder, "a b").code == 0
    assert sorted(starts(folder)) == ["a", "b"]
    assert [p.name for p in new.iterdir()] == [".hidden"]
    assert len([*(folder / "inbox/cur").glob("bad-*")]) == 5


# ------------------------------------------------------------------ limits


def test_finish_is_rejected_while_gates_fail(tmp_path):
    outcome = run_with_manager(lambda view: view.finish("all proven"), tmp_path / "ws")
    assert (outcome.code, outcome.status) == (4, "gates")
    assert "there is no run" in outcome.why
    study = fold_events(events_of(tmp_path / "ws"))
    assert study.usage.requests == 3


def test_a_reference_must_exist(tmp_path):
    def rule(view):
        sha = "0" * 64
        refs = [{"kind": "file", "id": "notes/none.md", "sha256": sha}]
        return view.call(
            "delegate", agent="trainer", task=str(len(view.done)), refs=refs
        )

    assert run_with_manager(rule, tmp_path / "ws").code == 4
    study = fold_events(events_of(tmp_path / "ws"))
    assert study.usage.delegations == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "step, words",
    [
        (Action("no_such_tool", {}), "you have no tool 'no_such_tool'"),
        (Action("train", {"names": ["a"]}), "you have no tool 'train'"),  # another's
        (Action("delegate", {"agent": "manager", "task": "x"}), "no agent 'manager'"),
        (Action("delegate", {"agent": "trainer"}), "delegate: task: Field required"),
        (Action("read", {"path": "../../etc/passwd"}), "no path inside"),
    ],
)
def test_invalid_calls_return_errors(tmp_path, step, words):
    outcome = run_with_manager(lambda view: step, tmp_path / "ws")
    assert outcome.code == 4
    ends = [e.data for e in events_of(tmp_path / "ws") if e.kind == "tool_end"]
    assert len(ends) == 5 and words in ends[0]["result"]
    assert not starts(tmp_path / "ws")


def test_repeated_calls_are_rejected(tmp_path):
    outcome = run_with_manager(lambda view: view.call("list_files"), tmp_path / "ws")
    ends = [e.data for e in events_of(tmp_path / "ws") if e.kind == "tool_end"]
    states = [e["status"] for e in ends]
    assert outcome.code == 4 and states == ["ok"] * 3 + ["refused"] * 5


def test_failing_rule_is_reported_without_retry(tmp_path):
    outcome = run_with_manager(lambda view: view.done[0], tmp_path / "ws")
    assert outcome.code == 5 and "the rule for agent manager failed" in outcome.why
    assert kinds(tmp_path / "ws").count("model_error") == 1


def test_stuck_delegate_returns_to_the_manager(tmp_path):
    parts = toy_parts()
    parts.rule("trainer", lambda view: view.call("broken"))
    parts.rule(
        "manager",
        lambda view: (
            view.finish("x")
            if view.done
            else view.call("delegate", agent="trainer", task="t")
        ),
    )
    assert drive(tmp_path / "ws", parts=parts).code == 4
    end = next(e for e in events_of(tmp_path / "ws") if e.kind == "agent_end")
    assert end.data["status"] == "stuck"
    first = next(e for e in events_of(tmp_path / "ws") if e.kind == "tool_end")
    assert "ZeroDivisionError: a defect" in first.data["result"]


def test_a_tool_cannot_write_the_drivers_events(tmp_path):
    parts = toy_parts()
    parts.rule(
        "trainer",
        lambda view: (
            view.finish(str(view.done[0].data)) if view.done else view.call("forge")
        ),
    )
    drive(tmp_path / "ws", parts=parts, settings=Settings(Budget(delegations=1)))
    end = next(e for e in events_of(tmp_path / "ws") if e.kind == "agent_end")
    assert end.data["summary"] == "events of kind 'reply' are the driver's"


@pytest.mark.slow
@pytest.mark.parametrize(
    "budget, words",
    [
        (Budget(runs=2), "runs: 2 of 2"),
        (Budget(turns=3), "turns: 3 of 3"),
        (Budget(tokens=400), "tokens: with the next request"),
        (Budget(disk=2000), "disk: "),
        (Budget(wall=0.2), "wall: "),
    ],
)
def test_budgets(tmp_path, budget, words):
    folder = tmp_path / "ws"
    names = "a b c d 1 seconds" if budget.wall else "a b c d"
    outcome = drive(folder, names, settings=Settings(budget))
    assert (outcome.code, outcome.status) == (3, "budget") and words in outcome.why
    assert len(starts(folder)) <= (budget.runs or 4)
    study = fold_events(events_of(folder))
    assert study.usage.tokens_in + study.usage.tokens_out <= 400 or not budget.tokens
    # With a larger budget, the study resumes where it stopped.
    outcome = drive(folder, settings=Settings(Budget()))
    assert outcome.code == 0 and set(starts(folder)) == {"a", "b", "c", "d"}


def test_a_spent_budget_leaves_a_report(tmp_path):
    parts = toy_parts()

    @tool("idempotent")
    def compute_facts(context) -> None:
        """Facts of what there is."""
        assert not context.poll()
        with pytest.raises(BudgetSpent):
            context.start_run("z")
        parts.tools["measure"].fn(context)

    parts.tool(compute_facts)
    settings = Settings(Budget(runs=2))
    outcome = drive(tmp_path / "ws", "a b c", parts=parts, settings=settings)
    assert outcome.code == 3
    done = {f["id"] for f in fact_values(tmp_path / "ws")["facts"]}
    assert done == {"a", "b"} and toy_gates_pass(tmp_path / "ws")
    closing = next(e for e in events_of(tmp_path / "ws") if e.kind == "closing")
    assert closing.data["steps"] == [{"tool": "compute_facts"}]


@pytest.mark.slow
def test_delegation_limit_is_enforced(tmp_path):
    outcome = drive(tmp_path / "ws", settings=Settings(Budget(delegations=1)))
    assert outcome.code == 4
    errors = [
        e.data["result"]
        for e in events_of(tmp_path / "ws")
        if e.kind == "tool_end" and e.data["status"] == "error"
    ]
    assert "all 1 delegations are used" in errors[0]


@pytest.mark.slow
def test_resume_retries_failed_gates(tmp_path):
    def never(ws, events):
        return [GateResult("G9", False, ("a person mends this",))]

    assert drive(tmp_path / "ws", gates=never).code == 4
    assert drive(tmp_path / "ws", gates=never).code == 4
    assert drive(tmp_path / "ws").code == 0


@pytest.mark.slow
def test_turn_limit_of_an_agent_is_enforced(tmp_path):
    parts = toy_parts()
    parts.agent(dataclasses.replace(parts.agents["manager"], max_turns=2))
    outcome = drive(tmp_path / "ws", parts=parts)
    assert outcome.code == 3 and "all 2 of manager are used" in outcome.why


def test_parse_budget():
    budget = parse_budget("usd=2,tokens=500k,wall=1.5h,runs=60,disk=4g")
    assert budget == Budget(2.0, 500_000, 5400.0, 60, 4 * 10**9)
    assert parse_budget("") == Budget()
    for text, words in (
        ("run=3", "limits are usd, tokens"),
        ("wall=3x", "a unit of s, m, h, d"),
        ("usd=two", "expected a number"),
        ("runs=-1", "expected a number"),
    ):
        with pytest.raises(ConfigError, match=words):
            parse_budget(text)


@pytest.mark.slow
def test_usd_budget_needs_a_price(tmp_path):
    model = ModelOptions("openai:x", "http://127.0.0.1:1/v1")
    with pytest.raises(ConfigError, match="--price"):
        drive(tmp_path / "ws", model=model, settings=Settings(Budget(usd=1.0)))


# ------------------------------------------------------------------ agents


@pytest.mark.slow
def test_agents_are_added_changed_and_removed(tmp_path):
    parts = toy_parts()
    parts.agent(AgentSpec("auditor", "audits", "Audit.", ("read",)))
    parts.rule(
        "auditor",
        lambda view: (
            view.finish("audited")
            if view.results
            else view.call("read", path=f"runs/{view.refs('run')[-1].id}/result.json")
        ),
    )
    assert drive(tmp_path / "a", parts=parts).code == 0
    study = fold_events(events_of(tmp_path / "a"))
    assert [s.summary for s in study.sessions.values()][-1] == "audited"
    parts.remove("auditor")
    assert drive(tmp_path / "b", parts=parts).code == 0
    assert len(fold_events(events_of(tmp_path / "b")).sessions) == 3
