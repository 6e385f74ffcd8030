"""`compare` tests two commits, and leaves the user's checkout as it was."""

import functools
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from scipy import stats

from jaxlab.commands import research as command
from jaxlab.errors import ConfigError, UserError
from jaxlab.research import verbs
from jaxlab.research.comparison import summary
from jaxlab.research.statistics import alpha_spending
from tests.research.support.projects import GIT, describe_program, read_files, shell
from tests.support import ROOT
from tests.support.markdown import blocks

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


def commit(tag, edits, parent="base"):
    """Tags a child of `parent`, with each file's (old, new) text replaced."""
    shell(f"git checkout -q {parent}")
    for name, (old, new) in edits.items():
        path = Path(name)
        path.parent.mkdir(exist_ok=True)
        path.write_text(path.read_text().replace(old, new) if old else new)
    shell(f"git add -A .. && {GIT} commit -qm {tag} && git tag {tag}")


def list_runs():
    return sorted(Path("../.git/jaxlab-compare").glob("*/runs/*"))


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
    assert result["left_out"] == ["task/judge.py"]
    command.main(["compare", "base", "head", "--seeds", "2"])
    assert "verdict: better; alpha left: 0.05" in capsys.readouterr().out
    assert len(list_runs()) == 8, "no verdict is reused"
    assert read_checkout() == before


@pytest.mark.slow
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
    with pytest.raises(ConfigError, match="better or not-worse"):
        verbs.compare("base", "HEAD", require="good")
    with pytest.raises(UserError, match="takes 2 to"):
        verbs.compare("base", "HEAD", seeds=1)


@pytest.mark.slow
def test_each_tree_runs_by_its_own_program_file(project):
    shell(f"git mv fit.py train.py && {GIT} commit -qm Move")
    edits = {"fit.toml": ("fit.py", "train.py"), "train.py": ("[2])", "[4])")}
    commit("moved", edits, parent="HEAD")
    field = "fields.x", "fields.w = 9\nfields.x"
    commit("head", {"fit.toml": field, "../plot.py": ("", "import atexit")}, "moved")
    result = verbs.compare("base", "head", seeds=2, require="not-worse")
    assert (result["verdict"], result["settings"]) == ("no difference", {"w": 9})


@pytest.mark.slow
def test_no_difference_is_measured_and_costs_no_alpha(project, capsys):
    edits = {"../docs/guide.md": ("", "Run it."), "../lib/model.py": ("4", "2 + 2")}
    commit("head", edits | {"judge.py": ("import", "# <b>\nimport")})
    with pytest.raises(SystemExit, match="4"):
        command.main(["compare", "base", "head", "--json"])
    result = json.loads(capsys.readouterr().out)
    assert (result["verdict"], result["alpha_left"]) == ("no difference", 0.05)
    assert len(list_runs()) == 2 * len(result["seeds"]) == 4
    command.main(["compare", "base", "head", "--require", "not-worse", "--markdown"])
    assert "### loss: no difference" in capsys.readouterr().out


@pytest.mark.slow
def test_the_users_own_files_in_a_workspace_stay(project, tmp_path):
    commit("head", {"../README.md": ("", "Run it.")})
    notes = [tmp_path / "results" / x / "notes.txt" for x in ("clone", "scratch-a")]
    for path in notes:
        path.parent.mkdir(parents=True)
        path.write_text("Mine.")
    verbs.compare("base", "head", workspace=str(tmp_path / "results"))
    assert [path.read_text() for path in notes] == ["Mine.", "Mine."]


@pytest.mark.slow
def test_a_branch_behind_its_base_is_judged_by_the_merge(project):
    """Alone, its guess is 2 and beats the base's -2; merged, it is -5."""
    commit("branch", {"../lib/model.py": ("4", "1")})
    commit("moved", {"fit.py": ("model.GUESS", "model.GUESS - 7")})
    result = verbs.compare("moved", "branch", seeds=2, require="not-worse")
    assert (result["verdict"], result["ok"], result["merged"]) == ("worse", False, True)
    shell(f"{GIT} merge -q --no-edit branch")
    assert result["trees"]["head"] == shell("git rev-parse HEAD^{tree}").strip()
    assert result["trees"]["head"][:8] in summary.format_text(result)


