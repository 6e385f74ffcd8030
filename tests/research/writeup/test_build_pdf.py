"""Tests runs, facts and papers, mostly on one study that is built once."""

import dataclasses
import json
import math
import os
import re
import shutil
import signal
from pathlib import Path

import numpy as np
import pytest

from jaxlab import config
from jaxlab.research import memory, pdf
from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.experimentation.arms import run_environment
from jaxlab.research.literature import library
from jaxlab.research.review import checks, verify
from jaxlab.research.statistics import analysis, history
from jaxlab.research.storage.journal import read_journal
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.types import Interrupted, ToolError
from jaxlab.research.writeup import (
    build_pdf,
    facts,
    templates,
)
from jaxlab.system import process
from tests.research.support.papers import SHARED, finish_study, propose
from tests.research.support.story import in_process
from tests.research.support.study import study, write_config
from tests.support.waiting import FOREVER_S


@pytest.fixture(scope="module")
def finished_study(tmp_path_factory):
    return finish_study(tmp_path_factory.mktemp("study"))


@pytest.mark.slow
def test_shared_settings_appear_once_and_others_in_the_results_table(finished_study):
    """A dozen settings as columns would overlap."""
    with study(finished_study) as context:
        sections = build_pdf.load_manuscript(context.workspace)["sections"]
    blocks = [block for section in sections for block in section["blocks"]]
    tables = {block["table"]: block for block in blocks if "table" in block}
    assert tables["arms-p1"]["header"][:3] == ["arm", "{fact:p1.field.salt}", "mean"]
    texts = " ".join(block.get("text", "") for block in blocks)
    assert all(texts.count(f"{{fact:p1.field.{name}}}") == 1 for name in SHARED)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("original", "edited"),
    [
        ('"noise": 0.01', '"noise": 0.02'),
        ('"vocab": 7', '"vocab": 7, "width": 1'),
        ('"crash": 0', '"crash": null'),
    ],
)
def test_config_mismatch_is_detected(finished_study, tmp_path, original, edited):
    shutil.copytree(finished_study, tmp_path / "ws")
    path = next((tmp_path / "ws/runs").glob("*/config.json"))
    assert original in path.read_text()
    path.write_text(path.read_text().replace(original, edited))
    with study(tmp_path / "ws") as context:
        findings = list(checks.check_method(context.workspace, context.events()))
    assert findings == [f"run {path.parent.name} did not train what plan 1 says"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt_tiny", "gpt_islands", "gui_pix", "gui_vlm_tiny"])
def test_the_config_that_the_trainer_saves_matches_its_plan(name):
    run = config.load(name)
    planned, saved = config.describe(run)["config"], config.to_json(run)
    planned, saved = json.loads(json.dumps([planned, saved]))
    assert planned != saved and checks._matches_plan(planned, saved)
    assert not checks._matches_plan(planned, saved | {"epochs": 1, "trainers": 2})


@pytest.mark.slow
def test_finished_study_verifies(finished_study):
    report = verify.verify(finished_study)
    assert report.findings == ()
    _, spans = build_pdf.compile_typst(Workspace(finished_study))
    assert len(spans) > 30, "so many printed values were compared with their facts"
    assert report.runs == 8


@pytest.mark.slow
def test_file_may_change_after_being_read(finished_study):
    """For example the journal, whose beginning an agent has read."""
    ws, events = (
        Workspace(finished_study),
        read_journal(finished_study / "journal.jsonl"),
    )
    last = next(e for e in reversed(events) if e.kind == "tool_end")
    ref = {"kind": "file", "id": "journal.jsonl", "sha256": "0" * 64}
    for tool, n_findings in ("read", 0), ("write", 1):
        data = last.data | {"tool": tool, "refs": [ref]}
        more = dataclasses.replace(last, data=data)
        assert len(list(verify._check_file_hashes(ws, [*events, more]))) == n_findings


@pytest.mark.slow
def test_agents_read_the_paper_and_shipped_configs(finished_study, tmp_path):
    shutil.copytree(finished_study, tmp_path / "ws")
    with study(tmp_path / "ws") as context:
        paper = memory.read(context, path="paper/paper.pdf", length=16000).value["text"]
        source = memory.read(context, path="configs/gpt_tiny.py").value["text"]
    assert paper.startswith("[page 1 of ") and "Abstract" in paper
    assert "def config()" in source


@pytest.mark.slow
def test_pdf_numbers_match_an_independent_computation(finished_study):
    """Recomputes the numbers independently, from the plan and metrics files."""
    import scipy.stats

    plan = json.loads((finished_study / "plans/1.json").read_text())
    finals = {}
    for arm, runs in plan["runs"].items():
        logs = [
            (finished_study / "runs" / r / "metrics.jsonl").read_text() for r in runs
        ]
        rows = [json.loads(log.splitlines()[-1]) for log in logs]
        finals[arm] = np.array([row["eval/loss"] for row in rows])
    d = finals["b"] - finals["a"]
    p = scipy.stats.ttest_rel(finals["b"], finals["a"]).pvalue
    text = "".join(
        c.text
        for c in pdf.read_chars((finished_study / "paper/paper.pdf").read_bytes())
    )
    mean = f"{d.mean():+.3g}".replace("-", "−")
    shown = "<0.001" if p < 0.001 else f"={p:.3f}"
    assert f"meandifference{mean}(" in text
    assert f"adjustedp{shown}" in text
    for arm in "ab":
        assert f"{finals[arm].mean():.4f}" in text
        assert f"{finals[arm].std(ddof=1):.2g}" in text


@pytest.mark.slow
def test_symlinks_in_figures_are_rejected(finished_study, tmp_path):
    folder = tmp_path / "ws"
    shutil.copytree(finished_study, folder)
    (folder / "figures/arms-p1.svg").unlink()
    (folder / "figures/arms-p1.svg").symlink_to("/etc/passwd")
    report = verify.verify(folder)
    assert any("symbolic link" in f or "is a link" in f for f in report.findings)


@pytest.mark.slow
def test_bibtex_commands_and_unknown_entries_are_dropped():
    text = (
        "@article{good, title={On {\\'e}tale things}}\n"
        "@article{bad, title={\\input{/etc/passwd}}}\n@comment{x, y}\n"
        "@book{open, title={"
    )
    assert [e.key for e in library.parse_entries(text)] == ["good"]


@pytest.mark.slow
def test_failed_runs_are_kept_and_counted(tmp_path):
    a = write_config(tmp_path, "a", crash=1)
    b = write_config(tmp_path, "b", diverge=2)
    with study(tmp_path / "ws", configs=[a, b]) as context:
        propose(context, a, b)
        result = runner.run_plan(context, 1).value
        assert result["runs"] == {"failed": 4, "done": 2, "diverged": 2}
        assert result["found"] == {"b_vs_a": "unstable"}
        facts.compute_facts(context)
        shown = facts.list_facts(context)
        assert shown["p1.runs.a.failed"] == "4" and shown["p1.runs.b.diverged"] == "2"
        run = context.workspace.read_json("plans/1.json")["runs"]["a"][0]
        assert (
            "crashed as asked" in analysis.read_result(context.workspace, run)["reason"]
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limits", "fields", "status"),
    [
        ({"wall": 0.5}, {"seconds": FOREVER_S}, "timeout"),
        ({"memory": 1e6}, {"seconds": FOREVER_S}, "failed"),
        ({"disk": 100.0}, {"seconds": FOREVER_S}, "failed"),
    ],
)
def test_resource_limits_stop_a_run(tmp_path, limits, fields, status):
    a, b = write_config(tmp_path, "a", **fields), write_config(tmp_path, "b")
    with study(tmp_path / "ws", configs=[a, b]) as context:
        propose(context, a, b, seeds=(1, 2), limits=limits)
        result = runner.run_plan(context, 1).value
        assert result["runs"][status] >= 2


@pytest.mark.slow
def test_finished_runs_are_reused(tmp_path):
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", level=1.9)
    with study(tmp_path / "ws", configs=[a, b]) as context:
        propose(context, a, b, seeds=(1, 2), alpha=0.04)
        runner.run_plan(context, 1)
        assert propose(context, a, b, seeds=(1, 2), alpha=0.04)["plan"] == 1
        again = propose(context, a, b, seeds=(1, 2, 3), stage="follow-up", alpha=0.01)
        assert (again["plan"], again["runs"], again["finished"]) == (2, 6, 4)
        assert again["alpha_left"] == 0.04  # plan 1 rejected, releasing its alpha
        runner.run_plan(context, 2)
        starts = [e.data["run"] for e in context.events() if e.kind == "run_start"]
        assert len(starts) == len(set(starts)) == 6
        with pytest.raises(ToolError, match="have left"):
            propose(context, a, b, seeds=(1, 2, 3, 4), alpha=0.06)


@pytest.mark.slow
def test_runs_survive_a_driver_crash(tmp_path):
    a = write_config(tmp_path, "a", seconds=FOREVER_S)
    b = write_config(tmp_path, "b", level=1.9, seconds=FOREVER_S)

    class Killed(BaseException):
        pass

    def die():
        raise Killed

    def release_runs():
        (tmp_path / "ws/release").touch()
        return False

    options = {"configs": [a, b]}
    with pytest.raises(Killed), study(tmp_path / "ws", poll=die, **options) as context:
        propose(context, a, b, seeds=(1, 2))
        runner.run_plan(context, 1)
    with study(tmp_path / "ws", poll=release_runs, **options) as context:
        runner.run_plan(context, 1)
        starts = [e.data["run"] for e in context.events() if e.kind == "run_start"]
        assert len(starts) == 4 and len(set(starts)) == 4
        ends = [e for e in context.events() if e.kind == "run_end"]
        assert {e.data["status"] for e in ends} == {"done"}


@pytest.mark.slow
def test_killed_worker_is_restarted(tmp_path):
    a = write_config(tmp_path, "a", seconds=FOREVER_S)
    b = write_config(tmp_path, "b")
    killed = []

    def kill_one():
        for path in (tmp_path / "ws/runs").glob("*/process.json"):
            record = json.loads(path.read_text())
            spec = json.loads((path.parent / "spec.json").read_text())
            if not killed and spec["config"]["seconds"] and "pid" in record:
                os.kill(record["pid"], signal.SIGKILL)
                killed.append(process.Process(**record))
                (tmp_path / "ws/release").touch()
        return False

    with study(tmp_path / "ws", poll=kill_one, configs=[a, b]) as context:
        propose(context, a, b, seeds=(1, 2))
        result = runner.run_plan(context, 1).value
        assert killed and result["runs"] == {"done": 4}
        starts = [e.data["run"] for e in context.events() if e.kind == "run_start"]
        assert len(starts) == 5 and len(set(starts)) == 4


@pytest.mark.slow
def test_interrupt_cancels_runs_and_records_results(tmp_path):
    a = write_config(tmp_path, "a", seconds=FOREVER_S)
    b = write_config(tmp_path, "b", level=1.9, seconds=FOREVER_S)

    def interrupt():
        if list((tmp_path / "ws/runs").glob("*/process.json")):
            raise Interrupted

    with study(tmp_path / "ws", poll=interrupt, configs=[a, b]) as context:
        propose(context, a, b, seeds=(1, 2))
        with pytest.raises(Interrupted):
            runner.run_plan(context, 1)
        ends = [e.data["status"] for e in context.events() if e.kind == "run_end"]
        assert ends and set(ends) == {"cancelled"}
        executor = runner.LocalExecutor()
        folders = (tmp_path / "ws/runs").iterdir()
        assert not any(executor.running(folder) for folder in folders)


def test_secrets_are_not_passed_to_runs(tmp_path, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "sk-secret")
    monkeypatch.setenv("JAX_TOKEN", "secret")
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    env = run_environment()
    assert "JAX_PLATFORMS" in env and "PATH" in env
    assert not {"OPENAI_API_KEY", "JAX_TOKEN"} & set(env)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arm", "complaint"),
    [
        ({"config": "/etc/passwd"}, "no config"),
        ({"config": "../evil.py"}, "no config"),
        ({"overrides": {"out": "/tmp/x"}}, "may not set out"),
        ({"overrides": {"data.cache": "x"}}, "may not set data.cache"),
        ({"overrides": {"salt": "/etc/passwd"}}, "may not set salt"),
        ({"overrides": {"--level": 1}}, "no name of a field"),
        ({"overrides": {"level; rm": 1}}, "no name of a field"),
        ({"overrides": {"nosuch": 1}}, "no field nosuch"),
        ({"overrides": {"steps": 10**9}}, "at most"),
    ],
)
def test_unsafe_arms_are_rejected(tmp_path, arm, complaint):
    a = write_config(tmp_path, "a")
    with study(tmp_path / "ws", configs=[a]) as context:
        arms = [{"name": "x", "config": a} | arm, {"name": "y", "config": a}]
        with pytest.raises(ToolError, match=complaint):
            preregistration.propose_plan(
                context,
                metric="eval/loss",
                direction="lower",
                arms=arms,
                seeds=[1, 2],
                comparisons=[{"name": "x_vs_y", "weights": {"x": 1, "y": -1}}],
            )
        assert [e.kind for e in context.events()] == ["study"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ({"seeds": [1, 1]}, "two seeds"),
        ({"looks": [2, 3]}, "looks are"),
        ({"alpha": 0.9}, "no level"),
        ({"alpha": 0.06}, "have left"),
        ({"test": "sign-flip"}, "could not show a difference"),
        ({"limits": {"wall": -1.0}}, "limit wall"),
        ({"comparisons": []}, "names its comparisons"),
        ({"comparisons": [{"name": "a_vs_b", "weights": {"b": 1, "a": -1}}]}, "minus"),
        ({"comparisons": [{"name": "c", "weights": {"b": 1}}]}, "add up to zero"),
    ],
)
def test_invalid_plans_are_rejected(tmp_path, change, complaint):
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", level=1.9)
    with study(tmp_path / "ws", configs=[a, b]) as context:
        with pytest.raises(ToolError, match=complaint):
            propose(context, a, b, **change)


