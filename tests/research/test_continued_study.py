"""The studies in examples/continued_study replay, and are as the docs report."""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from unittest import mock

import pytest

from jaxlab.cli import run_command
from jaxlab.research.experimentation import program_commands
from jaxlab.research.patching import sandbox
from jaxlab.research.review.verify import verify
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.writeup import facts
from tests.research.support.runs import events_of, started_runs, text_of, unpack_example
from tests.support import ROOT
from tests.support.cases import campaign

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(sandbox.check()), reason="no sandbox here"),
    pytest.mark.usefixtures("plotting_bytecode"),
]
EXAMPLE = ROOT / "examples/continued_study"


@pytest.fixture(scope="module")
def records(tmp_path_factory):
    return unpack_example(EXAMPLE.name, tmp_path_factory.mktemp("records"))


def read_docs():
    """Returns the example's README, on one line."""
    return " ".join((EXAMPLE / "README.md").read_text().replace("> ", "").split())


def list_calls(study):
    return [event.data for event in events_of(study) if event.kind == "tool_start"]


def run_in_subprocess(argv, folder, env):
    result = subprocess.run(
        [sys.executable, "-m", *argv],
        cwd=folder,
        env=env,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr


def run_in_process(argv, folder, env):
    """Spares the imports, and shares the outputs of scripts with the other tests."""
    with contextlib.chdir(folder), mock.patch.dict(os.environ, env, clear=True):
        try:
            run_command(argv[1:])
        except SystemExit as stop:
            assert not stop.code


@pytest.mark.parametrize(
    ("name", "run"),
    [campaign("first", run_in_process), ("second", run_in_subprocess)],
    ids=["first", "second"],
)
def test_documented_command_replays_the_study(records, tmp_path, name, run):
    """CI replays the second study, which also has plotting scripts and earlier runs."""
    study = records / name
    copy = EXAMPLE.relative_to(ROOT) / name
    shutil.copytree(study, tmp_path / copy)  # without the program and the other study
    (command,) = re.findall(rf"jaxlab research replay {copy} --into \S+", read_docs())
    argv = shlex.split(command)
    # There is no key, and no program on the PATH with which a run could start.
    env = {"HOME": str(tmp_path), "PATH": str(tmp_path), "PYTHONPATH": str(ROOT)}
    inherited = "PYTHONPYC", "LD_", "OMP_", "OPENBLAS_"
    env |= {k: v for k, v in os.environ.items() if k.startswith(inherited)}
    run(argv, tmp_path, env)

    replay = tmp_path / argv[-1]
    assert list_calls(replay) == list_calls(study)
    for path in "paper/paper.json", "reviews/1.json":
        assert (replay / path).read_bytes() == (study / path).read_bytes()
    text = " ".join(text_of(replay / "paper/paper.pdf").split())
    assert "--train_fraction 0.6 --lr 0.01" in text
    assert ("The code or the libraries differ" in text) == (name == "second")


@pytest.mark.parametrize(("name", "plan"), [("first", 3), ("second", 2)], ids="12")
def test_docs_state_the_verified_facts(records, name, plan):
    study = records / name
    paper = EXAMPLE / f"{name}.pdf"
    assert paper.read_bytes() == (study / "paper/paper.pdf").read_bytes()
    assert verify(study).findings == ()
    ledger = facts.load_ledger(open_workspace(study))
    arms = "wd0", "wd1e-5", "wd1e-2"
    means = [f"{ledger[f'p{plan}.mean.{arm}']['value']:.2f}" for arm in arms]
    events = events_of(study)
    replies = sum(event.kind == "reply" for event in events)
    docs = read_docs()
    assert f"| {replies} | {len(started_runs(study))} | {' | '.join(means)} |" in docs
    assert events[0].data["question"] in docs


def test_changed_code_repeats_a_run_that_has_the_same_config(records):
    first = open_workspace(records / "first").read_json("plans/3.json")
    second = open_workspace(records / "second").read_json("plans/2.json")
    assert first["seeds"] == second["seeds"]
    assert first["resolved"]["wd0"]["config"] == second["resolved"]["wd0"]["config"]
    new_runs = {*started_runs(records / "second")} - {*started_runs(records / "first")}
    assert {*second["runs"]["wd0"]} <= new_runs


def test_shipped_program_gives_the_recorded_accuracy(records, tmp_path):
    workspace = open_workspace(records / "second")
    plan = workspace.read_json("plans/2.json")
    run = plan["runs"]["wd1"][0]
    program = plan["resolved"]["wd1"]["program"] | {"file": EXAMPLE / "grok.toml"}
    config = workspace.read_json(f"runs/{run}/run.json")
    launch = program_commands.program_launch_spec(program, config, tmp_path)
    command = [sys.executable, "-B", *launch["command"][1:]]
    last = json.loads(subprocess.check_output(command, text=True).splitlines()[-1])
    # Another BLAS rounds differently, which training can amplify.
    assert last == pytest.approx(analysis.read_metrics(workspace, run)[-1], rel=0.02)