@pytest.mark.slow
def test_a_check_keeps_no_account_and_draws_the_same_seeds(project):
    commit("head", {"../lib/model.py": ("4", "4.01")})
    commit("comment", {"../README.md": ("", "Run it.")}, parent="head")
    first = verbs.compare("base", "head", seeds=2, require="not-worse")
    again = verbs.compare("base", "comment", seeds=2, require="not-worse")
    assert again["seeds"] == first["seeds"] and again["alpha_left"] is None
    assert not Path("../.git/jaxlab-compare/comparisons.jsonl").read_text()


@pytest.mark.slow
def test_a_verdict_follows_the_data(project):
    commit("head", {"../lib/model.py": ("4", "2")})
    assert verbs.compare("base", "head", seeds=2)["verdict"] == "better"
    Path("data/offset").write_text("-5")
    assert verbs.compare("base", "head", seeds=2)["verdict"] == "worse"


@pytest.mark.slow
def test_a_side_that_cannot_be_run_fails_the_check(project, capsys):
    commit("broken", {"../lib/model.py": ("4", "four")})
    commit("fixed", {"../lib/model.py": ("four", "4.5")}, parent="broken")
    with pytest.raises(UserError, match="BASE does not run.*four"):
        verbs.compare("broken", "fixed", require="not-worse")
    with pytest.raises(UserError, match="HEAD does not run") as error:
        command.main("compare base broken --require not-worse --markdown".split())
    assert "NameError" in capsys.readouterr().out
    assert "NameError" in Path(str(error.value).partition("; see ")[2]).read_text()


@pytest.mark.slow
def test_a_failed_run_is_repeated(project, tmp_path):
    flaky = f"import os\nif not os.path.exists('{tmp_path}/once'):\n"
    flaky += f"    os.mkdir('{tmp_path}/once')\n    raise OSError\nGUESS = 2"
    commit("head", {"../lib/model.py": ("GUESS = 4", flaky)})
    assert verbs.compare("base", "head", seeds=2)["verdict"] == "better"


@pytest.mark.slow
def test_a_leftover_or_stored_output_is_never_scored(project):
    toml = Path("fit.toml").read_text().replace("judge.py 8", "judge.py 8 guess")
    commit("named", {"fit.toml": ("", toml), "guess": ("", "5")})
    commit("silent", {"fit.py": ("", "pass")}, parent="named")
    with pytest.raises(UserError, match="HEAD does not run.*: scoring failed.*guess"):
        verbs.compare("named", "silent", seeds=2, require="not-worse")


@pytest.mark.slow
def test_a_test_that_cannot_fail_is_refused(make_project):
    fit = "print('loss=', 1)"
    make_project({"fit.py": fit, "fit.toml": describe_program()})
    Path("fit.py").write_text(fit.replace("1", "25"))
    shell(f"{GIT} commit -qam Ruin")
    with pytest.raises(UserError, match="same loss with every seed"):
        verbs.compare("HEAD^", "HEAD", seeds=2, require="not-worse")


@pytest.mark.slow
def test_a_holdout_that_trains_runs_the_change_of_the_command(make_project):
    fit = "import sys\nnoise = int(sys.argv[-1]) % 7\n"
    fit += "print('loss=', float(sys.argv[1]) * (1000 + noise))"
    toml = describe_program("PYTHON fit.py 1", 'holdout = "PYTHON fit.py 1 test"')
    make_project({"fit.py": fit, "fit.toml": toml})
    shell(f"git tag base && sed -i '1s/py 1/py 9/' fit.toml && {GIT} commit -qam One")
    with pytest.raises(UserError, match="changes `command`.*runs `holdout`"):
        verbs.compare("base", "HEAD", require="not-worse")
    shell(f"sed -i 's/py 1/py 9/' fit.toml && {GIT} commit -qam Both")
    assert verbs.compare("base", "HEAD", require="not-worse")["verdict"] == "worse"


