"""Plots of a plan's runs, each stored with its data as CSV.

A figure is determined by its name, so `check_figure` can regenerate it. Text
is drawn as paths and cannot be extracted from the PDF, so images are compared byte for
byte. With a different matplotlib version, only the data are compared.
"""

import contextlib
import csv
import io
import itertools
import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jaxlab.research.experimentation import preregistration
from jaxlab.research.experimentation.fingerprint import TRAINER
from jaxlab.research.statistics import analysis, attempts, history
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import Ref, ToolError
from jaxlab.research.writeup import curves, facts, plots, rendered, scripts
from jaxlab.research.writeup.plots import Table, TryRow, draw

TableLists = tuple[list[str], list[list[Any]]]  # a mutable `Table`
NAME_PATTERN = re.compile(r"(curves|arms|effects|sweep)-p(\d+)(?:-(\w+))?")
SCRIPT_PREFIX = "script-"
UNITS = {
    "eval/loss": "nats per token",
    "train/loss": "nats per token",
    "time/tokens_per_second": "tokens per second",
    "time/step": "seconds",
}
PORTABLE_DIGITS = 9
"""Significant digits of a statistic on which all CPUs and SciPy versions agree."""


def figure_data(workspace: Workspace, figure: str) -> Table:
    """Returns the header and rows of a figure's data.

    For plan 1, `figure` is curves-p1 (the metric's mean and range over seeds, by step),
    arms-p1 (each run's final metric), sweep-p1 (the same by the swept setting) or
    effects-p1 (differences and intervals); "progress" shows an improvement loop.
    A suffix, as in curves-p1-train_loss, selects another metric, and script-NAME is a
    script's figure. Raises `ToolError` if the name is invalid or has no data.
    """
    if figure.startswith(SCRIPT_PREFIX):
        return ("panel", "series", "x", "y"), _run_script(workspace, figure).points
    if figure == "progress" and (tries := attempts.list_attempts(workspace)):
        return _progress(workspace, tries)
    match = NAME_PATTERN.fullmatch(figure)
    if match is None:
        raise ToolError(f"there is no figure {figure!r}; `facts` lists the figures")
    n = int(match[2])
    plan = preregistration.read_plan(workspace, n)
    metric = _select_metric(workspace, plan, match)
    build = {"curves": _curves, "arms": _arms, "sweep": _sweep}
    if match[1] == "effects":
        header, rows = _effects(workspace, plan, n)
    else:
        header, rows = build[match[1]](workspace, plan, metric)
    if not rows:
        raise ToolError(f"figure {figure} has no data yet")
    labels = {a: facts.label_arm(workspace, plan, a, brief=True) for a in plan["runs"]}
    for row in rows if match[1] != "sweep" else ():
        row[0] = "_vs_".join(labels.get(arm, arm) for arm in str(row[0]).split("_vs_"))
    if match[1] in ("curves", "effects"):
        rows = [[_round_statistic(cell) for cell in row] for row in rows]
    return tuple(header), tuple(map(tuple, rows))


def _run_script(workspace: Workspace, figure: str) -> scripts.Plot:
    name = figure.removeprefix(SCRIPT_PREFIX)
    if (plot := facts.run_script(workspace, name).plot) is None:
        raise ToolError(f"script {name} leaves no pyplot figure open")
    return plot


def _list_metrics(workspace: Workspace, plan: StoredPlan, kind: str) -> dict[str, str]:
    """Returns the metrics that a kind of figure can show, by their suffix."""
    names = {plan["metric"]}
    if kind == "curves":
        for arm in plan["runs"]:
            for run in history.successful_runs(workspace, plan, arm)[:1]:
                names.update(curves.read_curves(workspace, plan, arm, run))
    elif kind != "effects":
        names.update(facts.other_metrics(workspace, plan))
    return {re.sub(r"\W", "_", ascii(name)[1:-1]): name for name in sorted(names)}


def _select_metric(workspace: Workspace, plan: StoredPlan, name: re.Match[str]) -> str:
    kind, _, suffix = name.groups()
    if suffix is None:
        return plan["metric"]
    metrics = _list_metrics(workspace, plan, kind)
    if suffix not in metrics:
        raise ToolError(f"figure {name[0]} must end in one of {', '.join(metrics)}")
    return metrics[suffix]


