"""A study replays strictly although a user, a limit and timing influenced it."""

import json
import sys
from pathlib import Path

import pytest

from jaxlab import research
from jaxlab.research.manager.registry import builtin_registry
from jaxlab.research.manager.turns import TurnRequest
from tests.research.support.runs import assert_verifies, events_of, make_options

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("command", ["say", "stop"])
def test_replay_repeats_messages_resumptions_and_rejections(
    tmp_path, monkeypatch, command
):
    folder, options = tmp_path / "a", make_options(tmp_path) | {"parallel": 1}
    arms = [
        {"name": n, "config": c} for n, c in zip("ab", options["configs"], strict=True)
    ]
    plan = {"metric": "eval/loss", "direction": "lower", "arms": arms, "seeds": [1, 2]}
    test = [{"name": "a_vs_b", "weights": {"a": 1, "b": -1}}]
    script = [
        ("propose_plan", plan | {"stage": "pilot"}),
        ("run_plan", {"plan": 1}),  # returns early for the message
        ("run_status", {}),
        ("run_plan", {"plan": 1}),
        ("propose_plan", plan | {"comparisons": test}),  # its seeds are not fresh
        ("list_files", {}),
        *[("read", {"path": "journal.jsonl", "length": 9000})] * 2,
        ("forecast", {"plan": 1}),
        ("finish", {"summary": "done"}),
    ]
    parts, calls, seen = builtin_registry(), iter(script), []

    def rule(view):
        seen.extend(view.done[-1:])
        name, arguments = next(calls)
        return view.call(name, **arguments)

    def send_at_first_run(handle):
        kinds = [e.kind for e in events_of(folder)]
        if kinds[-1:] == ["run_start"] and "human" not in kinds:
            research.say(folder, "Hurry.", command=command)

    parts.agent(research.AgentSpec("manager", "", "", tuple(dict(script[:-1]))))
    parts.rule("manager", rule)
    shared = {"parts": parts, "gates": lambda ws, events: [], "log_fn": None}
    limit = research.Settings(research.Budget(turns=2))
    stopped = research.run(
        "?", folder, options=options, settings=limit, fsync=send_at_first_run, **shared
    )
    assert stopped.code == 3
    monkeypatch.setattr(TurnRequest, "_chars_per_token", lambda self: 4.0)
    model = research.ModelOptions(window=7000, max_new_tokens=100)
    assert (
        research.resume(
            folder, model=model, settings=research.Settings(), **shared
        ).code
        == 0
    )
    assert {"human", "compact"} <= {e.kind for e in events_of(folder)}
    assert [c.status for c in seen if c.tool == "propose_plan"] == ["ok", "error"]
    # Compaction spared each result until the model had seen it.
    assert all("text" in call.data for call in seen if call.tool == "read")

    assert research.replay(folder, tmp_path / "b", **shared).code == 0
    assert research.status(tmp_path / "b")["runs"] == {"done": 4}


def test_study_replays_after_its_project_has_moved(tmp_path, monkeypatch):
    project = tmp_path / "project"
    project.mkdir()
    (project / "fit.py").write_text(
        "import random, sys\n"
        "x, seed = sys.argv[1:]\n"
        "print(f'loss={random.Random(x + seed).gauss(float(x), 0.01)}')\n"
    )
    (project / "fit.toml").write_text(
        f"command = {json.dumps([sys.executable, '-S', 'fit.py', '{x}', '{seed}'])}\n"
        'metric = "loss"\nmetrics = "output"\n[fields]\nx = 1\n'
    )
    monkeypatch.chdir(project)
    question = "Does x=1 beat x=2 for fit.toml?"
    assert research.run(question, "study", options={"pilot": 2, "seeds": 3}).code == 0

    moved = project.rename(tmp_path / "moved")
    monkeypatch.chdir(moved)
    assert research.replay("study", "replay").code == 0
    assert_verifies(moved / "replay")
    for path in "plans/2.json", "paper/paper.pdf":
        assert Path("replay", path).read_bytes() == Path("study", path).read_bytes()
