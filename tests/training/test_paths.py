"""Every command accepts `..`, `~`, spaces, links and a trailing slash.

`doctor` takes no path.
"""

import json
import shlex
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from jaxlab import config
from jaxlab.cli import run_command
from jaxlab.commands import overlap
from jaxlab.errors import UserError
from jaxlab.rl import launch
from tests.core.support.pair import PAIR_FILE
from tests.research.support.toy import drive
from tests.rl.support import runs as rl_runs
from tests.support import ROOT
from tests.support.cases import campaign
from tests.support.runs import tiny, write_corpus
from tests.support.spellings import SPELLINGS, enter_tree, spell
from tests.training.support.programs import tiny_pair

pytestmark = pytest.mark.slow


def spell_with_everything(name):
    """Returns a path that has the difficulties of all the spellings."""
    return "~/my runs/../../work/deep link/..//" + name + "/" * ("." not in name)


@pytest.fixture(params=["everything", *map(campaign, SPELLINGS)])
def path(request):
    if request.param == "everything":
        return spell_with_everything
    return partial(spell, request.param)


@pytest.fixture
def target(tmp_path, monkeypatch):
    """The folder that `path` spells; nothing may be written beside the links to it."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    yield enter_tree(tmp_path, monkeypatch)
    assert {x.name for x in (tmp_path / "work").iterdir()} == {"link", "deep link"}


def jaxlab(*arguments):
    run_command(list(arguments))


def test_language_model_commands(path, target, tmp_path):
    write_corpus(target / "text")
    constant = config.AdamW(schedule="constant", warmup=0)  # one step for any --steps
    config.save(tiny(tmp_path, optimizer=constant, batch_size=1), target / "tiny.json")
    jaxlab("data", path("text"), f"--cache={path('tokens')}", "--eval-fraction=0.2")
    flags = f"--data.corpus={path('text')}", f"--data.cache={path('tokens')}"
    jaxlab("train", path("tiny.json"), f"--out={path('run')}", *flags)
    assert len([*(target / "tokens").glob("text-*")]) == 1
    jaxlab("train", path("run/config.json"), "--steps=7")
    assert (target / "run/checkpoints/7").is_dir()
    jaxlab("generate", path("run"), "--tokens=2")
    jaxlab("eval", path("run"), f"--corpus={path('text/0.txt')}", "--batches=1")
    jaxlab("analyze", path("run"), f"--plot={path('steps.png')}")
    (target / "model").symlink_to(target / "inner")
    jaxlab("export", path("run"), path("model"))
    assert (target / "steps.png").is_file() and (target / "inner/config.json").is_file()
    flags += f"--init.path={path('model')}", "--data.tokenizer=init", "--lora.rank=2"
    jaxlab("train", path("tiny.json"), f"--out={path('tuned')}", *flags, "--steps=1")
    jaxlab("generate", path("tuned"), "--tokens=2")


@pytest.mark.parametrize("path", SPELLINGS, indirect=True)
def test_overlap_and_configs(path, target):
    jaxlab("configs", "copy", "gpt_tiny", path("mine.py"))
    assert config.load(target / "mine.py") == config.load("gpt_tiny")
    # Compiling would need an accelerator's compiler, and reads no further path.
    assert overlap.parse([path("mine.py")]).out == "runs/gpt_tiny"


def test_islands(path, target, tmp_path):
    island = config.Island("a", rendezvous=path("group"), key=path("group.key"))
    run = tiny_pair(tmp_path, steps=2, island=island)
    config.save(run, target / "tiny.json")
    jaxlab("train", path("tiny.json"), "--code", PAIR_FILE, f"--out={path('run')}")
    assert (target / "group.key").is_file()
    assert (target / "group/members").is_dir()
    (target / "group/final-0.snapshot").touch()
    with pytest.raises(UserError, match="a group has finished there"):
        jaxlab("islands", "status", path("group"))


def test_supervise(path, target):
    # Like the real one, this ssh hands its arguments to a shell as one line.
    ssh = target / "ssh"
    ssh.write_text('#!/bin/sh\nshift\nexec sh -c "$*"\n')
    ssh.chmod(0o755)
    (target / "hosts.txt").write_text("a 127.0.0.1\n")
    command = [
        sys.executable,
        "-m",
        "jaxlab",
        "supervise",
        f"--health={path('health')}",
    ]
    command += [
        f"--hosts={path('hosts.txt')}",
        f"--launch={shlex.quote(str(ssh))} {{host}}",
    ]
    subprocess.run([*command, "--", "true"], check=True, timeout=600)
    jaxlab("supervise", "status", path("health"))
    assert any((target / "health/logs").iterdir())


def test_agent_commands(path, target):
    config.save(rl_runs.smallest(path("run"), steps=1), target / "agent.json")
    jaxlab("env", "check", path("agent.json"), f"--render-dir={path('check')}")
    jaxlab("train", path("agent.json"))
    assert (target / "run/checkpoints/1").is_dir()
    flags = "--seeds=1000000:1000002", "--actors=policy", f"--render-dir={path('seen')}"
    jaxlab("eval", path("run"), *flags)
    jaxlab("eval", path("run"), "--check")
    assert all(any((target / x).rglob("*.png")) for x in ("check", "seen"))
    recordings = f"--cloning.recordings={path('recordings')}"
    jaxlab("record", path("agent.json"), recordings, "--from-dashboard")
    with pytest.raises(UserError, match="is not the address of one host"):  # after both
        jaxlab("act", path("run"), "Go", "--url=nowhere", f"--image={path('a.png')}")


@pytest.mark.parametrize("name", ["blobs", "checkpoints", "spool", "weights"])
def test_agent_that_cannot_save_does_not_start(tmp_path, name):
    (tmp_path / name).write_text("")
    with pytest.raises(UserError, match=f"{name} is not a writable folder"):
        launch.train(rl_runs.tiny(tmp_path))


def test_agent_with_a_path_that_tensorstore_rejects_does_not_train(tmp_path, capfd):
    with pytest.raises(UserError, match="cannot continue"):
        launch.train(rl_runs.smallest(tmp_path / "a.__lock"))
    assert "cannot write the checkpoint folder" in capfd.readouterr().err
    assert not any((tmp_path / "a.__lock").glob("weights/*"))


def test_research(path, target):
    assert drive(target / "old", "a").code == 0
    for command in ("status", "cost", "log"):
        jaxlab("research", command, path("old"))
    jaxlab("research", "message", path("old"), "hello")
    for name in "ab":
        jaxlab("configs", "copy", "gpt_tiny", path(f"{name}.py"))
    flags = "--budget=turns=0", "--compare", path("a.py"), path("b.py")
    for command in (
        ("run", f"--workspace={path('new')}", f"--past={path('old')}", *flags),
        ("resume", path("new")),
        ("replay", path("new"), f"--into={path('again')}"),
    ):
        with pytest.raises(SystemExit, match="3"):  # stopped by the budget
            jaxlab("research", *command)
    first = json.loads(Path(target, "again/journal.jsonl").read_text().splitlines()[0])
    assert first["data"]["options"]["configs"] == [
        str(target / f"{x}.py") for x in "ab"
    ]
    with pytest.raises(UserError, match="already holds a study"):
        jaxlab("research", "run", f"--workspace={path('new')}", *flags)
