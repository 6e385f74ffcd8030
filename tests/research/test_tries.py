"""Tests of the holdout, the study's git repository and the isolation of tries."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from jaxlab.errors import UserError
from jaxlab.research import verbs
from jaxlab.research.patching import copies
from tests.research.support.runs import edit
from tests.research.support.study import repository

pytestmark = [pytest.mark.slow, pytest.mark.requires("scipy", "matplotlib", "typst")]
PYTHON = f"{sys.executable} -S"


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Returns a function that creates a committed project, and enters it."""
    monkeypatch.setattr("jaxlab.research.writeup.figures.write_figure", lambda *_: [])

    def create(script, toml="", files=()):
        head = f'command = "{PYTHON} fit.py"\nmetric = "loss"\nmetrics = "output"\n'
        files = {"fit.py": script, "fit.toml": head + toml, **dict(files)}
        monkeypatch.chdir(repository(tmp_path / "project", files))
        shell("git -c user.name=a -c user.email=a@b commit -qm Start")
        return tmp_path / "ws"

    return create


def shell(command):
    return subprocess.check_output(command, shell=True, text=True)


def read_files(folder):
    return {p: p.read_bytes() for p in Path(folder).rglob("*") if p.is_file()}


JUDGE = """import json, sys
from model import SCALE
guess, center = float(open("guess").read()), float(sys.argv[1])
rows = [SCALE * (center + i / 10 - guess) ** 2 for i in range(-10, 11)]
json.dump(rows, open("rows.json", "w"))
print(f"loss={sum(rows) / len(rows):.3f}")
"""


def test_a_deterministic_program_is_confirmed_on_the_rows_of_its_holdout(project):
    from scipy import stats

    toml = f'score = "{PYTHON} judge.py 3"\nholdout = "{PYTHON} judge.py 1"\n'
    files = {"judge.py": JUDGE, "model.py": "SCALE = 1", "guess": "an earlier output"}
    script = "import model, sys\nopen('guess', 'w').write(sys.argv[2])"
    study = project(script, toml + 'rows = "rows.json"\nfields.x = 0', files)
    verbs.open(study, "fit.toml", parallel=4)
    edit("SCALE *", "0 *", "judge.py")  # the scorer stays the original
    assert verbs.try_(study, "Closer.", {"x": 1})["difference"] == -5
    test = verbs.confirm(study, seeds=2)
    assert (test["confirmed"], test["rows"], test["holdout_uses"]) == (True, 21, 1)
    reference = stats.ttest_1samp([-1 - i / 5 for i in range(-10, 11)], 0)
    assert test["interval"] == pytest.approx(reference.confidence_interval(0.975), 1e-4)
    assert verbs.confirm(study, seeds=2) == test

    later = study.with_name("later")
    edit("0 *", "SCALE *", "judge.py")
    verbs.open(later, "fit.toml", parallel=4, past=(str(study),))
    assert verbs.try_(later, "Fits the validation set.", {"x": 3})["kept"]
    test = verbs.confirm(later, seeds=2)
    assert (test["found"], test["holdout_uses"]) == ("higher", 2)
    for path in study.glob("runs/*/row_scores.json"):
        path.write_text(json.dumps([0] * 21))
    with pytest.raises(UserError, match="row_scores.json was changed"):
        verbs.confirm(study, seeds=2)


def test_failed_runs_and_a_failed_open_are_tried_again(project, tmp_path):
    busy = tmp_path / "busy"
    script = f"""import os, sys
assert not os.path.exists({str(busy)!r}), "out of memory"
x = float(sys.argv[2])
print(f"lost={{x}} tokens={{100 / x}}")
open("rows.csv", "w").write(f"{{x * 0.999}}\\n{{x * 1.001}}")
"""
    study = project(script, 'rows = "rows.csv"\nfields.x = 2')
    with pytest.raises(UserError, match="wrote no 'loss'"):
        verbs.open(study, "fit.toml", parallel=4)
    edit("lost", "loss", "fit.py")
    verbs.open(study, "fit.toml", parallel=4)
    for call, outcome in (
        (lambda: verbs.try_(study, "Halve x.", {"x": 1}), "kept"),
        (lambda: verbs.confirm(study, seeds=2), "confirmed"),
    ):
        busy.touch()
        assert "out of memory" in call()["candidate"]["error"]
        busy.unlink()
        result = call()
        assert result[outcome]
        assert result["budget_change"] == {"tokens": {"baseline": 50, "try2": 100}}
    assert result["data"] == "on fresh seeds, without a holdout"
    assert (result["alpha_left"], result["holdout_uses"]) == (0.05, 0)
    assert len([*study.glob("failed/*/stdout.log")]) == 5


