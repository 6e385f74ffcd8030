"""A program scores the same by hand, under the verbs and under the built-in agents."""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

from jaxlab import research
from jaxlab.errors import UserError
from jaxlab.research import memory, verbs
from jaxlab.research.experimentation import (
    arms,
    code_tools,
    preregistration,
    runner,
    snapshots,
)
from jaxlab.research.patching import sandbox
from jaxlab.research.statistics import analysis, history
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.types import Arm, ToolError
from jaxlab.system import logs
from tests.research.support.projects import (
    PYTHON,
    describe_program,
    read_files,
    score_by_hand,
    shell,
)
from tests.research.support.runs import assert_verifies, edit, quiet, started_runs
from tests.research.support.study import repository, study

# Without the optional file, the other x wins. The program resumes from its model.
FIT = """import os, random, sys
x, seed = int(sys.argv[2]), int(sys.argv[4])
best = int(open("../best.cfg").read()) if os.path.exists("../best.cfg") else 0
level = abs(x - best) + len(open("data/rows.txt").read()) + random.Random(seed).random()
if os.path.exists("model.txt"):
    level = float(open("model.txt").read())
open("model.txt", "w").write(str(level))
"""
JUDGE = """import json, random, sys
level, noise = float(open("model.txt").read()), random.Random(sys.argv[1])
rows = [level * noise.uniform(0.9, 1.1) for _ in range(50)]
json.dump(rows, open("rows.json", "w"))
print("loss=", sum(rows) / len(rows))
"""
SCORING = 'score = "PYTHON judge.py valid"', 'holdout = "PYTHON judge.py test"'
FILES = {
    "fit/fit.toml": describe_program(
        "PYTHON fit.py", *SCORING, 'rows = "rows.json"', "fields.x = 0"
    ),
    "fit/fit.py": FIT,
    "fit/judge.py": JUDGE,
    "fit/data/rows.txt": "123",
    "best.cfg": "3",
    ".gitignore": "data/\n",
}
PRINT = {
    "fit.toml": describe_program("PYTHON fit.py", "fields.x = 0"),
    "fit.py": "print('loss=', 1)\n",
}


def score_in_copy(folder, x, seed, split):
    """Returns the loss of the commands, typed in a copy without the earlier outputs."""
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(".", folder, ignore=shutil.ignore_patterns("model.txt", "studies"))
    train = f"{PYTHON} fit.py --x {x} --seed {seed}"
    return score_by_hand(f"cd {folder}/fit && {train} && {PYTHON} judge.py {split}")


def run_pilot(context, config, seeds=(1, 2), **overrides):
    """Returns the last metrics, or else the result, of a pilot's first run."""
    arm = {"name": "a", "config": os.path.abspath(config), "overrides": overrides}
    plan = "loss", "lower", [arm], list(seeds)
    n = preregistration.propose_plan(context, *plan, stage="pilot").value["plan"]
    runner.run_plan(context, n)
    run = preregistration.read_plan(context.workspace, n)["runs"]["a"][0]
    result = analysis.read_result(context.workspace, run)
    return result | (analysis.read_metrics(context.workspace, run) or [{}])[-1]


@pytest.mark.slow
def test_hand_verbs_and_agents_agree(make_project, tmp_path):
    folder = make_project(FILES)
    shell(f"cd fit && {PYTHON} fit.py --x 9 --seed 0")  # leaves a model behind
    before = read_files("fit")
    verbs.open(folder, "fit/fit.toml")
    verbs.try_(folder, "Three.", {"x": 3})
    assert verbs.confirm(folder, seeds=4)["found"] == "lower"
    agents = folder.with_name("b")
    question = "Does x=3 beat x=0 for fit/fit.toml?"
    outcome = research.run(question, agents, options={"seeds": 4}, log_fn=quiet)
    assert outcome.code == 0
    assert read_files("fit") == before

    for workspace in map(open_workspace, (folder, agents)):
        plans = history.load_plans(workspace)
        pilot, test = (plans[n] for n in sorted(plans)[-2:])
        (verdict,) = analysis.compute_verdicts(workspace, test).values()
        assert verdict.found == "lower" and test["rows"] and test["holdout"] == 1
        for plan, split in (pilot, "valid"), (test, "test"):
            for arm, values in analysis.metric_by_arm(workspace, plan).items():
                x = plan["resolved"][arm]["config"]["x"]
                expected = score_in_copy(tmp_path / "twin", x, plan["seeds"][0], split)
                assert values[0] == pytest.approx(expected)
    assert_verifies(agents)
    assert history.describe_amendment(plans[1], plans[2]).startswith("the code")
    shell("echo Later | tee NOTES.md log.txt")
    later = folder.with_name("c")
    arguments = {"options": {"seeds": 4}, "past": (agents,), "log_fn": quiet}
    assert research.run(question, later, **arguments).code == 0
    assert not started_runs(later)
    shutil.rmtree("fit")
    assert research.replay(agents, tmp_path / "replay", log_fn=quiet).code == 0


