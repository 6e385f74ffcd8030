"""Tests the output, exit codes and one-line errors of `jaxlab research`."""

import os
import subprocess
import sys

import pytest

from jaxlab.cli import run_main
from jaxlab.commands.research import main
from jaxlab.research.storage.journal import open_journal, read_journal
from jaxlab.research.study import say
from tests.research.support.study import TRAINER, write_config
from tests.research.support.toy import drive
from tests.support import ROOT
from tests.support.package import Installed


@pytest.fixture
def research(capsys):
    """Returns a function that runs the command and captures its result."""

    def call(*arguments):
        argv = [*map(str, arguments)]
        with pytest.raises(SystemExit) as end:
            run_main(main, argv)
        return subprocess.CompletedProcess(argv, end.value.code, *capsys.readouterr())

    return call


@pytest.mark.parametrize(
    "arguments, words",
    [
        (["nonsense"], "unknown command 'nonsense'"),
        (["run", "--workspace", "x"], "pass a question, --compare"),
        (["run", "q", "--budget", "run=3"], "limits are usd"),
        (["run", "q", "--option", "parallel"], "expected NAME=VALUE"),
        (["run", "q", "--option", "paralel=2"], "paralel is none of set, "),
        (["run", "q", "--modle", "rule"], "perhaps you meant --model"),
        (["run", "q", "--model", "gpt"], "PROVIDER:NAME"),
        (["run", "q", "--model", "openai:x", "--base-url", "http://10.1.1.1/v1"],
         "--allow-remote"),
        (["message", "ws"], "message takes a WORKSPACE TEXT"),
        (["approve", "ws"], "approve takes a WORKSPACE TARGET"),
        (["status"], "expected one workspace"),
    ],
)  # fmt: skip
def test_usage_errors_take_one_line(research, tmp_path, arguments, words):
    if arguments[0] == "run" and "--workspace" not in arguments:
        arguments = [*arguments, "--workspace", str(tmp_path / "ws")]
    process = research(*arguments)
    assert process.returncode == 2, process.stderr
    assert process.stderr.startswith("error: ") and words in process.stderr
    assert len(process.stderr.splitlines()) == 1
    assert not (tmp_path / "ws/journal.jsonl").exists()


@pytest.mark.slow
def test_invalid_autonomy_is_rejected(tmp_path):
    """Runs in a subprocess, since beartype would otherwise reject the value first."""
    argv = ["run", "q", "--autonomy", "none", "--workspace", str(tmp_path / "ws")]
    process = subprocess.run(
        [sys.executable, "-m", "jaxlab", "research", *argv],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert process.returncode == 2 and "one of full, approve-plan" in process.stderr
    assert len(process.stderr.splitlines()) == 1


@pytest.mark.slow
def test_user_configs_can_be_compared(research, tmp_path):
    """A config file that the user names may be in any directory."""
    a, b = (write_config(tmp_path, name) for name in "ab")
    process = research("run", "--workspace", tmp_path / "ws", "--compare", a, b,
                   "--option", f"trainer={TRAINER}", "metric=odd/thing")  # fmt: skip
    assert (
        process.returncode == 5 and "is a lower or a higher odd/thing" in process.stderr
    )
    options = read_journal(tmp_path / "ws/journal.jsonl")[0].data["options"]
    assert options["compare"] == options["configs"] == [a, b]


@pytest.mark.slow
def test_installed_package_includes_configs_and_trainer(tmp_path):
    """Runs in an empty directory, and in a checkout, whose code it must not use."""
    installed = Installed(tmp_path / "site")
    (tmp_path / "empty").mkdir()
    for name, folder in {"here": ROOT, "there": tmp_path / "empty"}.items():
        question = "does gpt_tiny beat nonsense?"
        process = installed("research", "run", question, "--workspace", tmp_path / name,
                        cwd=folder)  # fmt: skip
        assert (
            process.returncode == 5 and "'nonsense' names no config" in process.stderr
        )
        assert "gpt_noloco" in process.stderr


@pytest.mark.parametrize("command", ["status", "cost", "log", "resume", "message"])
def test_missing_study_is_an_error(research, tmp_path, command):
    process = research(command, tmp_path, *(["hello"] if command == "message" else []))
    assert process.returncode == 1 and process.stderr.startswith("error: ")


def test_status_cost_log_and_interrupt_commands(research, tmp_path):
    folder = tmp_path / "ws"
    assert drive(folder, "a").code == 0
    say(folder, "also b")
    status = research("status", folder)
    assert status.returncode == 0
    for expected in ("train: a", "ended, ", "runs: 1 done", "unread messages: 1"):
        assert expected in status.stdout
    assert '"requests": 7' in research("cost", folder).stdout
    assert "gate G3 passed" in research("log", folder, "--lines", "99").stdout
    sent = research("interrupt", folder, "try", "again")
    assert sent.returncode == 0 and "will be read when the study resumes" in sent.stdout
    assert len([*(folder / "inbox/new").iterdir()]) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("resume", "--budget cannot change while"),
        ("pause", "pause takes no options, but got --budget"),
    ],
)
def test_options_are_not_sent_to_a_running_study(research, tmp_path, command, words):
    folder = tmp_path / "ws"
    assert drive(folder, "a").code == 0
    with open_journal(folder / "journal.jsonl"):  # locks it, as a running study does
        process = research(command, folder, "--budget", "runs=7")
    assert process.returncode == 2 and words in process.stderr
    assert not [*folder.glob("inbox/new/*")]
