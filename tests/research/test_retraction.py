"""Tests that a jump is flagged, and that a retracted try leaves the results."""

import json
from pathlib import Path

import pytest

from jaxlab import research
from jaxlab.commands import research as command
from jaxlab.errors import UserError
from jaxlab.research import verbs
from jaxlab.research.statistics import jumps
from jaxlab.research.writeup.figures import write_figure
from tests.research.support.projects import describe_program, shell
from tests.research.support.runs import edit, text_of
from tests.support import ROOT
from tests.support.cases import campaign

FILES = {
    "fit.toml": describe_program("PYTHON fit.py {x} {seed}", "fields.x = 1.0"),
    "fit.py": """import math, sys
LOSS = 2.29
noise = 1 + math.sin(int(sys.argv[2]) - 1) / 1e4
print("loss=", LOSS * float(sys.argv[1]) * noise)
""",
}
PAPER = "# Masks\n\n## Abstract\n\nWe changed the mask. {}.\n"


@pytest.mark.parametrize(
    "metric, old, new, gains, is_jump",
    [
        ("loss", 2.29, 0.003, [], True),
        ("accuracy", 0.71, 0.998, [], True),
        ("accuracy", 93.0, 100.0, [], True),
        ("val_ppl", 6.0, 1.003, [], True),
        ("log_likelihood", -2.29, -0.003, [], True),
        ("tokens/s", 1e3, 1e5, [], True),
        ("loss", 2.29, 1.3, [0.02, 0.0, 0.05], True),
        ("reward", -20.0, 300.0, [1.0, 0.0, 2.0], True),
        ("loss", 2.29, 1.3, [], False),
        ("loss", 2.29, 1.3, [0.4, 0.0, 0.05], False),
        ("loss", 2.29, 2.1, [0.0, 0.0, 0.001], False),
        ("accuracy", 0.05, 0.8, [], False),
        ("accuracy", 0.98, 0.99, [], False),
        ("reward", -0.5, 2.0, [], False),
        ("loss", 0.0, -0.1, [], False),
    ],
)
def test_a_jump_is_told_from_an_ordinary_gain(metric, old, new, gains, is_jump):
    assert bool(jumps.describe_jump(metric, old, new, gains)) == is_jump


@pytest.fixture
def study(make_project):
    """A study whose first try leaks, and whose second builds on it."""
    study = make_project(FILES)
    verbs.open(study, "fit.toml")
    edit("2.29", "0.003", "fit.py")
    assert "from 2.29 to 0.003" in verbs.try_(study, "Omit the mask.")["warnings"][0]
    assert "warnings" not in verbs.try_(study, "A lower x.", {"x": 0.9})
    return study


@pytest.mark.slow
def test_a_retracted_try_and_its_descendants_cannot_be_used(study, capsys):
    assert "try 1: loss went from" in verbs.apply(study)["warnings"][-1]
    for n, reason, error in [
        (0, "a", "baseline"),
        (7, "a", "no try"),
        (1, " ", "reason"),
    ]:
        with pytest.raises(UserError, match=error):
            verbs.retract(study, n, reason)
    edit("noise)", "noise)  # mine", "fit.py")
    command.main(["retract", str(study), "1", "It sees the target."])
    result = json.loads(capsys.readouterr().out)
    assert (result["retracted"], result["incumbent"]) == ([1, 2], 0)
    assert "retracted: It sees the target." in str(research.status(study))
    for call in (
        lambda: verbs.apply(study, 2),
        lambda: verbs.confirm(study, 0, against=1),
        lambda: verbs.try_(study, "More.", {"x": 0.5}, parent=2),
    ):
        with pytest.raises(UserError, match="was retracted"):
            call()
    with pytest.raises(UserError, match="has the edit of try 1"):
        verbs.try_(study, "A lower x.", {"x": 0.9})
    shell(result["restore"])
    assert Path("fit.py").read_text() == FILES["fit.py"][:-1] + "  # mine\n"
    assert verbs.try_(study, "A higher x.", {"x": 2})["parent"]["try"] == 0
    later = verbs.open(study.with_name("b"), "fit.toml", past=(str(study),))
    assert (later["baseline"]["score"], later["warnings"]) == (2.29, [])
    assert "It sees the target." in later["notes"][0]["text"]


@pytest.mark.slow
def test_an_edit_that_overlaps_a_retracted_one_is_left_alone(study):
    edit("0.003", "0.003  # mine", "fit.py")
    result = verbs.retract(study, 1, "It sees the target.")
    assert "restore" not in result and "fit.py overlap" in result["warnings"][0]


@pytest.mark.slow
def test_a_paper_flags_a_jump_and_cannot_claim_it_once_retracted(study, monkeypatch):
    monkeypatch.setattr("jaxlab.research.writeup.figures.write_figure", write_figure)
    test = verbs.confirm(study, seeds=2)
    assert test["confirmed"] and "try 1: loss went from" in test["warnings"][0]
    ((claim, text),) = verbs.facts(study)["claims"].items()
    assert "the gain of try 1 is unusually large" in text
    paper = PAPER.format(f"{{claim:{claim}}}")
    assert verbs.paper(study, paper)["problems"] == []
    assert "is flagged: loss went" in (study / "paper/main.typ").read_text()

    result = verbs.retract(study, 1, "It sees the *target* {fact:x}.")
    assert (result["withdrawn_plans"], result["alpha_left"]) == ([test["plan"]], 0.05)
    assert "was retracted" in " ".join(verbs.verify(study)["findings"])
    assert "was retracted" in verbs.paper(study, paper)["problems"][0]
    assert not verbs.paper(study, PAPER.format("{fact:p2.mean.try1}"))["ok"]
    facts = verbs.facts(study)
    assert not facts["claims"] and "p2.mean.try1" not in facts["facts"]
    assert verbs.apply(study)["try"] == 0
    assert verbs.try_(study, "A lower x.", {"x": 0.9})["kept"]
    assert verbs.confirm(study, seeds=2)["against"] == 0
    ((claim, text),) = verbs.facts(study)["claims"].items()
    assert "unusually" not in text
    assert verbs.paper(study, PAPER.format(f"{{claim:{claim}}}"))["problems"] == []
    printed = "".join(text_of(study / "paper/paper.pdf").split())
    assert "wasretracted:Itseesthe*target*" in printed and ",withdrawn" in printed
    assert "is withdrawn" in text_of(study / "paper/supplement.pdf")


@pytest.mark.slow
@pytest.mark.parametrize("sample", [campaign("v3/verbs_study"), "v4/git_study"])
def test_a_try_of_an_earlier_release_is_retracted(tmp_path, sample):
    shell(f"tar -xf {ROOT}/tests/promises/{sample}.tar.xz -C {tmp_path}")
    (study,) = (path.parent for path in tmp_path.rglob("journal.jsonl"))
    assert verbs.verify(study)["ok"]
    assert verbs.retract(study, 1, "A leak.")["incumbent"] == 0
    assert "was retracted" in " ".join(verbs.verify(study)["findings"])
    assert verbs.paper(study, PAPER.format("It leaked"))["problems"] == []
