"""Tests the data of sweeps, curves and the progress of tries."""

import dataclasses
import json

import numpy as np
import pytest

from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.review import checks
from jaxlab.research.statistics.attempts import Attempt
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import facts, figures, plots, tables
from tests.research.support.study import repository, study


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
    plots._draw_progress(axes, figures.figure_data(context.workspace, "progress")[1])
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


@pytest.mark.parametrize(
    ("values", "scale"),
    [
        ([1, 0.1, 0.01, 0.001], "log"),
        ([1, 0.9, 0.8, 0.002, 0.001], "log"),
        ([1, 0.01, 0.001, 0], "symlog"),
        ([0.001, 0.6, 0.8, 0.9], "linear"),
        ([2.1, 2.2, 2.4], "linear"),
        ([-1, 0.001, 0.01, 1], "linear"),
    ],
)
def test_axis_is_logarithmic_only_for_crowded_values(values, scale):
    from matplotlib.figure import Figure

    sweep, curves = Figure().subplots(2)
    plots._draw_sweep(sweep, [(x, 0, y) for x, y in enumerate(values)])
    plots._draw_curves(curves, [("a", x, 1, y, y, y) for x, y in enumerate(values)])
    for axes in sweep, curves:
        assert (axes.get_xscale(), axes.get_yscale()) == ("linear", scale)
        low, high = axes.get_ylim()
        assert low <= min(values) and max(values) <= high


SCORED = {
    "fit.sh": 'echo "epoch 5 loss=9"; echo "epoch 10 loss=$1"; echo $1.$2$1 > model',
    "score.sh": 'echo "loss=$(cat model)"',
    "fit.toml": """command = "sh fit.sh {x} {seed}"
score = "sh score.sh"
metric = "loss"
metrics = "output"
fields = { x = 1 }
""",
}


@pytest.mark.slow
def test_scored_program_has_training_curves_and_a_named_log_ratio(tmp_path):
    config = str(repository(tmp_path / "project", SCORED) / "fit.toml")
    arms = [{"name": f"x{x}", "config": config, "overrides": {"x": x}} for x in (1, 4)]
    test = {"name": "x4_vs_x1", "weights": {"x4": 1, "x1": -1}, "scale": "log"}
    plan = {"metric": "loss", "direction": "lower", "seeds": [1, 2]}
    with study(tmp_path / "ws", configs=[config]) as context:
        preregistration.propose_plan(context, **plan, arms=arms, comparisons=[test])
        runner.run_plan(context, 1)
    workspace = context.workspace
    assert "curves-p1-training_loss" in figures.list_figures(workspace)
    header, rows = figures.figure_data(workspace, "curves-p1-training_loss")
    assert header[1] == "epoch"
    assert [row[1:4] for row in rows if row[0] == "x4"] == [(5, 2, 9), (10, 2, 4)]
    stored = preregistration.read_plan(workspace, 1)
    blocks = tables.results_blocks(workspace, stored, 1, facts.refresh_facts(workspace))
    assert blocks[-1]["figure"] == "curves-p1-training_loss"  # in the rules' paper
    with pytest.raises(ToolError, match="one of loss, training_loss"):
        figures.figure_data(workspace, "curves-p1-other")
    figures.write_figure(workspace, "effects-p1")
    image = workspace.read_text("figures/effects-p1.svg")
    assert "log ratio of loss" in image and "x4 / x1" in image
    next(workspace.root.glob("runs/*/curves.json")).write_text("{}")
    (finding,) = checks.check_runs(workspace, context.events())
    assert "curves.json was changed" in finding
