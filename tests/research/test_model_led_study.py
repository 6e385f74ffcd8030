"""The study in examples/model_led_study replays, and the docs report it correctly."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from jaxlab import research
from jaxlab.research.experimentation import program_commands
from jaxlab.research.llm import images
from jaxlab.research.llm.client import ReplayMiss
from jaxlab.research.review.verify import verify
from jaxlab.research.statistics import analysis
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.writeup import facts
from tests.research.support.runs import events_of
from tests.support import ROOT

EXAMPLE = ROOT / "examples/model_led_study"
STUDY = EXAMPLE / "study"


def read_docs():
    """Returns the study's section of the results page, on one line."""
    page = (ROOT / "docs/results/research.md").read_text()
    section = page.partition("## A model-led study\n")[2].partition("\n## ")[0]
    return " ".join(section.split())


def list_calls(study):
    return [event.data for event in events_of(study) if event.kind == "tool_start"]


# Not marked slow, so that each CI run replays it with both Pythons: as a quick test,
# and as an essential one.
@pytest.mark.slow
def test_documented_command_replays_the_study(tmp_path):
    shutil.copytree(EXAMPLE, tmp_path / EXAMPLE.relative_to(ROOT))
    (command,) = re.findall(r"jaxlab research replay \S+ --into \S+", read_docs())
    argv = shlex.split(command)
    # There is no key, and no program on the PATH with which a run could start.
    env = {"HOME": str(tmp_path), "PATH": str(tmp_path), "PYTHONPATH": str(ROOT)}
    env |= {k: v for k, v in os.environ.items() if k.startswith(("PYTHONPYC", "LD_"))}
    result = subprocess.run(
        [sys.executable, "-m", *argv],
        cwd=tmp_path,
        env=env,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr

    replay = tmp_path / argv[-1]
    assert list_calls(replay) == list_calls(STUDY)
    assert verify(replay).findings == ()
    for path in "paper/paper.md", "reviews/2.json":
        assert (replay / path).read_bytes() == (STUDY / path).read_bytes()


@pytest.mark.slow
def test_docs_state_the_verified_facts():
    assert verify(STUDY).findings == ()
    ledger = facts.load_ledger(open_workspace(STUDY))
    values = {name: facts.format_fact(fact) for name, fact in ledger.items()}
    docs = read_docs()
    for arm in "cosine", "last":
        mean, low, high, level = (
            values[f"p3.verdict.average_vs_{arm}.{part}"]
            for part in ("mean", "low", "high", "level")
        )
        assert (
            f"| {values[f'p3.mean.{arm}']} | {mean} | {low} to {high} ({level}) |"
            in docs
        )
    assert f"| {values['p3.mean.average']} | | |" in docs
    assert f"on {values['p3.verdict.average_vs_cosine.n']} fresh seeds" in docs

    events = events_of(STUDY)
    kinds = [event.kind for event in events]
    assert f"{kinds.count('reply')} requests and {kinds.count('run_end')} runs" in docs
    assert events[0].data["question"] in docs.replace("> ", "")
    blockers = open_workspace(STUDY).read_json("reviews/1.json")["blockers"]
    assert f"with {len(blockers)} blockers" in docs


@pytest.mark.slow
def test_shipped_program_gives_the_recorded_loss(tmp_path):
    workspace = open_workspace(STUDY)
    plan = workspace.read_json("plans/3.json")
    run = plan["runs"]["cosine"][0]
    program = plan["resolved"]["cosine"]["program"] | {"file": EXAMPLE / "fit.toml"}
    config = workspace.read_json(f"runs/{run}/run.json")
    launch = program_commands.program_launch_spec(program, config, tmp_path)
    output = subprocess.check_output(
        [sys.executable, *launch["command"][1:]], text=True
    )
    recorded = analysis.read_metrics(workspace, run)[-1]["loss"]
    # Another BLAS rounds differently, which training with ReLUs can amplify.
    assert float(output.removeprefix("loss=")) == pytest.approx(recorded, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("error", [1e-13, 1e-6])
def test_replay_tolerates_only_rounding_and_rendering(tmp_path, monkeypatch, error):
    def perturb(value):
        return value * (1 + error) if isinstance(value, float) else value

    monkeypatch.setattr(analysis, "_to_json", perturb)
    monkeypatch.setattr(images, "MAX_SIDE_PIXELS", 600)
    monkeypatch.setenv("PATH", str(tmp_path))  # TeX would take half of the time
    if error < 1e-9:
        assert research.replay(STUDY, tmp_path / "replay").code == 0
    else:
        with pytest.raises(ReplayMiss):
            research.replay(STUDY, tmp_path / "replay")
