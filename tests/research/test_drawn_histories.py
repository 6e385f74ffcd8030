"""`apply`, `restore` and `retract` leave the files as git's three-way merge does.

The twin is a second repository, in which each try is a commit of only its own edit.
There, `git revert` undoes a try and `git cherry-pick` brings it back. The user's edits
are typed into both.
"""

import dataclasses
import itertools
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from jaxlab.errors import UserError
from jaxlab.research import verbs
from tests.research.support.projects import GIT, describe_program, shell

FIT = """import sys
lines = [line for name in ("a.cfg", "b.cfg") for line in open(name)]
levels = [int(line.split()[1]) for line in lines if line.startswith("level")]
print("loss=", sum(levels) + int(sys.argv[2]))
"""
READ = "a.cfg", "b.cfg"
EDITED = *READ, "plot.py"
# `restore` is a patch, which needs three unchanged lines around each change.
KEYS = "level0", "note0", "level1", "note1"
TEXT = "".join(f"{key} 1000\n# {key} a\n# {key} b\n# {key} c\n" for key in KEYS)
FILES = {"fit.toml": describe_program("PYTHON fit.py", "fields.x = 0"), "fit.py": FIT}
FILES |= dict.fromkeys(EDITED, TEXT)


@dataclasses.dataclass
class Try:
    n: int
    commit: str
    x: int
    lines: list


def read_project(folder):
    return {name: Path(folder, name).read_text() for name in EDITED}


class History:
    """A project with a study, and its twin."""

    def __init__(self, study, twin, rng):
        self.study = study
        self.twin = twin
        self.rng = rng
        self.lineage = [Try(0, "HEAD", 0, [])]
        self.numbers = itertools.count(1)
        self.has_work = False  # uncommitted, in a file that runs read

    def git(self, command):
        command = f"{GIT} -C {self.twin} {command}"
        return subprocess.run(command, shell=True, capture_output=True, text=True)

    def change_lines(self, lines, change):
        """Replaces each (file, key) in both projects; returns the twin's commit."""
        for folder, (name, key) in itertools.product([Path(), self.twin], lines):
            old = (folder / name).read_text().splitlines()
            new = [change(line) if line.startswith(key) else line for line in old]
            (folder / name).write_text("\n".join(new) + "\n")
        self.git("commit -qam Edit --allow-empty")
        return self.git("rev-parse HEAD").stdout.strip()

    def work(self, names, commit):
        """Edits a line of the user's own, adds one, or takes such edits back."""
        name = self.rng.choice(names)
        key = self.rng.choice(KEYS[1::2])
        mine = f"mine{next(self.numbers)}"
        form = self.rng.choice([f"LINE {mine}", f"LINE\n{mine}", f"{key} 1000"])
        self.change_lines([(name, key)], lambda line: form.replace("LINE", line))
        if commit:
            shell(f"{GIT} commit -qm Work {name} --allow-empty")

    def merge(self, verb, tries):
        """Reverts or picks tries in the twin; returns False on a conflict."""
        if not tries:
            return True
        commits = " ".join(attempt.commit for attempt in tries)
        is_clean = self.git(f"{verb} --no-commit {commits}").returncode == 0
        self.git("commit -qam Merge --allow-empty" if is_clean else f"{verb} --abort")
        return is_clean

    def check(self):
        assert read_project(".") == read_project(self.twin)

    def make_try(self, is_kept):
        """Runs a try with other work around it; returns it and its result."""
        rng = self.rng
        # Uncommitted, the change of a file that runs read would be part of the try.
        self.work(READ, commit=True)
        if self.has_work:
            shell(f"{GIT} commit -qm Work a.cfg b.cfg --allow-empty")
        self.has_work = False
        self.work(["plot.py"], commit=rng.random() < 0.2)
        number = next(self.numbers)
        step = -number if is_kept else number
        lines = rng.sample(
            [*itertools.product(READ, KEYS[::2])], rng.choice([0, 1, 2, 3])
        )

        def change(line):
            key, level = line.split()[:2]
            return f"{key} {int(level) + step} idea{number}"

        commit = self.change_lines(lines, change)
        x = self.lineage[-1].x
        if not lines or rng.random() < 0.5:
            x += step
        result = verbs.try_(self.study, f"Idea {number}.", {"x": x})
        assert result["kept"] == is_kept
        self.work(["plot.py"], commit=rng.random() < 0.3)
        if rng.random() < 0.5:
            self.work(READ, commit=False)
            self.has_work = True
        return Try(result["try"], commit, x, lines), result

    def keep(self):
        self.lineage.append(self.make_try(is_kept=True)[0])
        if self.rng.random() < 0.3:
            shell(f"{GIT} commit -qam Keep --allow-empty")

    def discard_and_restore(self):
        attempt, result = self.make_try(is_kept=False)
        shell(result.get("restore", "true"))
        assert self.merge("revert", [attempt])

    def discard_and_apply(self):
        attempt, _ = self.make_try(is_kept=False)
        verbs.apply(self.study)
        assert self.merge("revert", [attempt])

    def go_back_and_return(self):
        i = self.rng.randrange(len(self.lineage))
        verbs.apply(self.study, self.lineage[i].n)
        assert self.merge("revert", self.lineage[:i:-1])
        self.check()
        self.work(EDITED, commit=True)
        verbs.apply(self.study)
        assert self.merge("cherry-pick", self.lineage[i + 1 :])

    def retract(self):
        if len(self.lineage) == 1:
            self.keep()
        i = self.rng.randrange(1, len(self.lineage))
        result = verbs.retract(self.study, self.lineage[i].n, "A leak.")
        shell(result.get("restore", "true"))
        assert self.merge("revert", self.lineage[: i - 1 : -1])
        del self.lineage[i:]

    def end_with_a_conflict(self):
        """Edits a line of a discarded try, which `apply` must report and leave."""
        attempt, _ = self.make_try(is_kept=False)
        while not attempt.lines:
            attempt, _ = self.make_try(is_kept=False)
        name, _ = attempt.lines[0]
        self.change_lines(attempt.lines[:1], lambda line: f"{line} mine")
        assert not self.merge("revert", [attempt])
        try:
            report = " ".join(verbs.apply(self.study)["warnings"])
        except UserError as error:
            report = str(error)
        assert f"edits of {name} overlap" in report


@pytest.mark.seeds(1, stop=40)
def test_a_drawn_history_leaves_the_files_as_git_does(make_project, tmp_path, seed):
    rng = random.Random(seed)
    study = make_project(FILES)
    history = History(study, shutil.copytree(Path.cwd(), tmp_path / "twin"), rng)
    verbs.open(study, "fit.toml")
    steps = [history.keep, history.discard_and_restore, history.discard_and_apply]
    steps += [history.go_back_and_return, history.retract]
    if seed > 1:  # a campaign's histories are longer
        steps += rng.choices(steps[:3], k=3) + rng.choices(steps, k=2)
    rng.shuffle(steps)
    for step in (history.keep, *steps, history.end_with_a_conflict):
        step()
        history.check()
