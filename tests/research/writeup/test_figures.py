"""Tests the data of sweeps, curves and the progress of tries."""

import dataclasses
import json

import numpy as np
import pytest

from jaxlab.research.statistics.attempts import Attempt
from jaxlab.research.writeup import facts, figures
from tests.research.support.study import study


def store_pilot(workspace, arms, counter="step"):
    """Stores a program's pilot with one finished run for each arm's overrides."""
    plan = {
        "metric": "loss",
        "seeds": [1],
        "looks": [1],
        "comparisons": [],
        "arms": [{"name": a, "config": "p", "overrides": o} for a, o in arms.items()],
        "resolved": {a: {"config": o, "program": {}} for a, o in arms.items()},
        "runs": {arm: [arm] for arm in arms},
    }
    workspace.write_json("plans/1.json", plan)
    for loss, arm in enumerate(arms):
        result = {"status": "done", "counter": counter, "budget": {"step": 9}}
        workspace.write_json(f"runs/{arm}/result.json", result)
        rows = [
            {"step": 5, "loss": 9},
            {"step": 9, "loss": 8},
            {"step": 9, "loss": loss},
        ]
        text = "".join(json.dumps(row) + "\n" for row in rows)
        workspace.write_text(f"runs/{arm}/metrics.jsonl", text)
    return workspace.read_json("plans/1.json")


@pytest.fixture
def context(tmp_path):
    with study(tmp_path / "ws") as context:
        yield context


def test_pilot_sweeps_a_setting_that_a_patch_adds(context):
    arms = {"plain": {}} | {f"e{x}": {"patch": "p", "eps": x} for x in (0.1, 0, 0.001)}
    store_pilot(context.workspace, arms)
    assert "sweep-p1" in figures.list_figures(context.workspace)
    header, rows = figures.figure_data(context.workspace, "sweep-p1")
    assert header == ("eps", "seed", "loss")
    assert rows == ((0, 1, 2), (0.001, 1, 3), (0.1, 1, 1), ("plain", 1, 0))
    assert b"plain" in figures.draw("sweep-p1", (header, rows), "loss", "svg")
    arms["e0"]["patch"] = "another"
    assert facts.swept_values(store_pilot(context.workspace, arms)) is None


@pytest.mark.parametrize(
    "counter, axis, steps", [("step", "step", [5, 9]), ("", "evaluation", [1, 2, 3])]
)
def test_only_a_logged_step_is_labelled_as_one(context, counter, axis, steps):
    store_pilot(context.workspace, {"a": {}}, counter)
    header, rows = figures.figure_data(context.workspace, "curves-p1")
    assert (header[1], [row[1] for row in rows]) == (axis, steps)
    assert rows[-1][2:4] == (1, 0)


def test_retracted_try_is_marked_and_is_never_the_incumbent(context):
    from matplotlib.figure import Figure

    for n, parent, score in (0, None, 3.0), (1, 0, 0.1), (2, 1, 0.05), (3, 0, 2.0):
        attempt = Attempt(n, 1, parent, "", {}, [], {}, "done", score, None, True)
        row = dataclasses.replace(attempt, jump="far" * (n % 2)).json()
        del row["confirmed"]
        context.record("try", **row)
    context.record("retract", n=1, reason="a leak")
    axes = Figure().subplots()
    figures._draw_progress(axes, figures.figure_data(context.workspace, "progress")[1])
    lines = {line.get_label(): line for line in axes.lines}
    assert list(np.ravel(lines["incumbent"].get_ydata())) == [3, 3, 3, 2]
    assert list(np.ravel(lines["retracted"].get_xdata())) == [1, 2]
    assert list(np.ravel(lines["flagged jump"].get_xdata())) == [3]


def test_grid_has_a_line_for_each_value_of_its_second_setting(context):
    arms = {f"{k}{x}": {"kind": k, "eps": x} for k in "ab" for x in (0, 1, 2)}
    store_pilot(context.workspace, arms)
    header, rows = figures.figure_data(context.workspace, "sweep-p1")
    assert header == ("eps", "seed", "loss", "line")
    assert [row[2] for row in rows if row[3] == "kind=b"] == [3, 4, 5]
    assert b"kind=b" in figures.draw("sweep-p1", (header, rows), "loss", "svg")
    store_pilot(context.workspace, {f"a{x}": {"lr": x, "eps": x} for x in (1, 2, 3)})
    assert "sweep-p1" not in figures.list_figures(context.workspace)
