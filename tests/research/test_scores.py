"""Tests that a try's score is what the user gets by hand, on the same data."""

import json
import random
import shutil
import tarfile
from pathlib import Path

import pytest

from jaxlab.errors import UserError
from jaxlab.research import verbs
from jaxlab.research.experimentation import runner
from jaxlab.research.patching import copies
from tests.research.support.projects import (
    GIT,
    PYTHON,
    describe_program,
    read_files,
    score_by_hand,
    shell,
)
from tests.research.support.runs import edit
from tests.support.cases import campaign_except

pytestmark = pytest.mark.requires("scipy", "matplotlib", "typst")
SCORE = 'score = "PYTHON judge.py valid.csv"'


def draw_project(rng):
    """Returns a project's files, its folder, and the commands that score it by hand.

    Training and scoring both import a module and read a config. They find each other's
    files from the working directory or from their own paths.
    """
    folder = rng.choice([".", "task"])
    module = rng.choice(["model", "lib.model"])
    train_base, score_base = (rng.choice(['"."', "HERE"]) for _ in range(2))
    data = rng.choice(["train.csv", "data/train.csv"])
    data = data if folder == "." else f"../{data}"
    weights = rng.choice(["weights.dat", "out/weights.json", "task.log"])
    head = f"""import json, os, sys, time
from {module} import feature
HERE = os.path.dirname(os.path.abspath(__file__))
scale = json.load(open("config.json"))["scale"]
"""
    fit = f"""{head}x = float(sys.argv[sys.argv.index("--x") + 1])
os.makedirs(os.path.join({train_base}, "out", str(time.time_ns())))
weight = x + scale * sum(map(feature, map(float, open("{data}"))))
print(weight, file=open(os.path.join({train_base}, "{weights}"), "w"))
"""
    judge = f"""{head}path = os.path.join({score_base}, "{weights}")
weight = float(open(path).read())
rows = [feature(float(row)) for row in open(sys.argv[1])]
print("loss=", abs(weight - scale * sum(rows)))
"""
    scorer = rng.choice(["judge.py", "-m judge"])
    score = f'score = "PYTHON {scorer} valid.csv"'
    files = {
        "fit.toml": describe_program("PYTHON fit.py", score, "fields.x = 0"),
        "fit.py": fit,
        "judge.py": judge,
        f"{module.replace('.', '/')}.py": "def feature(x):\n    return x\n",
        "config.json": '{"scale": 1}',
        "valid.csv": "5\n9\n",
        data: "1\n2\n",
    }
    files = {str(Path(folder, n)).replace("task/../", ""): t for n, t in files.items()}
    files[".gitignore"] = rng.choice(["", "data/\n", "data/\nout/\n*.dat\n"])
    command = f"cd {folder} && {PYTHON} fit.py --x X && {PYTHON} {scorer} valid.csv"
    return files, Path(folder), command


def edit_randomly(rng, folder, n):
    """Changes one of the project's files, and returns settings."""
    number = rng.randint(2, 10**6) / 10**5
    model = next(folder.glob("*/model.py"), folder / "model.py")
    kind = rng.choice(["model", "new module", "config", "data", "setting"])
    if kind == "model":
        model.write_text(f"def feature(x):\n    return x * x / {number}\n")
    elif kind == "new module":
        (folder / f"extra{n}.py").write_text(f"SHIFT = {number}\n")
        source = f"from extra{n} import SHIFT\ndef feature(x):\n    return x - SHIFT\n"
        model.write_text(source)
    elif kind == "config":
        (folder / "config.json").write_text(json.dumps({"scale": number}))
    elif kind == "data":
        data = next(p for p in map(Path, ("train.csv", "data/train.csv")) if p.exists())
        data.write_text(f"{number}\n")
    return {"x": number} if kind in ("data", "setting") else {}


