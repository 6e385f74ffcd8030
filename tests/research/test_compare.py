"""`compare` tests two commits, and leaves the user's checkout as it was."""

import functools
import json
from pathlib import Path

import pytest
from scipy import stats

from jaxlab.commands import research as command
from jaxlab.errors import ConfigError, UserError
from jaxlab.research import verbs
from tests.research.support.projects import GIT, describe_program, read_files, shell

FIT = """import sys, model
guess = model.GUESS + float(sys.argv[2]) + float(open("data/offset").read())
open("guess", "w").write(str(guess))
"""
JUDGE = """import json, sys
rows = [(float(open("guess").read()) - i / int(sys.argv[1])) ** 2 for i in range(9)]
json.dump(rows, open("rows.json", "w"))
print("loss=", sum(rows) / 9)
"""
LINES = 'score = "PYTHON judge.py 9"', 'holdout = "PYTHON judge.py 8"'
TOML = describe_program("PYTHON fit.py", *LINES, 'rows = "rows.json"', "fields.x = 0")


@pytest.fixture
def project(make_project, monkeypatch):
    """Enters the program's subfolder, which has ignored data; HEAD is tagged `base`."""
    files = {"fit.toml": TOML, "fit.py": FIT, "judge.py": JUDGE, "data/offset": "1"}
    files = {f"task/{name}": text for name, text in files.items()}
    make_project(files | {"lib/model.py": "GUESS = 4", ".gitignore": "data/"})
    shell("git tag base")
    monkeypatch.setenv("PYTHONPATH", str(Path("lib").resolve()))
    monkeypatch.chdir("task")


def commit(tag, edits):
    """Tags a child of `base`, with each file's (old, new) text replaced."""
    shell("git checkout -q base")
    for name, (old, new) in edits.items():
        Path(name).write_text(Path(name).read_text().replace(old, new))
    shell(f"{GIT} commit -qam {tag} && git tag {tag}")


def read_checkout():
    files = read_files("..").items()
    return {path: body for path, body in files if "jaxlab-compare" not in path.parts}


def test_gain_is_measured_by_the_scorer_of_base(project, capsys, monkeypatch):
    edits = {"../lib/model.py": ("4", "2"), "fit.toml": ("x = 0", "x = -1")}
    commit("head", edits | {"judge.py": ("** 2", "* 0")})
    Path("../lib/model.py").write_text("GUESS = 100  # uncommitted")
    before = read_checkout()
    monkeypatch.setenv("GIT_DIR", str(Path("../.git").resolve()))  # as in a hook
    monkeypatch.setenv("GIT_WORK_TREE", str(Path("..").resolve()))
    command.main(["compare", "base", "HEAD", "--seeds", "2", "--json"])
    result = json.loads(capsys.readouterr().out)
    differences = [(2 - i / 8) ** 2 - (5 - i / 8) ** 2 for i in range(9)]
    expected = stats.ttest_1samp(differences, 0).confidence_interval(0.975)
    assert result["interval"] == pytest.approx(expected, rel=1e-5)
    assert (result["verdict"], result["settings"]) == ("better", {"x": -1})
    assert "task/judge.py" in result["left_out"]
    command.main(["compare", "base", "head", "--seeds", "2"])
    printed = capsys.readouterr()
    assert "verdict: better" in printed.out and "running" not in printed.err
    assert read_checkout() == before


def test_the_user_may_edit_an_importable_package_meanwhile(project):
    commit("head", {"../lib/model.py": ("4", "2")})
    edit = functools.partial(shell, "echo '# Mine' >> ../lib/model.py")
    token = verbs.CANCELLATION_CHECK.set(edit)  # it precedes each run
    try:
        assert verbs.compare("base", "head", seeds=2)["verdict"] == "better"
    finally:
        verbs.CANCELLATION_CHECK.reset(token)


def test_unusable_arguments_are_rejected(project):
    with pytest.raises(ConfigError, match="are one commit"):
        verbs.compare("base", "HEAD")
    with pytest.raises(ConfigError, match="has no commit nowhere"):
        verbs.compare("base", "nowhere")
    with pytest.raises(ConfigError, match="TOML file"):
        verbs.compare("base", "HEAD", "fit.py")


@pytest.mark.slow
def test_comparisons_resume_and_share_the_alpha_of_their_holdout(project, monkeypatch):
    commit("same", {"../lib/model.py": ("4", "4.0")})
    starts = []

    def interrupt():
        starts.append(None)
        if len(starts) == 5:  # the second run of the test
            raise KeyboardInterrupt

    token = verbs.CANCELLATION_CHECK.set(interrupt)
    with pytest.raises(KeyboardInterrupt):
        verbs.compare("base", "same", seeds=2, parallel=1)
    first = verbs.compare("base", "same", seeds=2)
    verbs.CANCELLATION_CHECK.reset(token)
    assert (first["verdict"], first["alpha"], len(starts)) == ("undecided", 0.025, 8)
    with pytest.raises(SystemExit, match="4"):
        command.main(["compare", "same", "base", "--seeds", "2"])
    assert verbs.compare("same", "base", seeds=2)["alpha"] == 0.0125

    monkeypatch.setattr(verbs.alpha_spending, "MIN_ALPHA", 0.02)
    with pytest.raises(UserError, match="no alpha.*`holdout` command"):
        verbs.compare("base", "same", seeds=3)
    toml = Path("fit.toml").read_text()
    Path("fresh.toml").write_text(toml.replace("judge.py 8", "judge.py 7"))
    assert verbs.compare("base", "same", "fresh.toml", seeds=2)["alpha"] == 0.025
    commit("flag", {"fit.toml": ("fit.py", "fit.py --fast")})
    with pytest.raises(UserError, match="HEAD changes the command"):
        verbs.compare("base", "flag", "fit.toml", workspace="../other")


@pytest.mark.slow
def test_continued_study_shares_the_alpha_of_its_holdout(project):
    def confirm(study, past=(), **arguments):
        verbs.open(f"../{study}", "fit.toml", past=past)
        verbs.try_(f"../{study}", "No effect.", {"x": 1e-300})
        return verbs.confirm(f"../{study}", 1, seeds=2, **arguments)

    assert confirm("a", alpha=0.05)["alpha_left"] == 0
    with pytest.raises(UserError, match="no alpha.*`holdout` command.*--past"):
        confirm("b", ("../a",))
    toml = Path("fit.toml")
    toml.write_text(toml.read_text().replace("judge.py 8", "judge.py 7"))
    test = confirm("c", ("../b",))
    assert (test["alpha"], test["holdout_uses"]) == (0.025, 1)