def _round_statistic(cell: object) -> object:
    return float(f"{cell:.{PORTABLE_DIGITS}g}") if isinstance(cell, float) else cell


def _progress(workspace: Workspace, tries: Sequence[attempts.Attempt]) -> Table:
    changes = {e.data["n"] for e in workspace.read_events() if e.kind == "data_change"}
    rows = [
        TryRow(
            number=a.n,
            score=a.score,
            kept=a.kept and not a.retracted,
            confirmed=None if a.retracted else a.confirmed,
            incumbent=attempts.find_incumbent(tries[: a.n + 1]).n,
            setup_changed=a.n in changes,
            retracted=bool(a.retracted),
            flagged=bool(a.jump),
        )
        for a in tries
    ]
    return ("attempt", *TryRow._fields[1:]), tuple(map(tuple, rows))


def _curves(workspace: Workspace, plan: StoredPlan, metric: str) -> TableLists:
    by_arm = {}
    for arm, runs in plan["runs"].items():
        logs = (curves.read_curves(workspace, plan, arm, run) for run in runs)
        by_arm[arm] = [log[metric] for log in logs if metric in log]
    counters = {curve["counter"] for own in by_arm.values() for curve in own}
    axis = counters.pop() if len(counters) == 1 else "evaluation"
    rows: list[list[Any]] = []
    for arm, own in by_arm.items():
        by_step: dict[float, list[float]] = {}
        for curve in own:
            steps = curve["x"] if curve["counter"] == axis else itertools.count(1)
            # A final score may repeat the last step.
            for step, value in dict(zip(steps, curve["y"], strict=False)).items():
                if isinstance(value, int | float) and math.isfinite(value):
                    by_step.setdefault(step, []).append(value)
        for step, values in sorted(by_step.items()):
            bounds = min(values), max(values)
            rows.append([arm, step, len(values), float(np.mean(values)), *bounds])
    if rows and len({row[0] for row in rows}) == len(rows):
        raise ToolError(
            f"each run logs {metric} once, which is no curve; `facts` lists the "
            "curves of other metrics"
        )
    return ["arm", axis, "runs", "mean", "lowest", "highest"], rows


def select_axis(workspace: Workspace, plan: StoredPlan) -> str:
    """Returns the counter that all runs logged with the metric, else "evaluation"."""
    counters = set()
    for arm, resolved in plan["resolved"].items():
        if "program" not in resolved:
            counters.add("step")
            continue
        for run in plan["runs"][arm]:
            if analysis.final_metric(workspace, run, plan["metric"]) is not None:
                counters.add(curves.read_counter(workspace, run))
    return counters.pop() if len(counters) == 1 else "evaluation"


def _arms(workspace: Workspace, plan: StoredPlan, metric: str) -> TableLists:
    rows: list[list[Any]] = []
    for arm, runs in plan["runs"].items():
        done = history.successful_runs(workspace, plan, arm)
        for seed, run in zip(plan["seeds"], runs, strict=True):
            value = analysis.final_metric(workspace, run, metric)
            if run in done and isinstance(value, int | float) and math.isfinite(value):
                rows.append([arm, seed, float(value)])
    return ["arm", "seed", metric], rows


def _tabulate_grid(
    workspace: Workspace, plan: StoredPlan, metric: str
) -> TableLists | None:
    """Returns a sweep with a line for each value of a second setting, if it is one."""
    columns = facts.tabulate_settings(plan)
    levels = {field: len({*map(str, c.values())}) for field, c in columns.items()}
    varied = [field for field in columns if levels[field] > 1]
    numeric = [
        field
        for field in varied
        if levels[field] >= facts.MIN_SWEEP_ARMS
        and all(isinstance(value, int | float) for value in columns[field].values())
    ]
    if len(varied) != 2 or not numeric:
        return None
    swept = max(numeric, key=levels.__getitem__)
    (other,) = set(varied) - {swept}
    if levels[other] == len(plan["arms"]):  # both change together, so there is no line
        return None
    header, rows = _arms(workspace, plan, metric)
    points = [
        [float(columns[swept][arm]), *rest, f"{other}={columns[other][arm]}"]
        for arm, *rest in rows
    ]
    return [swept, *header[1:], "line"], sorted(points)