def test_any_file_is_tried_restored_and_taken_as_a_branch(project):
    script = "print('loss=', sum(len(open(n, 'rb').read()) for n in ('a.md', 'b')))"
    study = project(script, "fields.x = 0", {"a.md": "A long prompt.\n", "b": "\0" * 9})
    Path("old.md").write_text("mine")
    verbs.open(study, "fit.toml")
    Path("a.md").write_bytes(b"Caf\xe9\r\n")
    Path("b").write_bytes(b"\0\1")
    assert verbs.try_(study, "Shorten both.")["candidate"]["score"] == 8
    with pytest.raises(UserError, match="has the edit of try 1"):
        verbs.try_(study, "Rejects a kept try.", {"x": 1}, parent=0)

    Path("a.md").write_text("An even longer prompt.\n")
    notes = ["ideas.org", "old.md", "scratch.py"]
    for name in notes:
        Path(name).write_text("notes")
    worse = verbs.try_(study, "Lengthen it.")
    assert (worse["kept"], worse["left_out"]) == (False, notes)
    with pytest.raises(UserError, match="has the edit of try 2"):
        verbs.try_(study, "Forgets to restore.", {"x": 1})
    shell(worse["restore"])
    assert {Path(name).read_text() for name in notes} == {"notes"}
    shell(worse["branch"])
    assert shell("git log --format=%s HEAD..study/ws") == "Shorten both.\n"
    assert shell("git diff study/ws") == "" and not Path(".git/shallow").exists()


def test_runs_write_neither_the_checkout_nor_each_others_files(project, monkeypatch):
    script = """import pathlib
paths = [pathlib.Path(__file__).parent / n for n in ("out/a", "corpus/a", "tracked")]
for path in paths:
    with open(path, "a") as file:
        file.write("x")
print("loss=", sum(len(p.read_text()) for p in [*paths, pathlib.Path("data/a")]))
"""
    files = {".gitignore": "out/\nold/\ncorpus/\ndata/", "tracked": ""}
    study = project(script, 'data = ["corpus"]\nfields.x = 0', files)
    for name, size in {"out": 10, "old": 1, "corpus": 100, "data": 1000}.items():
        Path(name).mkdir()
        Path(name, "a").write_text("x" * size)
    monkeypatch.setattr(copies, "MAX_BYTES", 500)
    before = read_files(".")
    rewritten, absent = verbs.open(study, "fit.toml")["warnings"]
    assert rewritten.startswith("the program rewrites tracked,")
    assert "the ignored old;" in absent
    assert verbs.try_(study, "The same.", {"x": 1})["candidate"]["score"] == 1103
    assert read_files(".") == before
    names = {p.name for p in study.glob("runs/*/tree/*")}
    assert names == {"out", "old", "corpus", "tracked"}


def test_settings_and_gpu_memory_reach_a_run_and_secrets_leave_its_log(
    project, monkeypatch
):
    secret = "made-up-for-this-test"
    variables = {"SORT_KEY": "timestamp", "PAD_TOKEN": "endoftext", "A_PASS": secret}
    for name, value in (variables | {"CUDA_VISIBLE_DEVICES": "0"}).items():
        monkeypatch.setenv(name, value)
    script = """import os, sys
print(sys.argv[1:3], "loss=", os.environ["XLA_PYTHON_CLIENT_MEM_FRACTION"])
print(os.environ["A_PASS"], file=open("train.log", "w"))
sys.exit(os.environ["A_PASS"] if sys.argv[2] == "endoftext" else 0)
"""
    study = project(script, 'fields.sort-by = "timestamp"')
    opened = verbs.open(study, "fit.toml", pass_env=("A_PASS",), run_gpus=0.5)
    assert opened["baseline"]["score"] == 0.375
    tried = verbs.try_(study, "Another order.", {"sort-by": "endoftext"})
    assert tried["candidate"]["overrides"] == {"sort-by": "endoftext"}
    stored = b"".join(read_files(study).values())
    assert b"['--sort-by', 'timestamp']" in stored
    assert b"['--sort-by', 'endoftext']" in stored and secret.encode() not in stored


def test_a_study_with_only_a_snapshot_continues(project):
    study = project("print('loss=2')")
    verbs.open(study, "fit.toml")
    shutil.rmtree(study / "code.git")
    (study / "snapshot.json").write_text('["fit.py", "fit.toml"]')
    edit("2", "1", "fit.py")
    assert verbs.try_(study, "Lower.")["difference"] == -1