@pytest.mark.slow
def test_amendment_gets_the_remaining_alpha(tmp_path):
    a, b = write_config(tmp_path, "a"), write_config(tmp_path, "b", level=1.9)
    with study(tmp_path / "ws", configs=[a, b]) as context:
        propose(context, a, b, seeds=(1, 2, 3, 4), looks=[2, 4])
        changes = {"seeds": [1, 2, 3, 4, 5], "looks": [2, 5]}
        preregistration.amend_plan(context, plan=1, why="more seeds", changes=changes)
        before = context.workspace.read_json("plans/2.json")
        assert before["alpha"] == 0.025 and before["amends"] == 1
        runner.run_plan(context, 2)
        facts.compute_facts(context)
        plans = {2: history.load_plans(context.workspace)[2]}
        abstract = templates.render_section(context.workspace, "abstract", 2, plans)
        assert "in a plan that amended an earlier one" in abstract["blocks"][0]["text"]
        changes = {"seeds": [1, 2, 3, 4, 5, 6], "looks": [6]}
        if analysis.completed_looks(context.workspace, before) == [0]:
            amended = preregistration.amend_plan(
                context, plan=2, why="again", changes=changes
            )
            assert amended.value["plan"] == 3
        with pytest.raises(ToolError, match="needs a reason"):
            preregistration.amend_plan(context, plan=2, why=" ", changes={})


