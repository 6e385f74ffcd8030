"""Small git projects for the verbs, and the ways in which a user runs them by hand."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

PYTHON = f"{sys.executable} -S -B"
GIT = "git -c user.name=a -c user.email=a@b"


@pytest.fixture
def make_project(tmp_path, monkeypatch):
    """Returns a function that commits files, enters their folder, and names a study."""
    monkeypatch.setattr("jaxlab.research.writeup.figures.write_figure", lambda *_: [])

    def create(files):
        for name, text in files.items():
            path = tmp_path / "project" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text.replace("PYTHON", PYTHON))
        monkeypatch.chdir(tmp_path / "project")
        shell(f"git init -q && git add . && {GIT} commit -qm Start")
        return tmp_path / "project/studies/a"

    return create


def describe_program(command="PYTHON fit.py", *lines):
    """Returns the TOML file of a program that prints its loss."""
    head = f"command = '''{command}'''", 'metric = "loss"', 'metrics = "output"'
    return "\n".join([*head, *lines])


def shell(command):
    return subprocess.check_output(command, shell=True, text=True)


def score_by_hand(command):
    """Returns the last loss that a shell command prints."""
    return float(re.findall(r"loss= ?(\S+)", shell(command))[-1])


def read_files(folder):
    return {p: p.read_bytes() for p in Path(folder).rglob("*") if p.is_file()}
