"""A study confirms a metric that is no mean of rows, and its paper reports how."""

import math
import sys

import pytest

from jaxlab.errors import UserError
from jaxlab.research import pdf, verbs
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.writeup import facts, figures, plots
from tests.research.support.study import repository
from tests.support.cases import campaign

pytestmark = [pytest.mark.slow, pytest.mark.requires("scipy", "matplotlib", "typst")]

PROGRAM = """import random, sys
column, count, scale, seed = sys.argv[1], int(sys.argv[2]), *map(float, sys.argv[3:5])
scale += float(open("noise.txt").read()) * random.Random(seed).random()
errors = [(g, scale * (1 + g % 3)) for g in range(count) for _ in range(1 + g % 4)]
with open("rows.csv", "w") as file:
    print(f"{column},target,prediction", file=file)
    file.writelines(f"user {g},{g},{g + error}\\n" for g, error in errors)
print(f"  Test RMSE: {(sum(e * e for _, e in errors) / len(errors)) ** 0.5:.3f}")
"""
TEXT = "a/b \"c\" 'd' $e$ #f `g` *h* \\i <j> @k {fact:x} | 1.5 // [l]"


def open_study(folder, column="group", count=24, noise=0, statistic="rmse"):
    config = f"""
    command = "{sys.executable} -S fit.py {column} {count} {{model.scale}} {{seed}}"
    metric = "test rmse"
    metrics = "output"
    rows = "rows.csv"
    statistic = "{statistic}"
    data = ["noise.txt"]
    fields = {{ "model.scale" = 1.0, "+trainer.note" = "none" }}
    """
    files = {"fit.py": PROGRAM, "fit.toml": config, ".gitignore": "noise.txt"}
    root = repository(folder / "project", files)
    (root / "noise.txt").write_text(str(noise))
    verbs.open(folder / "study", str(root / "fit.toml"), parallel=4)
    return folder / "study"


def write_paper(study, text):
    """Returns the text of a paper that verifies, without white space."""
    verbs.paper(study, f"# Errors\n\n## Abstract\n\n{text}\n")
    assert verbs.verify(study)["ok"]
    files = [study / f"paper/{name}.pdf" for name in ("paper", "supplement")]
    return "".join(c.text for file in files for c in pdf.read_chars(file.read_bytes()))


@pytest.mark.parametrize("noise", [campaign(0), 0.1])
def test_rmse_is_confirmed_by_group(tmp_path, noise):
    study = open_study(tmp_path, noise=noise)
    verbs.try_(study, "Halve the errors.", {"model.scale": 0.5, "+trainer.note": TEXT})
    test = verbs.confirm(study, seeds=3)
    assert (test["confirmed"], test["rows"], test["groups"]) == (True, 60, 24)
    assert test["difference"] == pytest.approx(-0.5 * math.sqrt(14 / 3), rel=1e-5)
    assert not any("independent" in warning for warning in test["warnings"])

    n = test["plan"]
    ledger = facts.refresh_facts(open_workspace(study))
    assert ledger[f"p{n}.setting.try1.model.scale"]["value"] == 0.5
    note = f"{{fact:p{n}.setting.try1.+trainer.note}}"
    text = write_paper(study, f"{{claim:{n}/try1_vs_baseline}}. Its note is {note}.")
    assert "sign-fliptestoverseedsand24groups" in text
    assert f"Itsnoteis{TEXT}.".replace(" ", "") in text
    assert f"+trainer.note={TEXT}".replace(" ", "") in text


@pytest.mark.parametrize(
    ("column", "count", "warning", "sentence"),
    [
        ("user", 24, "assumes independent rows", "samplesareindependent"),
        ("group", 5, "too few groups: with 5, no difference", "toofewforanydifference"),
    ],
)
def test_limits_of_the_test_are_stated(tmp_path, column, count, warning, sentence):
    study = open_study(tmp_path, column, count)
    verbs.try_(study, "Halve the errors.", {"model.scale": 0.5})
    test = verbs.confirm(study, seeds=2)
    assert test["confirmed"] == (count == 24)
    assert any(warning in line for line in test["warnings"])
    assert sentence in write_paper(study, f"{{claim:{test['plan']}/try1_vs_baseline}}.")


def test_missing_statistic_is_named_as_the_remedy(tmp_path):
    with pytest.raises(UserError, match='set statistic = "rmse"'):
        open_study(tmp_path, statistic="mean")


def test_paper_separates_the_scores_on_changed_data(tmp_path):
    from matplotlib.figure import Figure

    study = open_study(tmp_path)
    verbs.try_(study, "Shrink the errors.", {"model.scale": 0.9})
    (tmp_path / "project/noise.txt").write_text("2")
    verbs.try_(study, "Shrink them more.", {"model.scale": 0.8})
    verbs.try_(study, "Undo that.", {"model.scale": 1.5})
    text = write_paper(study, "We shrink the errors.")
    assert "(noise.txt),soscoresbeforetry2arenotcomparable" in text

    axes = Figure().subplots()
    plots._draw_progress(
        axes, figures.figure_data(open_workspace(study), "progress")[1]
    )
    before, after, mark = (list(line.get_xdata()) for line in axes.lines[:3])
    assert (before, after, mark) == ([0, 1], [2, 3], [1.5, 1.5])
