"""A study continues another: it gets the program, verdicts, runs and holdout uses."""

import contextlib
import shutil

import pytest

from jaxlab import research
from jaxlab.research import continuation, improvement
from jaxlab.research.experimentation import preregistration, task_settings
from jaxlab.research.experimentation.written_program import CONFIG, write_program
from jaxlab.research.manager.registry import builtin_registry, configure_registry
from jaxlab.research.patching import sandbox
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import disclosures, facts, scripts
from tests.research.support.runs import events_of
from tests.research.support.study import study
from tests.research.support.written import PROGRAM

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(sandbox.check()), reason="no sandbox here"),
]


def confirm_a_try(context):
    improvement.open_goal(context, CONFIG)
    improvement.try_change(context, "Guess more.", {"x": 3})
    assert improvement.confirm(context, seeds=3)["confirmed"]
    number = max(preregistration.registration_events(context.events()))
    return preregistration.read_plan(context.workspace, number)


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    root = tmp_path_factory.mktemp("first")
    with study(root, "Which guess is best?", allow_code=True) as context:
        write_program(context, **PROGRAM, task_settings=[])
        assert confirm_a_try(context)["holdout"] == 1
        context.workspace.write_json("paper/paper.json", {"title": "Guesses"})
    return root


def start(root, *past, **options):
    """Starts a study that stops before its first request; returns its options."""
    settings = research.Settings(research.Budget(turns=0))
    past = tuple(map(str, past))
    research.run("Go further.", root, past=past, settings=settings, options=options)
    return events_of(root)[0].data["options"]


@contextlib.contextmanager
def continue_study(root, *past):
    with study(root, **start(root, *past, allow_code=True)) as context:
        yield context


def test_second_study_extends_the_first_and_the_holdout_stays_used(first, tmp_path):
    with continue_study(tmp_path / "second", first) as context:
        workspace = context.workspace
        assert workspace.read_json("past/1/paper/paper.json") == {"title": "Guesses"}
        (verdict,) = workspace.read_json("past/1/summary.json")["verdicts"]
        assert "lower (better) loss than the baseline on fresh seeds" in verdict
        assert task_settings.read_names(context.events()) == []
        writer = configure_registry(builtin_registry(), context.options).agents[
            "writer"
        ]
        assert "past/1/ asked: Which guess is best?" in writer.instructions

        test = confirm_a_try(context)
        assert test["holdout"] == 2
        started = {e.data["run"] for e in context.events() if e.kind == "run_start"}
        assert started == {run for runs in test["runs"].values() for run in runs}
        assert facts.refresh_facts(workspace)["p1.study.0.verdict1"]["value"] == verdict
        text = " ".join(disclosures.required_disclosures(workspace))
        assert "p1.study.0.verdict1" in text and "libraries differ" not in text

    moved = shutil.copytree(first, tmp_path / "moved")
    for name, past in ("chain", []), ("both", [moved]):
        options = start(tmp_path / name, tmp_path / "second", *past)
        assert options["holdout_uses"] == 2


def test_rewritten_program_reuses_no_run(first, tmp_path):
    with continue_study(tmp_path, first) as context:
        write_program(context, **PROGRAM | {"task": 'TARGETS = {"valid": 5}'})
        improvement.open_goal(context, CONFIG)
        (baseline,) = [e.data for e in context.events() if e.kind == "try"]
        assert baseline["score"] == pytest.approx(4, abs=0.01)
        text = " ".join(disclosures.required_disclosures(context.workspace))
        assert "The code or the libraries differ" in text


def test_program_of_agents_needs_consent_again(first, tmp_path, capsys):
    start(tmp_path, first)
    assert "pass --allow-code" in capsys.readouterr().out
    assert (tmp_path / "past/1" / CONFIG).exists()
    assert not (tmp_path / CONFIG).exists()


def test_users_config_carries_over_and_a_replay_needs_no_past(tmp_path):
    config = tmp_path / "mine.py"
    config.touch()
    start(tmp_path / "a", configs=[str(config)])
    assert start(tmp_path / "b", tmp_path / "a")["configs"] == [str(config)]
    shutil.rmtree(tmp_path / "a")
    assert research.replay(tmp_path / "b", tmp_path / "c").status == "budget"
    assert (tmp_path / "c/past/1/summary.json").exists()


def test_feedback_that_names_a_file_keeps_the_earlier_program(tmp_path):
    config, module = tmp_path / "mine.py", tmp_path / "optimizer.py"
    config.touch()
    start(tmp_path / "a", configs=[str(config)])
    options = {"past": continuation.summarize_studies([tmp_path / "a"])}
    options |= {"model": "openai:any", "configs": [str(module)]}
    workspace = open_workspace(tmp_path / "b", create=True)
    inherited = continuation.inherit(workspace, options)
    assert inherited["configs"] == [str(config), str(module)]


def test_script_reads_the_earlier_runs_unless_they_were_edited(first, tmp_path):
    code = (
        "import json\nrows = json.load(open('past/runs.json'))\n"
        "print(json.dumps({'n': len(rows), 'study': rows[0]['study']}))"
    )
    with continue_study(tmp_path, first) as context:
        workspace = context.workspace
        scripts.record_script(workspace, "old", code)
        expected = {"n": len(scripts.list_runs(open_workspace(first))), "study": 1}
        assert facts.run_script(workspace, "old").values == expected
        workspace.write_text("past/runs.json", "[]")
        with pytest.raises(ToolError, match="past/runs.json changed"):
            facts.run_script(workspace, "old")


def test_verdict_of_an_edited_run_is_not_quoted(first, tmp_path):
    edited = open_workspace(shutil.copytree(first, tmp_path / "edited"))
    for path in edited.root.glob("runs/*/metrics.jsonl"):
        path.write_text(path.read_text() + '{"step": 9, "loss": 0}\n')
    with pytest.raises(ToolError, match="cannot continue .* was changed"):
        continuation.summarize_studies([edited.root])
