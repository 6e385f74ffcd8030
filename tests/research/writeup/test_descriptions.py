"""Tests what the paper of a program's improvement loop reports about its tries."""

import shutil

import pytest

from jaxlab.research import verbs
from jaxlab.research.statistics import history
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.writeup import figures, plots
from tests.research.support import story
from tests.research.support.study import repository

pytestmark = pytest.mark.slow

PROGRAM = r"""
level=$1 iters=$2
echo "iter=1 loss=9"
echo "iter=$iters loss=$level.1"
"""
HOLDOUT = r"""
level=$1 iters=$2
echo "[$level.2, $level.3, $level.4$level]" > "$3/rows.json"
echo "iter=$iters loss=$level.31"
"""
CONFIG = """
command = "sh fit.sh {level} {n} {out}"
holdout = "sh holdout.sh {level} {n} {out}"
rows = "rows.json"
metric = "loss"
metrics = "output"
fields = { level = 5, n = 100 }
"""
BIBTEX = "@article{doi:1/x, title={Wider {MLPs}}, author={Ann Müller}, year=2020}"
PAPER = """# Width and training length

## Abstract

{claim:6/try4_vs_baseline}.

## Results

We follow {cite:doi-1-x}, and train for {fact:p6.measured.try4.steps} steps.

![Every run.](arms-p6)

![The last try and its parent.](curves-p5)
"""


@pytest.fixture(scope="module")
def loop(tmp_path_factory):
    """A study that abandons its best try, and confirms another on the holdout."""
    folder = tmp_path_factory.mktemp("loop")
    files = {"fit.sh": PROGRAM, "holdout.sh": HOLDOUT, "fit.toml": CONFIG}
    root, ws = repository(folder / "project", files), folder / "ws"
    verbs.open(ws, str(root / "fit.toml"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(figures, "write_figure", lambda *_: [])  # saves five plots
        verbs.try_(ws, "Widen the MLP.", {"level": 4})
        verbs.try_(ws, "Use an ensemble.", {"level": 1})
        verbs.try_(ws, "Add dropout.", {"level": 6}, parent=1)
        verbs.try_(ws, "Train longer, since it underfits.", {"level": 3, "n": 400})
        assert verbs.confirm(ws, seeds=2)["confirmed"]
    return ws


def test_plot_follows_the_incumbent_back_to_an_earlier_try(loop):
    from matplotlib.figure import Figure

    axes = Figure().subplots()
    plots._draw_progress(axes, figures.figure_data(open_workspace(loop), "progress")[1])
    assert list(axes.lines[0].get_ydata()) == [5.1, 4.1, 1.1, 4.1, 3.1]


def test_steps_are_the_programs_and_not_its_number_of_records(loop):
    workspace = open_workspace(loop)
    plan = history.load_plans(workspace)[6]
    assert history.mean_usage(workspace, plan, "try4", "steps") == 400
    assert history.mean_usage(workspace, plan, "try4", "tokens") is None
    header, rows = figures.figure_data(workspace, "curves-p5")
    assert (header[1], {row[1] for row in rows}) == ("iter", {1, 100, 400})


def test_verify_before_the_paper_checks_the_runs(loop, tmp_path):
    ws = shutil.copytree(loop, tmp_path / "ws")
    (finding,) = verbs.verify(ws)["findings"]
    assert finding == "there is no paper yet; the plans and runs are intact"
    next(ws.glob("runs/*/metrics.jsonl")).write_text('{"step": 1, "loss": 0}\n')
    finding, _ = verbs.verify(ws)["findings"]
    assert finding.endswith("metrics.jsonl was changed after the run ended")


def test_paper_names_the_idea_data_budget_and_added_citation(loop, tmp_path):
    ws = shutil.copytree(loop, tmp_path / "ws")
    assert "holm1979" in verbs.facts(ws)["citations"]
    for bibtex, problem in (
        ("refs.bib", "there is no entry"),
        ("@article{a, title={", "line 1"),
        ("@misc{a, title=" + "{" * 2000 + "}" * 2000 + "}", "bibtex: "),
        (BIBTEX, "cited as doi-1-x"),
    ):
        assert problem in verbs.paper(ws, "# T {cite:doi:1/x}", bibtex)["problems"][-1]
    assert not list(ws.glob("library/*"))
    assert verbs.paper(ws, PAPER, BIBTEX)["problems"] == []
    text = story.read_publication(ws)
    for phrase in (
        "“Widen the MLP” (try 1) plus “Train longer” (try 4) has a lower (better) "
        "loss than the baseline on fresh seeds and the holdout",
        "2 paired seeds and 3 evaluation samples",
        "with 400 vs. 100 iters",
        "train for 400 steps",
        "kept, later reverted",
        "The holdout was used for 1 test.",
        "A. Müller, “Wider MLPs,”",
    ):
        assert story.contains(text, phrase), phrase
    assert "try4" not in text