@pytest.mark.slow
def test_an_overridden_default_gets_a_warning_and_a_verdict(project):
    default = "parser.add_argument('--x', default=0)\n"
    defaults = {"other.py": ("", default)}
    defaults["../lib/model.py"] = "", f"GUESS = 4\nif False:\n    {default}"
    commit("old", defaults)
    commit("new", dict.fromkeys(defaults, ("default=0", "default=1")), parent="old")
    result = verbs.compare("old", "new", seeds=2)
    (warning,) = (text for text in result["warnings"] if "default of x" in text)
    assert "[fields] in fit.toml" in warning and result["interval"] == [0, 0]


@pytest.mark.slow
def test_runs_get_the_files_that_git_does_not_store(make_project):
    names = "data/train", "datasets/new", "vendor/lib", "raw.bin"
    fit = f"guess = sum(float(open(name).read()) for name in {names}) + 1\n"
    fit += "open('guess', 'w').write(str(guess))"
    lines = 'holdout = "PYTHON judge.py 8 data/test"', 'rows = "rows.json"'
    toml = describe_program("PYTHON fit.py", LINES[0], *lines)
    files = {"fit.py": fit, "judge.py": JUDGE, "fit.toml": toml, "raw.bin": "1"}
    files |= {"data/train": "1", "data/test": "", ".gitignore": "data/\nraw.bin"}
    make_project(files)
    shell("git init -q vendor && echo 1 > vendor/lib")
    shell(f"cd vendor && git add . && {GIT} commit -qm Start")
    shell(f"git add vendor && {GIT} commit -qm Vendor && git tag base")
    commit_all = f"{GIT} commit -qam Head"
    shell(f"sed -i.old 's/+ 1/- 3/' fit.py && rm fit.py.old && {commit_all}")
    shell("mkdir datasets && echo 1 > datasets/new")
    with pytest.raises(UserError, match=r"lack the ignored raw.bin; list .* `data`"):
        verbs.compare("base", "HEAD", seeds=2)
    shell("git tag head && git checkout -q base")
    Path("fit.toml").write_text(Path("fit.toml").read_text() + '\ndata = ["raw.bin"]')
    shell(commit_all)
    result = verbs.compare("HEAD", "head", seeds=2)
    expected = [sum((guess - i / 8) ** 2 for i in range(9)) / 9 for guess in (5, 1)]
    assert [result[x]["score"] for x in ("base", "head")] == pytest.approx(expected)


@pytest.mark.slow
def test_seeds_are_added_while_they_can_decide(make_project, capsys):
    """A constant difference has the sign-flip test, which six seeds cannot pass."""
    fit = "import sys\nprint('loss=', int(sys.argv[2]) % 1000 + 5)"
    make_project({"fit.py": fit, "fit.toml": describe_program()})
    shell("git tag base && sed -i.old 's/+ 5/+ 4/' fit.py && rm fit.py.old")
    shell(f"{GIT} commit -qam Gain && git tag gain")
    command.main(["compare", "base", "gain", "--parallel", "2"])
    printed = capsys.readouterr()
    assert "up to 18 seeds" in printed.err
    assert "99.1667% interval -1 to -1" in printed.out and "seeds: 12" in printed.out

    exact = verbs.compare("base", "gain", seeds=3)
    assert (len(exact["seeds"]), exact["short_of"]) == (3, "seeds")
    shell(f"sed -i.old 's/+ 4/+ 2 + 2/' fit.py && rm fit.py.old && {GIT} commit -qam B")
    same = verbs.compare("gain", "HEAD", parallel=2)
    assert (same["verdict"], len(same["seeds"])) == ("no difference", 3)
    assert (same["interval"], same["short_of"]) == ([0, 0], None)