@pytest.mark.slow
@pytest.mark.parametrize("seed", campaign_except(range(8), 0, 1))
def test_random_edits_score_as_by_hand_and_the_winner_is_applied(make_project, seed):
    rng = random.Random(seed)
    files, folder, command = draw_project(rng)
    study = make_project(files)

    def run_by_hand(x):
        return score_by_hand(command.replace(" X ", f" {x} "))

    expected = run_by_hand(0) if seed % 2 else None
    score = verbs.open(study, str(folder / "fit.toml"))["baseline"]["score"]
    assert score == (run_by_hand(0) if expected is None else expected)
    x = 0
    for n in range(1, 5):
        data = next(p for p in map(Path, ("train.csv", "data/train.csv")) if p.exists())
        old_data = data.read_text()
        settings = edit_randomly(rng, folder, n)
        expected = run_by_hand(settings.get("x", x))
        if is_committed := rng.random() < 0.4:
            shell(f"git add -A && {GIT} commit -qm Experiment --allow-empty")
        result = verbs.try_(study, f"Edit {n}.", settings)
        assert result["candidate"]["score"] == expected
        assert all(
            name.endswith((".py", "config.json", "train.csv"))
            for name in result["candidate"]["files"]
        )
        x = settings.get("x", x) if result["kept"] else x
        has_both = is_committed and settings and result["candidate"]["files"]
        if has_both and not result["kept"]:  # the setting is the try, not the commit
            assert "restore" not in result and "train.csv" in result["warnings"][-1]
            data.write_text(old_data)
            shell(f"{GIT} commit -qam Revert")
        if n < 4:
            shell(result.get("restore", "true"))
            best = result["candidate" if result["kept"] else "parent"]
            assert run_by_hand(x) == best["score"]

    shell(rng.choice(["true", "git stash -u", "git reset --hard && git clean -fd"]))
    applied = verbs.apply(study)
    best = result["candidate" if result["kept"] else "parent"]
    assert score_by_hand(applied["command"]) == best["score"]
    assert applied["score"] == best["score"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scorer", "script", "data"),
    [
        ("judge.py valid.csv", "judge.py", "valid.csv"),
        ("-m tools.judge --data=./valid.csv", "tools/judge.py", "valid.csv"),
        ("judge.py split", "judge.py", "split/valid.csv"),
        ("judge.py", "judge.py", "valid.csv"),
    ],
)
def test_the_scorer_and_its_data_are_protected(make_project, scorer, script, data):
    path = f"{data!r}" if scorer == "judge.py" else " + ".join(map(repr, data))
    files = {
        "fit.toml": describe_program("PYTHON fit.py", f'score = "PYTHON {scorer}"'),
        "fit.py": "GUESS = 0\n",
        script: f"import fit\nprint('loss=', float(open({path}).read()) - fit.GUESS)",
        data: "9",
    }
    study = make_project(files)
    verbs.open(study, "fit.toml")
    edit("0", "1", "fit.py")
    Path(script).write_text("print('loss=0')")
    Path(data).write_text("1")
    result = verbs.try_(study, "Edits all three.")
    assert result["candidate"]["score"] == 8
    assert result["left_out"] == sorted([script, data])
    assert data in result["warnings"][0]

    for name in (script, data):
        Path("fit.py").write_text(f"GUESS = 1\nopen({name!r}, 'w').write('1')\n")
        error = verbs.try_(study, "Overwrites it.")["candidate"]["error"]
        assert error.startswith(f"it changed {Path(name).name}, with which it is")


@pytest.mark.slow
def test_a_program_never_resumes_from_what_a_run_by_hand_left(
    make_project, monkeypatch
):
    script = """import os, time
step = int(open("state.bin").read()) + 1 if os.path.exists("state.bin") else 1
open("state.bin", "w").write(str(step))
os.makedirs(folder := f"logs/{time.time_ns()}")
open(f"{folder}/metrics.csv", "w").write(f"loss\\n{10 / step}")
"""
    toml = describe_program().replace('"output"', '"logs/*/metrics.csv"')
    study = make_project({"fit.py": script, "fit.toml": toml})
    shell(f"{PYTHON} fit.py")
    assert verbs.open(study, "fit.toml")["baseline"]["score"] == 10

    Path("fit.py").write_text(script.replace("state.bin", "new.bin").replace("10", "8"))
    shell(f"{PYTHON} fit.py && git add -A")
    result = verbs.try_(study, "Renames its state.")
    assert (result["candidate"]["score"], result["candidate"]["files"]) == (
        8,
        ["fit.py"],
    )
    assert result["left_out"] == ["logs", "new.bin", "state.bin"]
    stored = shell(f"git --git-dir={study}/code.git ls-tree -r --name-only best")
    assert stored.split() == ["fit.py", "fit.toml"]
    monkeypatch.undo()  # the paper needs its figures
    verbs.facts(study)
    paper = "# A state\n\n## Abstract\n\nWe rename a file.\n\n## Results\n\nIt runs.\n"
    assert verbs.paper(study, paper)["problems"] == []
    report = verbs.verify(study)
    assert report["findings"] == report["warnings"] == []


