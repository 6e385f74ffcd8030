"""Tests that users can talk to a study at any time, and remove any of its agents."""

import pytest

from jaxlab.errors import UserError
from jaxlab.research.experimentation import code_tools
from jaxlab.research.manager.registry import builtin_registry, configure_registry
from jaxlab.research.manager.rule_model import (
    CompletedCall,
    TranscriptView,
    UserMessage,
)
from jaxlab.research.patching import sandbox
from jaxlab.research.storage.journal import read_journal
from jaxlab.research.study import resume, run, say, status
from tests.research.support.client import run_with_server
from tests.research.support.runs import (
    QUESTION,
    assert_verifies,
    events_of,
    make_options,
    text_of,
)
from tests.research.support.server import chat_completion
from tests.research.support.study import repository, study
from tests.research.support.toy import drive, quiet, starts, toy_parts
from tests.support.cases import campaign_except

STEPS = {
    "ideation": None,
    "experiment": "run_plan",
    "curator": "make_figures",
    "writer": "draft_section",
    "proofreader": None,
    "reviewer": None,
}
"""The agents in the rules' order, and a tool that the manager calls in their place."""


@pytest.mark.slow
def test_an_agents_words_reach_the_user(tmp_path):
    folder, ids = tmp_path / "ws", []
    replies = [
        chat_completion(("list_files", {})),
        chat_completion(("past_findings", {}), text="Let me check."),
        chat_completion(("finish", {"summary": "See plan 1."}), text="It was noisy."),
    ]

    def answer(body):
        if not ids:
            ids.append(say(folder, "Why this?"))
        return replies.pop(0)

    assert run_with_server(folder, answer, gates=lambda ws, events: [])[0].code == 0
    acks = [e.data for e in read_journal(folder / "journal.jsonl") if e.kind == "ack"]
    answers = [ack["decision"] for ack in acks if ack["message"] == ids[0]]
    assert answers[1:] == [
        "manager: Let me check.",
        "manager: It was noisy.",
        "manager done: See plan 1.",
    ]
    assert "manager: It was noisy." in status(folder)["last"]


@pytest.mark.slow
def test_finished_study_continues_after_each_message(tmp_path):
    folder = tmp_path / "ws"
    options = {"gates": lambda ws, events: []}
    assert drive(folder, "a", **options).code == 0
    for name in "bcde":
        say(folder, f"also {name}")
        assert drive(folder, **options).code == 0
    assert starts(folder) == dict.fromkeys("abcde", 1)
    assert status(folder)["messages"] == {"taken": 4, "waiting": 0}


def test_message_during_the_last_turn_is_not_lost(tmp_path):
    folder, parts = tmp_path / "ws", toy_parts()
    manager = parts.rules["manager"]

    def rule(view):
        action = manager(view)
        if action.tool == "finish" and not view.said:
            say(folder, "also b")
        return action

    parts.rule("manager", rule)
    assert drive(folder, "a", parts=parts, gates=lambda ws, events: []).code == 0
    assert starts(folder) == {"a": 1, "b": 1}


@pytest.mark.parametrize("removed", ["", *STEPS])
def test_rules_do_or_skip_a_removed_agents_work(removed):
    """Follows the manager to its `finish`, and again after a request."""
    parts = builtin_registry()
    parts.remove(removed)
    agents = configure_registry(parts, {}).agents
    tools, others = agents.pop("manager").tools, dict.fromkeys(agents, "")
    done, said = [], ()
    for first in (0, 1):
        start = len(done)
        while len(done) == start or done[-1].tool != "finish":
            view = TranscriptView("manager", "?", (), tools, others, tuple(done), said)
            action = parts.rules["manager"](view)
            assert action.tool in (*tools, "finish") and len(done) < 80
            is_new = all(d.tool != "follow_up" for d in done[start:])
            data = {"next": "run" if is_new else "none", "plan_number": first + 1}
            done.append(CompletedCall(action.tool, action.args, "ok", data))
        steps = [d.args.get("agent", d.tool) for d in done[start:]]
        expected = [STEPS[name] if name == removed else name for name in STEPS][first:]
        expected = [step for step in expected if step]
        assert [step for step in dict.fromkeys(steps) if step in expected] == expected
        assert removed not in steps
        said = (UserMessage("m1", "also try x=3", len(done)),)


@pytest.mark.slow
@pytest.mark.usefixtures("inline_runs")
@pytest.mark.parametrize(
    "removed", campaign_except(["", *STEPS, " ".join(STEPS)], " ".join(STEPS))
)
def test_study_without_agents_finishes_and_takes_a_request(tmp_path, removed):
    folder, parts = tmp_path / "ws", builtin_registry()
    for name in removed.split():
        parts.remove(name)
    options = make_options(tmp_path) | {"pilot": 2, "seeds": 3}
    outcome = run(QUESTION, folder, options=options, parts=parts, log_fn=quiet)
    assert outcome.code == 0, outcome
    say(folder, "also try level=1.8")
    outcome = resume(folder, parts=parts, log_fn=quiet)
    assert outcome.code == 0, outcome
    assert_verifies(folder)
    text = text_of(folder / "paper/paper.pdf")
    assert "1.8" in text and ("not reviewed" in text) == ("reviewer" in removed)
    started = {e.data["agent"] for e in events_of(folder) if e.kind == "agent_start"}
    assert started == set(parts.agents)


def test_a_study_needs_a_manager(tmp_path):
    parts = toy_parts()
    parts.remove("manager")
    with pytest.raises(UserError, match="named 'manager'"):
        drive(tmp_path / "ws", parts=parts)
    assert not (tmp_path / "ws").exists()


def test_who_may_read_and_change_the_code():
    if why := sandbox.check():
        pytest.skip(f"no sandbox here: {why}")

    def holders(tool, parts):
        options = {"allow_code": True}
        agents = configure_registry(parts, options).agents
        return {name for name, spec in agents.items() if tool in spec.tools}

    parts = builtin_registry()
    readers = {"ideation", "experiment", "writer", "reviewer"}
    assert holders("read_code", parts) == readers
    assert holders("propose_patch", parts) == {"experiment"}
    parts.remove("experiment")
    assert holders("propose_patch", parts) == {"manager"}


def test_patches_stack_on_the_studys_only_program(tmp_path):
    files = {
        "fit.toml": 'command = "python fit.py"\nmetric = "y"\n',
        "fit.py": "y = 1\n",
    }
    root = repository(tmp_path / "project", files)
    with study(tmp_path / "ws", configs=[str(root / "fit.toml")]) as context:
        assert code_tools.read_code(context, str(root / "fit.py"))["text"] == "y = 1"
        parent = ""
        for old, new in ("12", "23"):
            edits = [{"file": "fit.py", "old": old, "new": new}]
            result = code_tools.propose_patch(
                context, "Raises y a bit.", [], edits, parent=parent
            )
            parent = result.value["patch"]
        diff = context.workspace.read_text(f"patches/{parent}.patch")
    assert diff.endswith("-y = 1\n+y = 3\n")