def test_agents_measure_their_snapshot_while_the_user_works(make_project):
    folder = make_project(PRINT)
    with study(folder, configs=[os.path.abspath("fit.toml")]) as context:
        first = run_pilot(context, "fit.toml")
        edit("1", "2", "fit.py")
        Path("fit.toml").write_text("an unfinished edit")
        Path("notes.md").write_text("Ask about the plot.")
        assert run_pilot(context, "fit.toml", seeds=(1, 3)) == first
        lines = []
        with logs.forward_to(lines.append):
            snapshots.refresh(context.workspace, context.events())
        assert "fit.py, fit.toml" in lines[0]
        assert "1" in code_tools.read_code(context, "fit.py")["text"]
        (copy,) = folder.glob("snapshots/*/snapshot/fit.py")
        with pytest.raises(ToolError, match="read_code"):
            memory.read(context, str(copy.relative_to(folder)))
        assert "fit.py" not in str(memory.list_files(context))
    assert len(started_runs(folder)) == 3


@pytest.mark.slow
def test_resume_takes_the_fix_of_a_program_that_never_ran(make_project):
    folder = make_project(PRINT | {"fit.py": "print('loss=', 1 / 0)"})
    with study(folder, configs=[os.path.abspath("fit.toml")]) as context:
        assert run_pilot(context, "fit.toml")["status"] == "failed"
        edit("/ 0", "/ 2", "fit.py")
        edit("metric =", "metrc =", "fit.toml")
        with pytest.raises(UserError, match="did you mean 'metric'"):
            snapshots.refresh(context.workspace, context.events())
        edit("metrc =", "metric =", "fit.toml")
        snapshots.refresh(context.workspace, context.events())
        assert run_pilot(context, "fit.toml")["loss"] == 0.5


@pytest.mark.slow
def test_a_moved_study_compares_programs_of_two_checkouts(make_project, tmp_path):
    make_project(PRINT)
    toml = PRINT["fit.toml"].replace("PYTHON", PYTHON)
    other = {"other.toml": toml, "fit.py": "print('loss=', 2)"}
    other = repository(tmp_path / "other", other) / "other.toml"
    configs = [os.path.abspath("fit.toml"), str(other)]
    pair = [{"name": n, "config": c} for n, c in zip("ab", configs, strict=True)]
    with study(tmp_path / "here", configs=configs) as context:
        plan = "loss", "lower", pair, [1, 2]
        preregistration.propose_plan(context, *plan, stage="pilot")
    with study((tmp_path / "here").rename(tmp_path / "there")) as context:
        runner.run_plan(context, 1)
        plan = preregistration.read_plan(context.workspace, 1)
        values = analysis.metric_by_arm(context.workspace, plan)
    assert (values["a"][0], values["b"][0]) == (1, 2)


def test_agents_read_a_config_from_its_snapshot(make_project):
    folder = make_project({"mine.py": '"""{"seed": 0, "level": 2.0}"""\n'})
    config = os.path.abspath("mine.py")
    with study(folder, configs=[config]) as context:
        first = arms.resolve_arm(Arm("a", config), context)
        edit("2.0", "3.0", "mine.py")
        assert arms.resolve_arm(Arm("a", config), context) == first


@pytest.mark.slow
@pytest.mark.skipif(bool(sandbox.check()), reason="no sandbox here")
@pytest.mark.parametrize("name", ["metric.py", "sitecustomize.py", None])
def test_a_models_patch_writes_its_copy_but_not_the_measures(make_project, name):
    toml = describe_program("PYTHON fit.py", 'measures = ["metric.py"]')
    folder = make_project(PRINT | {"fit.toml": toml, "metric.py": ""})
    with study(folder, configs=[os.path.abspath("fit.toml")]) as context:
        new = f"open({name or 'model.txt'!r}, 'w').write('#')\nprint"
        edits = [{"file": "fit.py", "old": "print", "new": new}]
        patch = code_tools.propose_patch(context, "Write a file.", [], edits).value
        result = run_pilot(context, "fit.toml", patch=patch["patch"])
    assert result["status"] == ("failed" if name else "done")
    assert (name or "") in result["reason"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "has_environment"),
    [
        ("uv run fit.py", True),
        ("uv run fit.py", False),
        ("sh -c 'uv sync && uv run fit.py' sh", True),
    ],
)
def test_uv_run_imports_the_try_and_leaves_the_environment(
    make_project, monkeypatch, tmp_path, command, has_environment
):
    # uv creates a project's environment only from a Python outside any environment.
    monkeypatch.setenv("PATH", os.path.join(sys.base_prefix, "bin"), prepend=os.pathsep)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    if not shutil.which("uv"):
        pytest.skip("needs uv")
    monkeypatch.setenv("UV_OFFLINE", "1")
    monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    files = {
        "fit/fit.toml": describe_program(command, "seed = false"),
        "fit/fit.py": "from demo import model\nprint('loss=', model.LOSS)",
        "src/demo/model.py": "LOSS = 1.0\n",
        ".gitignore": "__pycache__\n",
    }
    folder = make_project(files)
    shell(f"uv init -q --package --name demo --python {sys.executable} && git add .")
    if has_environment:
        shell("uv sync -q")
    before = {p: x for p, x in read_files(".venv").items() if p.suffix != ".pyc"}
    verbs.open(folder, "fit/fit.toml")
    edit("1.0", "0.75", "src/demo/model.py")
    assert verbs.try_(folder, "Lower.")["candidate"]["score"] == 0.75
    assert {
        p: x for p, x in read_files(".venv").items() if p.suffix != ".pyc"
    } == before
    for path in folder.glob("runs/*/outputs.json"):
        assert set(json.loads(path.read_text())) <= {"uv.lock"}