@pytest.mark.slow
def test_run_ids_depend_on_config_code_and_data():
    spec = {"config": {"lr": 1.0}, "code_hash": "c", "data": "d"}
    ids = {
        preregistration.run_id(spec),
        preregistration.run_id(spec | {"config": {"lr": 2.0}}),
        preregistration.run_id(spec | {"code_hash": "e"}),
        preregistration.run_id(spec | {"data": "f"}),
    }
    assert len(ids) == 4 and all(re.fullmatch("[0-9a-f]{16}", i) for i in ids)
    assert preregistration.run_id(
        dict(reversed(spec.items()))
    ) == preregistration.run_id(spec)


@pytest.mark.slow
def test_a_fact_is_found_by_position():
    """Equal digits belong to a fact only inside its span."""
    span = pdf.Span("fact", "a", (1, 100.0, 50.0), (1, 100.0, 70.0))
    inside = [pdf.Char(1, 100.0, 50.0 + 5 * i, c) for i, c in enumerate("3.1")]
    outside = [pdf.Char(1, 120.0, 50.0 + 5 * i, c) for i, c in enumerate("3.1")]
    assert pdf.span_texts([span], [*inside, *outside]) == ["3.1"]
    assert pdf.span_texts([span], outside) == [""]
    assert pdf.first_difference(inside, inside) is None
    moved = [inside[0]._replace(text="8"), *inside[1:]]
    assert "8.1" in (pdf.first_difference(moved, inside) or "")
    assert not math.isnan(span.end[1])