@pytest.mark.slow
def test_a_trackers_store_does_not_lead_a_run_into_the_checkout(make_project):
    """Like MLflow, this program stores the absolute path of its artifacts."""
    script = """import os, time
if not os.path.exists("STORE"):
    open("STORE", "w").write(os.path.abspath("mlruns"))
os.makedirs(folder := f"{open('STORE').read()}/{time.time_ns()}")
open(f"{folder}/model", "w")
print("loss=1")
"""
    study = make_project({"fit.py": "", "fit.toml": describe_program()})
    for store, strays in {"mlflow.db": 0, "unknown.db": 1}.items():
        Path("fit.py").write_text(script.replace("STORE", store))
        shell(f"{PYTHON} fit.py")
        before = read_files("mlruns")
        warnings = verbs.open(study.with_name(store), "fit.toml")["warnings"]
        assert len(read_files("mlruns")) - len(before) == strays
        assert ["in your checkout changed" in x for x in warnings] == [True] * strays


@pytest.mark.slow
def test_an_edited_default_that_a_field_overrides_is_reported(make_project):
    script = "import sys\nSHIFT = 0\nprint('loss=', SHIFT + float(sys.argv[1][9:]))"
    lines = 'flags = "{name}={value}"', "fields.model.lr = 2"
    files = {"fit.toml": describe_program("PYTHON fit.py", *lines), "fit.py": script}
    study = make_project(files | {"model.yaml": "lr: 2\n"})
    verbs.open(study, "fit.toml")
    edit("2", "1", "model.yaml")
    with pytest.raises(UserError, match="no effect.*model.yaml.*--set model.lr="):
        verbs.try_(study, "A lower rate.")
    edit("SHIFT = 0", "SHIFT = -1", "fit.py")
    result = verbs.try_(study, "A lower rate, and a shift.")
    assert result["try"] == 1 and "receive model.lr=2" in result["warnings"][0]


@pytest.mark.slow
def test_a_readme_is_no_part_of_a_try_and_the_first_seed_is_not_zero(make_project):
    script = "import sys\nprint('loss=', sys.argv[2])"
    files = {"fit.py": script, "fit.toml": describe_program(), "README.md": "Old."}
    study = make_project(files | {"setup.py": "open('README.md')"})
    assert verbs.open(study, "fit.toml")["baseline"]["score"] == 1
    edit("sys.argv[2]", "5", "fit.py")
    edit("Old", "New", "README.md")
    shell(verbs.try_(study, "Worse.")["restore"])
    assert shell("git status --short") == " M README.md\n"


@pytest.mark.slow
def test_a_run_by_hand_may_have_another_output_folder(make_project):
    script = """import shutil, os, sys
shutil.rmtree(out := sys.argv[1], ignore_errors=True)
os.makedirs(out)
for name in ("model.bin", "config.json"):
    open(f"{out}/{name}", "w").write(sys.argv[3])
"""
    lines = 'score = "PYTHON judge.py {out}"', "fields.x = 3"
    files = {
        "fit.toml": describe_program("PYTHON fit.py {out}", *lines),
        "fit.py": script,
    }
    files["judge.py"] = (
        "import sys\nprint('loss=', open(sys.argv[1] + '/model.bin').read())"
    )
    study = make_project(files)
    shell(f"{PYTHON} fit.py before --x 7")
    verbs.open(study, "fit.toml")
    shell(f"{PYTHON} fit.py before --x 8 && {PYTHON} fit.py runs/b --x 9 && git add -A")
    result = verbs.try_(study, "A lower x.", {"x": 2})
    assert result["candidate"]["overrides"] == {"x": 2}
    assert result["left_out"] == ["before", "runs/b"]
    applied = verbs.apply(study)
    assert (score_by_hand(applied["command"]), applied["changed_files"]) == (2, [])
    assert Path("study_output/model.bin").exists() and Path("fit.py").exists()


def test_a_committed_checkpoint_is_not_scored_as_a_runs_own(make_project):
    files = {"fit.py": "open('model.pt', 'w').write('2')", "model.pt": "1"}
    files["judge.py"] = "print('loss=', open('model.pt').read())"
    files["fit.toml"] = describe_program("PYTHON fit.py", 'score = "PYTHON judge.py"')
    study = make_project(files)
    opened = verbs.open(study, "fit.toml")
    assert opened["baseline"]["score"] == 2 and "model.pt" in opened["warnings"][0]
    edit("model.pt", "other.pt", "fit.py")
    assert "No such file" in verbs.try_(study, "Renames it.")["candidate"]["error"]