def _sweep(workspace: Workspace, plan: StoredPlan, metric: str) -> TableLists:
    if len({arm["config"] for arm in plan["arms"]}) > 1:
        raise ToolError("the plan's arms have different configs, so it is no sweep")
    if (sweep := facts.swept_values(plan)) is None:
        if grid := _tabulate_grid(workspace, plan, metric):
            return grid
        raise ToolError("the plan does not sweep one number over three or more arms")
    field, values = sweep
    header, rows = _arms(workspace, plan, metric)
    swept = sorted([values[arm], *rest] for arm, *rest in rows if arm in values)
    # An arm without the setting keeps its name, and is drawn as a level.
    references = [row for row in rows if row[0] not in values]
    return [field, *header[1:]], swept + references if swept else []


def _effects(workspace: Workspace, plan: StoredPlan, n: int) -> TableLists:
    rows: list[list[Any]] = []
    for name, verdict in analysis.compute_verdicts(workspace, plan).items():
        if math.isfinite(verdict.low) and math.isfinite(verdict.mean):
            fact = facts.fact_id(n, "verdict", comparison=name, part="mean")
            bounds = verdict.low, verdict.high
            row = [name, fact, verdict.mean, *bounds, verdict.p_adjusted]
            rows.append([*row, _name_quantity(workspace, plan, n, name)])
    return ["comparison", "fact", "mean", "low", "high", "p_adjusted", "quantity"], rows


def _name_quantity(workspace: Workspace, plan: StoredPlan, n: int, name: str) -> str:
    """Returns the quantity that a comparison estimates."""
    comparison = next(c for c in plan["comparisons"] if c["name"] == name)
    if sorted(filter(None, comparison["weights"].values())) == [-1, 1]:
        return plots.LOG_RATIO if comparison["scale"] == "log" else "difference"
    return str(facts.compute(workspace, n, "contrast", {"comparison": name}).value)


def to_csv(data: Table) -> str:
    """Formats a table as CSV, at full precision."""
    out = io.StringIO()
    writer = csv.writer(out, lineterminator="\n")
    writer.writerow(data[0])
    writer.writerows(data[1])
    return out.getvalue()


def axis_label(plan: StoredPlan, metric: str = "") -> str:
    """Returns a metric's name, by default the plan's, with any unit that is known."""
    metric = metric or plan["metric"]
    programs = any("program" in arm for arm in plan["resolved"].values())
    trainer = Path(plan.get("trainer", ""))  # jaxlab may have been elsewhere then
    builtin = trainer.parts[-2:] == TRAINER.parts[-2:] and not programs
    unit = UNITS.get(metric) if builtin else None
    return f"{metric} ({unit})" if unit else metric


def check_figure(workspace: Workspace, figure: str, redraw: bool = True) -> list[str]:
    """Regenerates a figure and returns one line for each file that differs.

    Without `redraw`, only its data are compared.
    """
    findings = []
    try:
        data = figure_data(workspace, figure)
        metadata = workspace.read_json(f"figures/{figure}.json")
        if to_csv(data) != workspace.read_bytes(f"figures/{figure}.csv").decode():
            findings.append(f"figure {figure}: its CSV is not what its runs give")
        if not redraw:
            return findings
        current = _metadata(workspace, data, figure)
        same_renderer = metadata.get("matplotlib") == current["matplotlib"]
        checked = current if same_renderer else ("figure", "columns", "rows")
        changed = any(metadata.get(key) != current[key] for key in checked)
        if changed or not metadata.keys() <= current.keys():
            findings.append(f"figure {figure}: its description was changed")
        for form in ("svg", "pdf") if same_renderer else ():
            image = _render(workspace, figure, data, form)
            if workspace.read_bytes(f"figures/{figure}.{form}") != image:
                findings.append(
                    f"figure {figure}.{form}: drawn from its data it differs"
                )
    except (ToolError, KeyError, AttributeError, UnicodeDecodeError) as error:
        findings.append(f"figure {figure}: {error}")
    return findings


def _render(workspace: Workspace, figure: str, data: Table, form: str) -> bytes:
    if figure.startswith(SCRIPT_PREFIX):
        return _run_script(workspace, figure).images[form]
    return draw(figure, data, _label_metric(workspace, figure), form)


