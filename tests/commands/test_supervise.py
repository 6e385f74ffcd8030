"""Tests the options and one-line errors of `jaxlab supervise`."""

import dataclasses
import json
import subprocess
import sys
from pathlib import Path

import pytest

from jaxlab.cli import run_main
from jaxlab.commands import supervise as command
from jaxlab.commands.supervise import _plan_elasticity, main
from jaxlab.health.steer import SteerConfig
from jaxlab.health.supervisor.reporting import event_log
from jaxlab.health.types import DetectConfig
from jaxlab.system.host_devices import SlotDevices
from tests.support import ROOT

RUN = ["python", "scripts/train.py", "configs/gpt_tiny.py"]
THIRDS = ["--grad-accum-steps", "3"]


@pytest.fixture
def supervise(tmp_path, monkeypatch, capsys):
    """Runs `main` in an empty folder; returns exit code, stdout and error lines."""
    (tmp_path / "configs").symlink_to(ROOT / "configs")
    monkeypatch.chdir(tmp_path)

    def call(*args):
        with pytest.raises(SystemExit) as end:
            run_main(main, args)
        output, errors = capsys.readouterr()
        return end.value.code or 0, output, errors.splitlines()

    return call


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "code", "part"),
    [
        (["--local", "2"], 2, "give the command of a worker after --"),
        (["--local", "2", "--"], 2, "give the command of a worker after --"),
        (["--", "true"], 2, "give one of --local N, --hosts FILE and"),
        (
            ["--local", "2", "--hosts", "h", "--", "true"],
            2,
            "give one of --local N, --hosts",
        ),
        (["--local", "1", "--watch", "--standby", "--", "true"], 2, "never restarts"),
        (["--local", "0", "--", "true"], 2, "--local is 0, and must be at least 1"),
        (["--hosts", "none.txt", "--", "true"], 1, "cannot read none.txt: No such"),
        (["--hosts", ".", "--", "true"], 1, "cannot read .: Is a directory"),
        (["--hosts", "empty.txt", "--", "true"], 1, "empty.txt names no host"),
        (["--locl", "2", "--", "true"], 2, "perhaps you meant --local"),
        # A batch of 8 cannot form three micro-batches on any number of processes.
        (["--local", "3", "--", *RUN, *THIRDS], 2, "8 is not a multiple of"),
        (["--local", "3", "--", "jaxlab", "train", "gpt_tiny", *THIRDS], 2, "8 is not"),
        (
            [
                "--local",
                "3",
                "--",
                "python",
                "-m",
                "jaxlab",
                "train",
                *RUN[2:],
                *THIRDS,
            ],
            2,
            "8 is not a multiple of",
        ),
        (["--local", "2", "--", *RUN, "--steps", "x"], 2, "--steps"),
        (["--local", "2", "--", *RUN[:2], "configs/no.py"], 2, "configs/no.py"),
        (["--local", "2", "--hook", "a 'b", "--", "true"], 2, "--hook"),
        (["--local", "2", "--address", "192.0.2.1", "--", "true"], 1, "192.0.2.1"),
        (["agent", "--host", "a"], 2, "--keys"),
        (["agent", "--host", "a", "--keys", "no.key"], 1, "no key file no.key"),
        (["status"], 2, "status takes one folder"),
        (["status", "a", "b"], 2, "status takes one folder"),
        (["status", "none"], 1, "there is no none/status.json"),
        (["dump"], 2, "dump takes one folder"),
        (["dump", "none"], 1, "there is no none/status.json"),
        (["--detect.stal-min", "2", "--", "true"], 2, "meant --detect.stall-min"),
        (["--detect.stall-min", "-2", "--", "true"], 2, "it must be positive"),
    ],
)
def test_error_is_one_line(supervise, tmp_path, words, code, part):
    (tmp_path / "empty.txt").write_text("# nobody\n\n")
    exit_code, output, errors = supervise(*words)
    assert (exit_code, output) == (code, "")
    assert len(errors) == 1 and errors[0].startswith("error: ") and part in errors[0]


