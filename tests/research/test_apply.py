"""Tests of `apply`, and that git leaves a study alone."""

import json
import shutil
from pathlib import Path

import pytest

from jaxlab.commands import research as command
from jaxlab.errors import UserError
from jaxlab.research import improvement, verbs, winner
from jaxlab.research.experimentation import code_tools
from jaxlab.research.patching import sandbox
from tests.research.support.projects import (
    GIT,
    PYTHON,
    describe_program,
    read_files,
    score_by_hand,
    shell,
)
from tests.research.support.runs import edit
from tests.research.support.study import study as open_study
from tests.support.cases import campaign

pytestmark = [pytest.mark.slow, pytest.mark.requires("scipy", "matplotlib", "typst")]
FIT = """import sys
from model import A, B
x, seed = float(sys.argv[2]), int(sys.argv[4])
print(A + B + x + seed % 89 * x / 1000, file=open("weight", "w"))
"""
JUDGE = "import sys\nprint('loss=', float(open('weight').read()) + int(sys.argv[1]))"
FILES = {
    "fit.toml": describe_program(
        "PYTHON fit.py",
        'score = "PYTHON judge.py 0"',
        'holdout = "PYTHON judge.py 100"',
        "fields.x = 3",
    ),
    "fit.py": FIT,
    "judge.py": JUDGE,
    "model.py": "# A model.\n\nA = 5\n\nB = 5\n\n# The end.\n",
    "README.md": "A project.\n",
}


@pytest.fixture
def study(make_project):
    """A study whose working tree still has the edits of its last, discarded try."""
    study = make_project(FILES)
    verbs.open(study, "fit.toml", parallel=2)
    edit("A = 5", "A = 1", "model.py")
    assert verbs.try_(study, "A lower A and x.", {"x": 2})["kept"]
    edit("B = 5", "from extra import B", "model.py")
    Path("extra.py").write_text("B = 9\n")
    shell("git add extra.py")
    Path("README.md").write_text("My project.\n")
    assert not verbs.try_(study, "A higher B.")["kept"]
    return study


def test_the_command_reproduces_the_confirmed_scores(study, capsys):
    test = verbs.confirm(study, seeds=3)
    edit("The end", "My remark", "model.py")
    command.main(["apply", str(study)])
    applied = json.loads(capsys.readouterr().out)
    assert (applied["try"], applied["confirmed"]) == (1, True)
    assert applied["settings"] == {"x": 2}
    assert applied["changed_files"] == ["extra.py", "model.py"]
    assert (
        Path("model.py").read_text() == "# A model.\n\nA = 1\n\nB = 5\n\n# My remark.\n"
    )
    assert Path("README.md").read_text() == "My project.\n"
    assert not Path("extra.py").exists()
    assert "of model.py are kept" in applied["warnings"][0]

    values = test["candidate"]["values"]
    assert applied["score"] == pytest.approx(values[0], rel=1e-5)
    assert score_by_hand(applied["command"]) == applied["score"] > 100
    by_hand = [score_by_hand(f"cd / && {applied['script']} {s}") for s in test["seeds"]]
    assert by_hand == pytest.approx(values, rel=1e-5)
    assert applied["mean_score"] == pytest.approx(test["candidate"]["score"])

    assert verbs.apply(study)["changed_files"] == []
    shell(applied["undo"])
    assert Path("extra.py").exists() and "import B" in Path("model.py").read_text()


def test_a_confirmed_try_is_preferred_to_a_later_lucky_one(study):
    assert "try 1 is not confirmed" in verbs.apply(study)["warnings"][0]
    verbs.confirm(study, seeds=3)
    assert verbs.try_(study, "A lower x.", {"x": 1})["kept"]
    applied = verbs.apply(study)
    assert applied["try"] == 1 and "--attempt 3" in applied["warnings"][0]
    assert verbs.apply(study, 3)["settings"] == {"x": 1}
    baseline = verbs.apply(study, 0)
    assert Path("model.py").read_text() == FILES["model.py"]
    assert score_by_hand(baseline["command"]) == baseline["score"] == 13.003


def test_a_kept_try_that_parent_leaves_behind_is_named(study):
    verbs.apply(study)
    shell("git add -A")
    result = verbs.try_(study, "A higher x.", {"x": 4}, parent=0, tree=False)
    (warning,) = result["warnings"]
    assert result["incumbent"] == 0 and "--attempt 1" in warning
    assert verbs.apply(study)["warnings"] == [warning]