def _label_metric(workspace: Workspace, figure: str) -> str:
    if figure.startswith(SCRIPT_PREFIX):
        return ""
    match = NAME_PATTERN.fullmatch(figure)
    n = int(match[2]) if match else attempts.list_attempts(workspace)[0].plan
    plan = preregistration.read_plan(workspace, n)
    metric = _select_metric(workspace, plan, match) if match else plan["metric"]
    label = axis_label(plan, metric)
    is_score = metric == plan["metric"] and not figure.startswith("curves")
    if is_score and plan.get("holdout"):
        label += " on the holdout"
    return plots.escape_label(label)


def _metadata(workspace: Workspace, data: Table, figure: str) -> dict[str, Any]:
    import matplotlib

    metadata = {"figure": figure, "columns": list(data[0]), "rows": len(data[1])}
    renderer = {"matplotlib": matplotlib.__version__}
    return metadata | {"metric": _label_metric(workspace, figure)} | renderer


def list_figures(workspace: Workspace) -> list[str]:
    """Returns a study's figures; of further metrics, only the curves are listed."""
    workspace = facts.cache_workspace(workspace)
    names = ["progress"]
    tries = {attempt.plan for attempt in workspace.tries}
    for n, plan in history.load_plans(workspace).items():
        names += [f"{kind}-p{n}" for kind in ("curves", "arms", "sweep", "effects")]
        if n not in tries:  # they would multiply the list
            metrics = _list_metrics(workspace, plan, "curves").items()
            names += [f"curves-p{n}-{s}" for s, m in metrics if m != plan["metric"]]
    names += [SCRIPT_PREFIX + name for name in scripts.load_scripts(workspace)]
    return select_available(workspace, names)


def select_available(workspace: Workspace, names: Sequence[str]) -> list[str]:
    """Returns those of the named figures for which a study has data."""
    workspace = facts.cache_workspace(workspace)
    available = []
    for name in names:
        with contextlib.suppress(ToolError):
            figure_data(workspace, name)
            available.append(name)
    return available


def write_figure(workspace: Workspace, name: str) -> list[Ref]:
    """Draws a figure into `figures/`, beside its data; "progress" also as a PNG."""
    cached = facts.cache_workspace(workspace)
    data = figure_data(cached, name)
    metadata = _metadata(cached, data, name)
    refs = [workspace.write_text(f"figures/{name}.csv", to_csv(data))]
    for form in ("svg", "pdf", "png") if name == "progress" else ("svg", "pdf"):
        image = _render(cached, name, data, form)
        refs.append(workspace.write_bytes(f"figures/{name}.{form}", image))
    return [*refs, workspace.write_json(f"figures/{name}.json", metadata)]


@tool("idempotent")
def make_figures(
    context: Context, plan: int | None = None, figures: list[str] | None = None
) -> Result:
    """Plots results into figures/, and returns the figures' names.

    Args:
        plan: a plan's number; default: every plan with comparisons, and every sweep.
        figures: names like "curves-p2" for plan 2. The kinds are curves (metric by
            step), arms (final values), effects (confidence intervals) and sweep (metric
            by swept value). A suffix selects another logged metric, with _ for /, as in
            "sweep-p2-nll" or "curves-p2-training_loss". Default: all of the plan's own
            metric. For any other plot, pass a script to `facts`.
    """
    workspace = context.workspace
    plans = preregistration.active_plans(workspace, context.events())
    tested = [n for n, p in plans.items() if p["comparisons"]]
    kinds = "curves", "arms", "effects", "sweep"
    tested = tested or list(plans)[-1:]
    numbers = tested if plan is None else [plan]
    defaults = [f"{kind}-p{n}" for n in numbers for kind in kinds]
    if plan is None:
        defaults += [f"sweep-p{n}" for n in plans if n not in numbers]
    written = []
    refs = []
    for name in figures or defaults:
        try:
            refs += write_figure(workspace, name)
        except ToolError:
            if figures:
                raise
            continue
        written.append(name)
    others = [name for name in list_figures(workspace) if name not in written]
    value = {"figures": written, "also_available": others}
    return Result(value, rendered.withhold_hashes(context, refs))


TOOLS = (make_figures,)