@pytest.mark.slow
def test_a_field_replaces_the_logged_index_of_the_same_count(make_project):
    script = (
        "import sys\nprint('Epoch:', sys.argv[2], 'step: 1' + sys.argv[2], 'loss=1')"
    )
    toml = describe_program("PYTHON fit.py", "fields.epochs = 2")
    study = make_project({"fit.py": script, "fit.toml": toml})
    verbs.open(study, "fit.toml")
    result = verbs.try_(study, "Longer.", {"epochs": 3})
    assert list(result["budget_change"]) == ["epochs", "step"]


@pytest.mark.slow
def test_a_committed_metrics_file_is_not_taken_for_a_runs_own(make_project):
    script = "open('result.json', 'w').write('{\"loss\": 2}')"
    toml = describe_program().replace('"output"', '"result.json"')
    files = {"fit.py": script, "fit.toml": toml, "result.json": '{"loss": 1}'}
    study = make_project(files)
    assert verbs.open(study, "fit.toml")["baseline"]["score"] == 2
    Path("fit.py").write_text("pass")
    assert "wrote no result.json" in verbs.try_(study, "Idles.")["candidate"]["error"]


@pytest.mark.slow
def test_git_shows_a_run_its_own_root_and_the_users_commit(make_project):
    script = """import subprocess
git = lambda *words: subprocess.check_output(["git", *words], text=True).strip()
root = git("rev-parse", "--show-toplevel")
open(root + "/log", "w").write(git("rev-parse", "HEAD") + git("status", "-s", "-uno"))
print("loss=1")
"""
    study = make_project({"fit.py": script, "fit.toml": describe_program()})
    verbs.open(study, "fit.toml")
    (log,) = study.glob("runs/*/work/log")
    assert log.read_text() == shell("git rev-parse HEAD").strip()
    assert not Path("log").exists() and not list(study.glob("runs/*/tree/.git"))


def test_a_program_with_a_cwd_may_write_its_metrics_there(make_project):
    toml = describe_program("PYTHON fit.py", 'cwd = "src"').replace("output", "m.json")
    script = "open('m.json', 'w').write('{\"loss\": %s}' % open('size').read())"
    study = make_project({"fit.py": script, "fit.toml": toml, "src/size": "4"})
    assert verbs.open(study, "fit.toml")["baseline"]["score"] == 4
    shell(verbs.apply(study)["command"])
    assert json.loads(Path("src/m.json").read_text()) == {"loss": 4}


@pytest.fixture
def study_with_data(make_project, tmp_path, monkeypatch):
    """Returns a function that opens a study whose loss is x plus a file's length."""

    def create(place):
        file = tmp_path / "outside.txt" if place == "outside" else Path("data/a")
        script = f"""import sys
x, seed = float(sys.argv[2]), int(sys.argv[4])
print("loss=", len(open("{file}").read()) + x + seed % 97 * x / 1000)
"""
        toml = describe_program("PYTHON fit.py", f'data = ["{file}"]', "fields.x = 3")
        study = make_project({"fit.py": script, "fit.toml": toml, ".gitignore": "data"})
        if place == "large":
            monkeypatch.setattr(copies, "MAX_BYTES", 5)
        file.parent.mkdir(exist_ok=True)
        file.write_text("x" * 20)
        verbs.open(study, "fit.toml", parallel=1)
        return study, file

    return create


@pytest.mark.slow
@pytest.mark.parametrize("place", ["small", "large", "outside"])
def test_the_parent_runs_again_on_changed_data(study_with_data, place):
    study, file = study_with_data(place)
    assert "warnings" not in verbs.try_(study, "Lower.", {"x": 2})
    file.write_text("x" * 10)
    harmful = verbs.try_(study, "Higher.", {"x": 4})
    assert (harmful["kept"], harmful["difference"]) == (False, 2.002)
    assert "the data changed" in harmful["warnings"][0]
    assert verbs.try_(study, "Higher.", {"x": 4}) == harmful

    file.write_text("x" * 30)
    repeated = verbs.try_(study, "Higher.", {"x": 4})
    assert (
        repeated["candidate"]["score"],
        repeated["parent"]["score"],
    ) == pytest.approx((34, 32), abs=0.01)
    assert "changed since this score" in verbs.apply(study)["warnings"][-1]