@pytest.mark.parametrize("text", ["", "{", "[]", "{}", json.dumps({"time": "now"})])
def test_corrupt_status_is_a_one_line_error(supervise, tmp_path, text):
    (tmp_path / "status.json").write_text(text)
    code, output, errors = supervise("status", str(tmp_path))
    assert (code, output, len(errors)) == (1, "", 1)
    assert "status.json" in errors[0]


def test_closed_pipe_is_not_taken_for_a_corrupt_status(tmp_path, monkeypatch):
    def close_pipe(text):
        raise BrokenPipeError

    (tmp_path / "status.json").write_text("{}")
    monkeypatch.setattr(event_log, "format_status", lambda status, now: "running")
    monkeypatch.setattr(command, "print", close_pipe, raising=False)
    with pytest.raises(BrokenPipeError):  # which `run_main` turns into a quiet exit
        command.main(["status", str(tmp_path)])


def test_other_programs_are_not_mistaken_for_jaxlab_train(tmp_path, monkeypatch):
    """Only `jaxlab train` has a known run folder and known process counts."""
    own = tmp_path / "scripts/train.py"
    own.parent.mkdir()
    own.write_text("from jaxlab.health.worker import monitor")
    scripts = [str(own), "src/train.py", "pretrain.py", "-m", "jaxlab", "pretrain"]
    for name in scripts:
        assert _plan_elasticity(["python", name, "base.yml", "x=1"], 3)[1] is None
    monkeypatch.chdir(ROOT)
    folder, plan_sizes = _plan_elasticity([*RUN, "--out", "a"], 3)
    assert plan_sizes is not None
    plan = plan_sizes(SlotDevices("cpu"))
    # With a batch of 8, the third slot is a spare.
    assert (folder, tuple(plan), plan[2], plan[1]) == (
        Path("a"),
        (1, 2),
        [],
        ["--grad-accum-steps", "2"],
    )


@pytest.mark.slow
def test_help_names_every_option():
    command = [sys.executable, "-m", "jaxlab", "supervise", "--help"]
    output = subprocess.check_output(command, text=True, timeout=600, cwd=ROOT)
    names = "local hosts ray nproc launch health address port sizes"
    names += " min-processes connect-timeout"
    names += " patience grace hook metrics watch profile"
    assert all(f"--{name}" in output for name in names.split())


def test_all_limits_are_options(supervise):
    code, output, _ = supervise("limits")
    fields = [f"detect.{f.name}" for f in dataclasses.fields(DetectConfig)]
    fields += [f"recovery.{f.name}" for f in dataclasses.fields(SteerConfig)]
    assert code == 0
    assert [f for f in fields if f"--{f.replace('_', '-')} " not in output] == []


def test_host_without_an_agent_is_reported(supervise, tmp_path):
    (tmp_path / "hosts.txt").write_text("far 127.0.0.1  # nobody starts its agent\n")
    options = ["--launch", "", "--connect-timeout", "0.2", "--health", "h"]
    code, output, errors = supervise("--hosts", "hosts.txt", *options, "--", "true")
    assert code == 1 and "no agent on far" in output
    assert errors == ["error: no agent connected within 0.2 s: check the hosts"]
    keys = [tmp_path / "h" / f"{name}.key" for name in ("master", "agent")]
    assert all(path.stat().st_mode & 0o777 == 0o600 for path in keys)
    assert json.loads(keys[1].read_text())["master_secret"] == ""


def test_locked_folder_rejects_a_second_supervisor(supervise, tmp_path):
    import fcntl

    (tmp_path / "h").mkdir()
    with open(tmp_path / "h" / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        code, _, errors = supervise("--local", "1", "--health", "h", "--", "true")
    assert code == 1 and len(errors) == 1 and "another process" in errors[0]