@pytest.mark.slow
def test_verify_rejects_a_non_workspace(tmp_path):
    from jaxlab.errors import UserError

    with pytest.raises(UserError, match="not a workspace"):
        verify.verify(Path(tmp_path))


@pytest.mark.slow
def test_sections_are_in_standard_order(tmp_path):
    """Sections with non-standard titles keep their insertion order."""
    with study(tmp_path / "ws") as context:
        for title in (
            "Runs",
            "Our idea",
            "Results",
            "Introduction",
            "Limitations",
            "More",
        ):
            build_pdf.set_section(context, title, [{"text": "x"}])
        titles = [
            s["title"] for s in build_pdf.load_manuscript(context.workspace)["sections"]
        ]
    assert titles == [
        "Introduction",
        "Results",
        "Limitations",
        "Runs",
        "Our idea",
        "More",
    ]


@pytest.mark.slow
def test_paper_without_verdicts_reports_an_open_question(tmp_path):
    """For example, when the budget runs out in the middle of a plan."""
    configs = [write_config(tmp_path, name, salt=name) for name in "ab"]
    with in_process(), study(tmp_path / "ws", configs=configs, model="rule") as context:
        propose(context, *configs)
        facts.compute_facts(context)
        for section in templates.SECTIONS:
            build_pdf.draft_section(context, section, place=True)
        assert build_pdf.compile_paper(context).value["pages"] >= 1
        text = pdf.extract_text(context.workspace.read_bytes("paper/paper.pdf"))
    assert "the question is open" in text and "0 of them were run" in text


@pytest.mark.slow
def test_identical_results_are_reported(tmp_path):
    """The arms differ only in step time."""
    configs = [
        write_config(tmp_path, name, seconds=s) for name, s in (("a", 0.0), ("b", 0.01))
    ]
    with in_process(), study(tmp_path / "ws", configs=configs, model="rule") as context:
        propose(context, *configs)
        runner.run_plan(context, plan=1)
        facts.compute_facts(context)
        text = str(build_pdf.draft_section(context, "discussion", place=True).value)
        text += str(build_pdf.load_manuscript(context.workspace))
    assert "agree to the last digit" in text