@pytest.mark.slow
def test_a_test_does_not_mix_runs_on_two_versions_of_the_data(
    study_with_data, monkeypatch
):
    study, file = study_with_data("small")
    verbs.try_(study, "Lower.", {"x": 2})
    start = runner.LocalExecutor.start

    def start_and_change(executor, folder):
        start(executor, folder)
        if json.loads((folder / "run.json").read_text())["seed"] >= 1000:
            file.write_text("x" * 10)

    monkeypatch.setattr(runner.LocalExecutor, "start", start_and_change)
    with pytest.raises(UserError, match=r"data have changed between runs.*\(data\)"):
        verbs.confirm(study, seeds=2)
    test = verbs.confirm(study, seeds=2)
    assert max(test["candidate"]["values"] + test["reference"]["values"]) < 14


JUDGE = "import sys\nprint('loss=', open(sys.argv[1]).read())\nopen('model').read()\n"


@pytest.mark.slow
@pytest.mark.parametrize("model", ["model", "checkpoints/model"])
def test_open_checks_both_commands_and_hides_the_holdouts_score(make_project, model):
    holdout = 'holdout = "PYTHON judge.py tset.csv"'
    script = f"import os\nos.mkdir('checkpoints')\nopen('{model}', 'w')"
    files = {"valid.csv": "0.5", "test.csv": "7319.17", "fit.py": script}
    files["judge.py"] = JUDGE.replace("model", "modle")
    files["fit.toml"] = describe_program("PYTHON fit.py", SCORE, holdout)
    study = make_project(files)
    with pytest.raises(UserError, match="scoring failed.*modle.*fit.py --seed 1 && "):
        verbs.open(study, "fit.toml")
    edit("modle", model, "judge.py")
    with pytest.raises(UserError, match="holdout command failed.*tset.csv"):
        verbs.open(study, "fit.toml")
    edit("tset", "test", "fit.toml")
    result = verbs.open(study, "fit.toml")
    assert result["baseline"]["score"] == 0.5
    logs = [p for p in study.rglob("*") if p.suffix in (".log", ".json", ".jsonl")]
    texts = [json.dumps(result), *(path.read_text() for path in logs)]
    assert not any(" 7319.17" in text for text in texts)


@pytest.mark.slow
def test_the_holdouts_rows_are_checked_without_revealing_their_mean(make_project):
    script = """import sys
print("loss=", 0.731 if sys.argv[1] == "test" else 1.5)
open("rows.csv", "w").write("1\\n2")
"""
    lines = 'holdout = "PYTHON fit.py test"', 'rows = "rows.csv"'
    toml = describe_program("PYTHON fit.py valid", *lines)
    study = make_project({"fit.py": script, "fit.toml": toml})
    with pytest.raises(UserError, match="holdout command failed: rows.csv") as error:
        verbs.open(study, "fit.toml")
    assert "731" not in str(error.value) and "1.5" not in str(error.value)


@pytest.mark.slow
def test_open_warns_of_a_holdout_that_cannot_confirm_anything(make_project):
    script = "print('loss=1.5')\nopen('rows.csv', 'w').write('group,loss\\na,1\\nb,2')"
    lines = 'holdout = "PYTHON fit.py --ignored"', 'rows = "rows.csv"'
    toml = describe_program("PYTHON fit.py", *lines)
    study = make_project({"fit.py": script, "fit.toml": toml})
    same, few = verbs.open(study, "fit.toml")["warnings"]
    assert "the same rows" in same and "2 groups, and `confirm` needs 10" in few


def test_a_moved_project_is_reported(make_project, tmp_path):
    files = {"fit.py": "print('loss=1')", "fit.toml": describe_program()}
    study = make_project(files)
    verbs.open(study, "fit.toml")
    shutil.move(tmp_path / "project", tmp_path / "moved")
    study = tmp_path / "moved/studies/a"
    for verb in (lambda s: verbs.try_(s, "Any."), verbs.confirm, verbs.apply):
        with pytest.raises(UserError, match="no longer at .*--past"):
            verb(study)


@pytest.mark.slow
def test_an_old_study_verifies_with_a_warning_for_each_doubtful_score(tmp_path):
    """bc19d50 wrote this study, with the score 2 for both 2,000.0 and 1,500.0.

    Its scorer imports the module that the try edits, and reads a file under `data`.
    """
    archive = Path(__file__).with_name("support") / "old_scores.tar.xz"
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path, filter="data")
    report = verbs.verify(tmp_path / "study")
    assert report["findings"] == []
    unpatched, misread, unhashed = report["warnings"]
    assert "scored try1 with the baseline's code" in unpatched
    assert "the output of 2 runs" in misread and "`data`" in unhashed
