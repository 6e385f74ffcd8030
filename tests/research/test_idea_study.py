"""The study in examples/idea_study replays, and the docs report it correctly."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from jaxlab import research
from jaxlab.research import verbs
from jaxlab.research.llm import images
from jaxlab.research.llm.client import ReplayMiss
from jaxlab.research.patching import sandbox
from jaxlab.research.review.verify import verify
from jaxlab.research.statistics import analysis
from tests.research.support.runs import events_of, text_of, unpack_example
from tests.support import ROOT
from tests.support.cases import campaign

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    return unpack_example("idea_study", tmp_path_factory.mktemp("records")) / "study"


def list_events(study, kind):
    return [event.data for event in events_of(study) if event.kind == kind]


@pytest.fixture
def perturb(tmp_path, monkeypatch):
    """Returns a function that gives statistics an error, and images another size."""
    if unavailable := sandbox.check():
        pytest.skip(f"no sandbox here: {unavailable}")
    monkeypatch.setenv("PATH", str(tmp_path))  # no run can start, and TeX is skipped

    def add_error(error):
        def to_json(value):
            return value * (1 + error) if isinstance(value, float) else value

        monkeypatch.setattr(analysis, "_to_json", to_json)
        monkeypatch.setattr(images, "MAX_SIDE_PIXELS", 600)

    return add_error


@pytest.mark.parametrize("error", [campaign(0), 1e-13])
def test_study_replays_from_one_sentence_to_its_paper(study, tmp_path, perturb, error):
    """CI adds rounding errors; test_continued_study.py has replays without them."""
    if error:
        perturb(error)
    replay = tmp_path / "replay"
    assert research.replay(study, replay).code == 0
    assert list_events(replay, "reply") == list_events(study, "reply")
    source = (replay / "paper/paper.json").read_text()
    assert source == (study / "paper/paper.json").read_text() and "sweep-p3" in source
    text = "".join(text_of(replay / "paper/paper.pdf").split())
    assert "Ledandwrittenbythelanguagemodelopenai:claude" in text
    assert "(openai:claude)wrotetheprogram" in text and "deniedbytheuser" in text
    assert "#train.py" in text


def test_replay_tolerates_no_more_than_rounding(study, tmp_path, perturb):
    perturb(1e-6)
    with pytest.raises(ReplayMiss):
        research.replay(study, tmp_path / "replay")


def test_record_verifies_and_shows_the_users_control(study):
    assert verify(study).findings == ()
    paper = ROOT / "examples/idea_study/paper.pdf"
    assert paper.read_bytes() == (study / "paper/paper.pdf").read_bytes()
    commands = {(x["command"], x["target"]) for x in list_events(study, "human")}
    assert {("deny", "plan-1"), ("say", "")} <= commands
    runs = list_events(study, "run_start")
    assert {run["plan"] for run in runs} == {2, 3}
    docs = " ".join((ROOT / "examples/idea_study/README.md").read_text().split())
    assert list_events(study, "study")[0]["question"] in docs
    assert f"{len(list_events(study, 'reply'))} requests and {len(runs)} runs" in docs


def test_applied_program_gives_the_recorded_score(study, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    result = verbs.apply(shutil.copytree(study, "study"))
    lines = subprocess.check_output([result["script"]], text=True).splitlines()
    scores = dict(line.split(":") for line in lines)
    # Another BLAS rounds differently, which training with ReLUs amplifies.
    assert float(scores["accuracy"]) == pytest.approx(result["score"], rel=0.05)