def read_guide(language):
    """Returns the guide's files in a language, by their names."""
    return {
        info.split('"')[1]: code
        for info, _, code in blocks((ROOT / "docs/research.md").read_text())
        if info.startswith(f"{language} title=")
    }


@pytest.mark.requires("actionlint")
def test_the_guides_workflow_passes_actionlint():
    (workflow,) = read_guide("yaml").values()
    subprocess.run(["actionlint", "-"], input=workflow, text=True, check=True)


@pytest.mark.slow
def test_the_guides_workflow_fails_only_a_worse_pull_request(make_project, tmp_path):
    """GitHub checks out a merge commit whose first parent is the base."""
    (workflow,) = read_guide("yaml").values()
    assert "fetch-depth: 2" in workflow
    step = workflow.rpartition("- run: ")[2]
    files = read_guide("python") | read_guide("toml")
    files["fit.toml"] = files["fit.toml"].replace("degree = 1", "degree = 3")
    make_project(files)
    shell("git tag base")
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    edits = {"worse": "s/degree = 3/degree = 1/", "no difference": "s/# a test/# it/"}
    for verdict, edit in edits.items():
        shell(
            f"git checkout -q base && sed -i.old '{edit}' fit.toml && rm fit.toml.old"
        )
        shell(f"{GIT} commit -qam Change && git checkout -qB pull")
        shell(f"git checkout -qB merged base && {GIT} merge -q --no-ff -m Merge pull")
        job = tmp_path / "job"
        shutil.rmtree(job, ignore_errors=True)
        shell(f"git clone -q --depth 2 {Path.cwd().as_uri()} {job}")
        page = tmp_path / f"{verdict}.md"
        env = os.environ | {"GITHUB_STEP_SUMMARY": str(page), "PATH": path}
        done = subprocess.run(["bash", "-ec", step], cwd=job, env=env)
        assert done.returncode == (4 if verdict == "worse" else 0)
        assert page.read_text().startswith(f"### loss: {verdict}\n")


@pytest.mark.slow
def test_comparisons_resume_and_pay_the_alpha_of_their_holdout_once(
    project, monkeypatch
):
    """Guesses of 5 and -4 are equally far from the holdout's rows."""
    commit("same", {"../lib/model.py": ("4", "-5")})
    starts = []

    def interrupt():
        starts.append(None)
        if len(starts) == 3:
            raise KeyboardInterrupt

    token = verbs.CANCELLATION_CHECK.set(interrupt)
    with pytest.raises(KeyboardInterrupt):
        verbs.compare("base", "same", seeds=2, parallel=1)
    first = verbs.compare("base", "same", seeds=2)
    verbs.CANCELLATION_CHECK.reset(token)
    assert (first["verdict"], first["alpha"], len(starts)) == ("undecided", 0.025, 5)
    again = verbs.compare("base", "same", seeds=2)
    assert again | {"folder": ""} == first | {"folder": ""}
    with pytest.raises(SystemExit, match="4"):
        command.main(["compare", "same", "base", "--seeds", "2"])
    assert verbs.compare("same", "base", seeds=2)["alpha"] == 0.0125

    monkeypatch.setattr(alpha_spending, "MIN_ALPHA", 0.02)
    with pytest.raises(UserError, match="no alpha.*`holdout` command"):
        verbs.compare("base", "same", seeds=3)
    check = verbs.compare("base", "same", seeds=2, require="not-worse")
    assert (check["ok"], check["alpha"]) == (True, 0.025)
    toml = Path("fit.toml").read_text()
    Path("fresh.toml").write_text(toml.replace("judge.py 8", "judge.py 7"))
    assert verbs.compare("base", "same", "fresh.toml", seeds=2)["alpha"] == 0.025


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