@pytest.mark.parametrize(
    "git",
    [
        f"git add -A && {GIT} commit -qm All && git reset --hard HEAD~1",
        campaign(f"git add -A && {GIT} commit -qm All"),
        campaign("git add -A && git reset --hard"),
        campaign(f"{GIT} stash -u"),
        "git clean -fd",
    ],
)
def test_a_study_survives_git_and_is_applied_afterwards(study, git):
    before = read_files(study)
    shell(git)
    assert read_files(study) == before
    applied = verbs.apply(study)
    assert score_by_hand(applied["command"]) == applied["score"] == 8.002
    assert "studies" not in shell("git status --short")


def test_a_conflict_or_a_foreign_script_changes_nothing(study):
    edit("import B", "import B  # mine", "model.py")
    edit("A = 1", "A = 7", "model.py")
    shell("git checkout -q README.md")
    Path("run_a.sh").write_text("mine")
    for complaint in ("run_a.sh exists", "edits of model.py overlap.*git -C .* stash"):
        before = {p: p.read_bytes() for p in Path().glob("*.*") if p.is_file()}
        with pytest.raises(UserError, match=complaint):
            verbs.apply(study, 0)
        assert {p: p.read_bytes() for p in Path().glob("*.*") if p.is_file()} == before
        Path("run_a.sh").unlink(missing_ok=True)


def test_an_edited_script_is_not_replaced(study):
    script = Path(verbs.apply(study)["script"])
    script.write_text(text := script.read_text() + "echo mine\n")
    with pytest.raises(UserError, match="run_a.sh exists"):
        verbs.apply(study, 0)
    assert script.read_text() == text and "A = 1" in Path("model.py").read_text()


def test_the_script_of_a_release_that_kept_no_copy_is_recognized(study):
    script = Path(verbs.apply(study)["script"])
    shutil.rmtree(study / "restore/scripts")
    script.write_text((text := script.read_text()) + "echo mine\n")
    with pytest.raises(UserError, match="run_a.sh exists"):
        verbs.apply(study, 0)
    script.write_text(text)
    assert verbs.apply(study, 0)["try"] == 0 and "# Try 0" in script.read_text()


def test_the_command_sets_aside_what_a_program_would_not_replace(make_project):
    """Like Lightning, this program keeps an existing checkpoint."""
    script = """import os, sys
os.makedirs("logs/ckpt", exist_ok=True)
if not os.path.exists("logs/ckpt/last"):
    open("logs/ckpt/last", "w").write(sys.argv[2])
"""
    lines = 'score = "PYTHON judge.py"', "fields.x = 3"
    files = {"fit.toml": describe_program("PYTHON fit.py", *lines), "fit.py": script}
    files["judge.py"] = "print('loss=', open('logs/ckpt/last').read())"
    study = make_project(files | {".gitignore": "logs"})
    shell(f"{PYTHON} fit.py --x 9")
    assert verbs.open(study, "fit.toml")["warnings"] == []
    verbs.try_(study, "A lower x.", {"x": 2})
    assert score_by_hand(verbs.apply(study)["command"]) == 2
    verbs.apply(study, 0)
    assert score_by_hand("./run_a.sh") == 3
    assert sorted(read_files(".earlier-outputs").values()) == [b"*\n", b"2", b"9"]
    assert shell("git status --short") == "?? run_a.sh\n"


def test_a_workspace_that_is_a_project_is_not_hidden_from_git(make_project):
    make_project(FILES)
    verbs.open(".", "fit.toml")
    assert not Path(".gitignore").exists()


@pytest.mark.skipif(bool(sandbox.check()), reason="no sandbox here")
def test_a_patch_of_the_agents_is_applied_and_taken_out_again(make_project):
    folder = make_project(FILES)
    toml = str(Path("fit.toml").absolute())
    edits = [
        {"file": "model.py", "old": "A = 5", "new": "from extra import A"},
        {"file": "extra.py", "old": "", "new": "A = 1\n"},
    ]
    with open_study(folder, configs=[toml]) as context:
        improvement.open_goal(context, toml)
        proposal = code_tools.propose_patch(context, "A lower A.", [], edits, of=toml)
        improvement.try_change(context, "A lower A.", {"x": 2}, proposal.value["patch"])
        edit("The end", "My remark", "model.py")
        for attempt, score in (1, 8), (0, 13):  # the agents start with seed 0
            applied = winner.apply_try(context, attempt)
            assert applied["changed_files"] == ["extra.py", "model.py"]
            assert score_by_hand(applied["command"]) == score
    assert "My remark" in Path("model.py").read_text()
