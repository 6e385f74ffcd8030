"""A run changes none of the user's files or packages, and reveals no key."""

import os
import venv
from pathlib import Path

import pytest

from jaxlab.commands import research as command
from jaxlab.errors import UserError
from jaxlab.research import verbs
from jaxlab.research.experimentation import dotenv_files
from jaxlab.research.patching import copies, file_versions
from tests.research.support.projects import GIT, describe_program, read_files, shell

KEY = "dummy/0123456789+abcdef"


@pytest.fixture
def make_data_project(make_project, monkeypatch, tmp_path):
    """Returns a function that makes a project whose `data` is too large to copy."""
    monkeypatch.setattr(copies, "MAX_BYTES", 5000)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))

    def create(file):
        fit = f"import sys\nsize = len(open('{file}').read())\n"
        fit += f"open('{file}', 'a').write('x')\nopen('data/new', 'x')\n"
        fit += "print('loss=', size + int(sys.argv[-1]) % 5 / 10)"
        toml = describe_program("PYTHON fit.py", "fields.x = 0", 'data = ["data"]')
        study = make_project({"fit.py": fit, "fit.toml": toml, ".gitignore": "data"})
        (tmp_path / "disk").mkdir()
        Path("data").symlink_to(tmp_path / "disk")
        Path("data/small").write_text("mine")
        Path("data/large").write_text("x" * 10**4)
        shell(f"echo Notes > README.md && git add . && {GIT} commit -qm Notes")
        return study

    return create


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["compare", "open", "open outside git"])
@pytest.mark.parametrize("file", ["data/small", "data/large"])
def test_a_run_cannot_change_large_data(make_data_project, tmp_path, verb, file):
    study = make_data_project(file)
    before = read_files(tmp_path / "disk")

    def score():
        if verb == "compare":
            return verbs.compare("HEAD^", "HEAD")["head"]["score"]
        if verb == "open outside git":
            shell("rm -rf .git")
        verbs.open(study, "fit.toml")
        return verbs.try_(study, "The same.", {"x": 1})["candidate"]["score"]

    if file == "data/small":
        assert 4 <= score() < 5
    else:
        with pytest.raises(UserError, match="wrote to large|Permission denied"):
            score()
    assert read_files(tmp_path / "disk") == before


def test_runs_share_one_copy_of_a_crowded_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(copies, "MAX_FILES", 5)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    source = tmp_path / "data"
    (source / "images").mkdir(parents=True)
    for name in "abcdefg":
        (source / "images" / name).write_text(name)
    (source / "latest").symlink_to(source / "images/g")
    ((copy, version),) = copies.copy_input(source, tmp_path / "first").items()
    inode = os.stat(f"{copy}/a").st_ino
    assert copies.copy_input(source, tmp_path / "second") == {copy: version}
    assert (tmp_path / "second/images/a").stat().st_ino == inode
    assert (tmp_path / "second/latest").resolve() == Path(copy, "g")

    (tmp_path / "second/images/new").write_text("A run's.")
    assert file_versions.hash_times(Path(copy)) != version
    (source / "images/a").write_text("The user's.")
    copies.copy_input(source, tmp_path / "third")
    assert (tmp_path / "third/images/a").read_text() == "The user's."
    assert not (tmp_path / "third/images/new").exists()


def test_a_study_stops_if_a_run_changes_the_users_packages(make_project, tmp_path):
    venv.create(tmp_path / "env", symlinks=True)
    fit = "import os, sysconfig\nprint('loss=1')\n"
    fit += "os.mkdir(sysconfig.get_path('purelib') + '/extra-1.0.dist-info')"
    toml = describe_program(f"{tmp_path}/env/bin/python fit.py")
    study = make_project({"fit.py": fit, "fit.toml": toml})
    with pytest.raises(UserError, match="library extra changed .* during a run"):
        verbs.open(study, "fit.toml")


@pytest.mark.parametrize(
    "line",
    [
        f"API_KEY={KEY}",
        f"export HOOK = '{KEY}'  # a comment",
        f'\ufeffHOOK="{KEY}"\r\nPORT=8000\r\nCORPUS=/a/rather/long/path',
        f"HOOK={KEY} # a comment\nMODEL=small\nMETRIC=validation_accuracy",
    ],
)
def test_the_secrets_of_a_dotenv_file_are_found(tmp_path, line):
    (tmp_path / ".env").write_text(line)
    (config := tmp_path / "task/fit.toml").parent.mkdir()
    config.write_text("metric = 'validation_accuracy'")
    assert dotenv_files.list_secrets([str(config)]) == [KEY]


@pytest.mark.parametrize(
    "failure",
    [
        "raise OSError('503 for ?id=' + urllib.parse.quote_plus(key))",
        "raise OSError(key)",
        "print('loss:', key)",
    ],
)
def test_a_key_in_a_dotenv_file_is_stored_nowhere(make_project, capsys, failure):
    fit = f"import urllib.parse\nkey = open('.env').read().partition('=')[2]\n{failure}"
    files = {"fit.py": fit, "fit.toml": describe_program(), ".gitignore": ".env"}
    study = make_project(files | {".env": f"DATA_API_KEY={KEY}"})
    shell(f"{GIT} commit -qm Empty --allow-empty")
    with pytest.raises(UserError, match=r"\[redacted\]"):
        verbs.open(study, "fit.toml")
    with pytest.raises(UserError, match=r"\[redacted\]"):
        command.main(["compare", "HEAD^", "HEAD", "--markdown"])
    stored = [*read_files(study).values(), *read_files(".git").values()]
    stored.append("".join(capsys.readouterr()).encode())
    assert not any(b"0123456789" in body for body in stored)
