"""A file that cannot be read does not count as absent, which would destroy work."""

import errno
import os
import subprocess

import pytest

from jaxlab.errors import UserError
from jaxlab.research import verbs
from jaxlab.research.patching import patches
from jaxlab.research.storage.workspace import open_workspace


@pytest.fixture
def deny(monkeypatch):
    """Makes `stat` fail for a file's name; permissions would not stop root."""
    stat = os.stat

    def deny_name(name):
        def checked_stat(path, **options):
            if os.path.basename(str(path)) == name:
                raise PermissionError(errno.EACCES, "Permission denied")
            return stat(path, **options)

        monkeypatch.setattr(os, "stat", checked_stat)

    return deny_name


def test_open_does_not_replace_a_study(tmp_path, deny):
    workspace = open_workspace(tmp_path / "study", create=True)
    workspace.write_text("journal.jsonl", "precious")
    (tmp_path / "fit.toml").write_text('command = "true"\nmetric = "loss"')
    deny("journal.jsonl")
    with pytest.raises(UserError, match="journal.jsonl: Permission denied"):
        verbs.open(workspace.root, str(tmp_path / "fit.toml"))
    assert workspace.read_text("journal.jsonl") == "precious"


def test_run_does_not_count_as_unfinished(tmp_path, deny):
    workspace = open_workspace(tmp_path, create=True)
    workspace.write_text("runs/a/result.json", "{}")
    assert not workspace.exists("runs/b/result.json")
    assert not workspace.exists("runs/a/result.json/inner")
    deny("result.json")
    with pytest.raises(UserError, match="result.json: Permission denied"):
        workspace.exists("runs/a/result.json")


def test_try_does_not_take_a_source_file_for_deleted(tmp_path, deny):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    (tmp_path / "fit.py").touch()
    assert patches.project_files(tmp_path) == ["fit.py"]
    deny("fit.py")
    with pytest.raises(UserError, match="fit.py: Permission denied"):
        patches.project_files(tmp_path)
