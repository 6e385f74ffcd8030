"""`restore` and `apply` leave a project as the same steps with git alone leave it."""

import random
import shutil
from pathlib import Path

import pytest

from jaxlab.errors import UserError
from jaxlab.research import verbs
from tests.research.support.projects import GIT, describe_program, score_by_hand, shell
from tests.research.support.runs import edit

FIT = """import sys
UNUSED = "scratch", "plot.py"
levels = [int(open(f"part{i}.cfg").readline()) for i in range(2)]
print("loss=", sum(levels) + int(sys.argv[2]))
"""
PARTS = ["part0.cfg", "part1.cfg"]
FILES = {
    "fit.toml": describe_program("PYTHON fit.py", "fields.x = 0"),
    "fit.py": FIT,
    "plot.py": "",
    **dict.fromkeys(PARTS, "500\n1\n2\n3\n4\n5\n"),
}
CHORES = [
    "echo '# {n}' >> plot.py",
    "echo '# {n}' >> scratch.py",
    "echo {n} >> notes.md",
    "echo '# Plot {n}' >> plot.py && GIT commit -qm Plot plot.py",
    "git restore plot.py",
    "rm -f scratch.py",
]


def read_project(folder):
    files = [p for p in folder.iterdir() if p.is_file() and p.name != "run_a.sh"]
    return {path.name: path.read_text() for path in files}


@pytest.mark.slow
@pytest.mark.seeds(1, 2, stop=20)
def test_drawn_tries_leave_the_files_as_git_does(make_project, tmp_path, seed):
    rng = random.Random(seed)
    study = make_project(FILES)
    twin = shutil.copytree(Path.cwd(), tmp_path / "twin")
    verbs.open(study, "fit.toml")
    x = 0

    def type_in_both(command):
        command = command.replace("GIT", GIT)
        shell(f"{command} && cd {twin} && {command}")

    for n in range(1, 5):
        for chore in rng.sample(CHORES, 3):
            type_in_both(chore.format(n=n))
        step = rng.choice([-1, 1]) * 2**n
        parts = rng.sample(PARTS, rng.randint(0, 2))
        for name in parts:
            level = int(Path(name).read_text().split()[0])
            type_in_both(f"sed -i '1s/.*/{level + step}/' {name}")
        new_x = x + step if not parts or rng.random() < 0.5 else x
        result = verbs.try_(study, f"Idea {n}.", {"x": new_x})
        assert result["kept"] == (step < 0)
        x = new_x if result["kept"] else x
        shell(f"git -C {twin} {'add' if result['kept'] else 'restore'} 'part*'")
        for chore in rng.sample(CHORES, 2):
            type_in_both(chore.format(n=-n))
        if n == 4:  # a later edit of a file that the try may have changed
            type_in_both("echo mine >> part0.cfg")
        if rng.random() < 0.5:
            shell(result.get("restore", "true"))
        else:
            verbs.apply(study)
        assert read_project(Path.cwd()) == read_project(twin)
    applied = verbs.apply(study)
    assert read_project(Path.cwd()) == read_project(twin)
    assert score_by_hand(applied["command"]) == applied["score"]


def test_restore_is_not_offered_if_the_runs_open_every_file(make_project):
    study = make_project(FILES | {"fit.py": f"import os\nos.system('git diff')\n{FIT}"})
    verbs.open(study, "fit.toml")
    shell("echo '# Mine' > scratch.py")
    edit("import sys", "import sys, scratch", "fit.py")
    edit("500", "600", "part0.cfg")
    result = verbs.try_(study, "Worse.", {"x": 1})
    with pytest.raises(UserError, match="edit of try 1"):
        verbs.try_(study, "Another idea.", {"x": -1})
    assert "restore" not in result and "fit.py, part0.cfg stay" in result["warnings"][0]
    shell(result["warnings"][0].split("`")[1])
    assert shell("git status --short") == "?? scratch.py\n"


def test_a_file_that_the_user_excludes_and_commits_stays(make_project):
    study = make_project(FILES | {"fit.py": f"import plot\n{FIT}"})
    verbs.open(study, "fit.toml")
    shell("echo '# Mine' > plot.py")
    edit("500", "600", "part0.cfg")
    result = verbs.try_(study, "Worse.")
    assert "part0.cfg, plot.py" in result["warnings"][0]
    shell(f"{result['restore']} --exclude=plot.py && {GIT} commit -qam Plot")
    assert verbs.apply(study)["changed_files"] == []
    assert "restore" not in verbs.try_(study, "Also worse.", {"x": 1})
    assert Path("plot.py").read_text() == "# Mine\n"
    shell(f"echo '# More' >> plot.py && {GIT} commit -qam More")
    assert verbs.apply(study)["changed_files"] == []


@pytest.mark.slow
def test_without_a_record_of_reads_apply_undoes_only_a_single_change(make_project):
    study = make_project(FILES | {"fit.py": f"import os\nos.system('git diff')\n{FIT}"})
    verbs.open(study, "fit.toml")
    edit("500", "600", "part0.cfg")
    verbs.try_(study, "Worse.")
    assert verbs.apply(study)["changed_files"] == ["part0.cfg"]
    shell("echo '# Mine' > plot.py")
    verbs.try_(study, "Also worse.", {"x": 1})
    applied = verbs.apply(study)
    assert applied["changed_files"] == []
    shell(applied["warnings"][0].split("`")[1])
    assert shell("git status --short") == "?? run_a.sh\n"


@pytest.mark.slow
def test_restore_returns_to_the_users_last_version_of_a_line(make_project):
    study = make_project(FILES)
    edit("5\n", "uncommitted\n", "part0.cfg")
    verbs.open(study, "fit.toml")
    edit("500", "600", "part0.cfg")
    edit("500", "510", "part1.cfg")
    shell(f"{GIT} commit -qm Mine part1.cfg")
    edit("510", "600", "part1.cfg")
    shell(verbs.try_(study, "Worse.")["restore"])
    assert Path("part0.cfg").read_text() == "500\n1\n2\n3\n4\nuncommitted\n"
    assert Path("part1.cfg").read_text() == "510\n1\n2\n3\n4\n5\n"


@pytest.mark.slow
def test_a_discarded_try_may_share_a_line_with_the_winner(make_project):
    study = make_project(FILES)
    verbs.open(study, "fit.toml")
    for level in (600, 400):
        Path("part0.cfg").write_text(f"{level}\n1\n2\n3\n4\nshared\n")
        verbs.try_(study, f"Level {level}.")
    edit("\n1\n", "\nmine\n", "part0.cfg")
    assert verbs.apply(study)["changed_files"] == []
    edit("\nmine\n", "\n1\n", "part0.cfg")
    verbs.apply(study, 1)
    assert Path("part0.cfg").read_text() == "600\n1\n2\n3\n4\nshared\n"
