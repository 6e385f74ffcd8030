"""Plots of a plan's runs, each stored with its data as CSV.

A figure is determined by its kind and plan, so `check_figure` can regenerate it. Text
is drawn as paths and cannot be extracted from the PDF, so images are compared byte for
byte. With a different matplotlib version, only the data are compared.
"""

import contextlib
import csv
import functools
import io
import itertools
import math
import re
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.research.experimentation import preregistration
from jaxlab.research.experimentation.fingerprint import TRAINER
from jaxlab.research.statistics import analysis, attempts, history
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.tool import Context, Result, tool
from jaxlab.research.types import Ref, ToolError
from jaxlab.research.writeup import facts, fonts, rendered

TableLists = tuple[list[str], list[list[Any]]]  # a mutable `Table`
Table = tuple[tuple[str, ...], tuple[tuple[Any, ...], ...]]
NAME_PATTERN = re.compile(r"(curves|arms|effects|sweep)-p(\d+)")
UNITS = {
    "eval/loss": "nats per token",
    "train/loss": "nats per token",
    "time/tokens_per_second": "tokens per second",
    "time/step": "seconds",
}
DRAWING_VERSION = 2
"""Version of the plotting code; for older figures only the data are compared."""
SYMLOG_SPAN = 16
"""Ratio of a sweep's positive values from which a linear axis crowds them near 0."""
PORTABLE_DIGITS = 9
"""Significant digits of a statistic on which all CPUs and SciPy versions agree."""
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")
"""Okabe and Ito's colorblind-safe palette; `DASHES` helps in grayscale."""
DASHES = ("-", "--", "-.", ":", (0, (5, 1)), (0, (1, 1)), (0, (3, 1, 1, 1)))


def figure_data(workspace: Workspace, figure: str) -> Table:
    """Returns the header and rows of a figure's data.

    For plan 1, `figure` is curves-p1 (the metric's mean and range over seeds, by step),
    arms-p1 (each run's final metric), sweep-p1 (the same by the swept setting) or
    effects-p1 (differences and intervals); "progress" shows an improvement loop. Raises
    `ToolError` if the name is invalid or there are no data for it.
    """
    if figure == "progress" and (tries := attempts.list_attempts(workspace)):
        return _progress(workspace, tries)
    match = NAME_PATTERN.fullmatch(figure)
    if match is None:
        raise ToolError(f"no figure {figure!r}: curves-pN, arms-pN or effects-pN")
    n = int(match[2])
    plan = preregistration.read_plan(workspace, n)
    build = {"curves": _curves, "arms": _arms, "effects": _effects, "sweep": _sweep}
    header, rows = build[match[1]](workspace, plan, n)
    if not rows:
        raise ToolError(f"figure {figure} has no data yet")
    labels = {a: facts.label_arm(workspace, plan, a, brief=True) for a in plan["runs"]}
    for row in rows if match[1] != "sweep" else ():
        row[0] = "_vs_".join(labels.get(arm, arm) for arm in str(row[0]).split("_vs_"))
    if match[1] in ("curves", "effects"):
        rows = [[_round_statistic(cell) for cell in row] for row in rows]
    return tuple(header), tuple(map(tuple, rows))


def _round_statistic(cell: object) -> object:
    return float(f"{cell:.{PORTABLE_DIGITS}g}") if isinstance(cell, float) else cell


def _progress(workspace: Workspace, tries: Sequence[attempts.Attempt]) -> Table:
    changes = attempts.list_data_changes(workspace)
    rows = [
        _Try(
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
    return ("attempt", *_Try._fields[1:]), tuple(map(tuple, rows))


def _curves(workspace: Workspace, plan: StoredPlan, _: int) -> TableLists:
    rows: list[list[Any]] = []
    metric = plan["metric"]
    axis = select_axis(workspace, plan)
    for arm, runs in plan["runs"].items():
        by_step: dict[int, list[float]] = {}
        for run in runs:
            if analysis.read_result(workspace, run) is None:
                continue
            records = [r for r in analysis.read_metrics(workspace, run) if metric in r]
            if plan.get("holdout") and "program" not in plan["resolved"][arm]:
                del records[-1:]  # the holdout's score follows the validation curve
            points = [(r.get(axis, i + 1), r[metric]) for i, r in enumerate(records)]
            points = dict(points).items()  # a final score may repeat the last step
            for step, value in points:
                if value is not None and math.isfinite(value):
                    by_step.setdefault(step, []).append(value)
        for step, values in sorted(by_step.items()):
            bounds = min(values), max(values)
            rows.append([arm, step, len(values), float(np.mean(values)), *bounds])
    if rows and len({row[0] for row in rows}) == len(rows):
        if workspace.format.rejects_single_points:
            raise ToolError(f"each run logs {plan['metric']} once, which is no curve")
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
                result = analysis.read_result(workspace, run) or {}
                # Earlier releases recorded only the counters' last values.
                logged = "step" if "step" in result.get("budget", {}) else ""
                counters.add(result.get("counter", logged) or "evaluation")
    return counters.pop() if len(counters) == 1 else "evaluation"


def _arms(workspace: Workspace, plan: StoredPlan, _: int) -> TableLists:
    rows: list[list[Any]] = []
    for arm, values in analysis.metric_by_arm(workspace, plan).items():
        for seed, value in zip(plan["seeds"], values, strict=True):
            if math.isfinite(value):
                rows.append([arm, seed, float(value)])
    return ["arm", "seed", plan["metric"]], rows


def _tabulate_grid(workspace: Workspace, plan: StoredPlan, n: int) -> TableLists | None:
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
    header, rows = _arms(workspace, plan, n)
    points = [
        [float(columns[swept][arm]), *rest, f"{other}={columns[other][arm]}"]
        for arm, *rest in rows
    ]
    return [swept, *header[1:], "line"], sorted(points)


def _sweep(workspace: Workspace, plan: StoredPlan, n: int) -> TableLists:
    is_mixed = (
        workspace.format.separates_configs
        and len({a["config"] for a in plan["arms"]}) > 1
    )
    if is_mixed or (sweep := facts.swept_values(plan)) is None:
        if not is_mixed:
            if grid := _tabulate_grid(workspace, plan, n):
                return grid
        raise ToolError(f"plan {n} does not sweep one number over three or more arms")
    (field, values) = sweep
    (header, rows) = _arms(workspace, plan, n)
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
            rows.append([name, fact, verdict.mean, *bounds, verdict.p_adjusted])
    return ["comparison", "fact", "mean", "low", "high", "p_adjusted"], rows


def to_csv(data: Table) -> str:
    """Formats a table as CSV, at full precision."""
    out = io.StringIO()
    writer = csv.writer(out, lineterminator="\n")
    writer.writerow(data[0])
    writer.writerows(data[1])
    return out.getvalue()


@functools.lru_cache(64)  # every run of the gates redraws all figures
def draw(figure: str, data: Table, metric: str, form: str) -> bytes:
    """Renders `figure_data` at text width as svg, pdf or png; `metric` labels it.

    The result is deterministic for a given matplotlib version.
    """
    try:
        import matplotlib
        from matplotlib.figure import Figure
    except ImportError:
        raise UserError(format_missing_extra("a figure", "research")) from None
    style: Any = {"svg.hashsalt": "jaxlab", "svg.fonttype": "path", "font.size": 9}
    kind = figure.partition("-")[0]
    rows = data[1]
    with matplotlib.rc_context(style):
        names = list(dict.fromkeys(row[0] for row in rows))
        by_name = kind in ("arms", "effects")
        height = 2.5
        if by_name:
            lines = sum(label.count("\n") + 1 for label in short_labels(names))
            height = 0.7 + 0.15 * (len(names) + lines)
        fig = Figure(figsize=(6.4, height), layout="constrained")
        axes: Any = fig.subplots()
        if kind == "curves":
            _draw_curves(axes, rows, names)
            axes.set(xlabel=_drawable(data[0][1]), ylabel=metric)
            axes.xaxis.get_major_locator().set_params(integer=True)
            fig.legend(frameon=False, loc="outside right upper")
        elif kind == "arms":
            _draw_values(axes, rows, names)
            axes.set(xlabel=metric)
        elif kind == "sweep":
            _draw_sweep(axes, rows)
            axes.set(xlabel=_drawable(data[0][0]), ylabel=metric)
        elif kind == "progress":
            _draw_progress(axes, rows)
            axes.set(xlabel="try", ylabel=metric)
            fig.legend(frameon=False, loc="outside right upper")
        else:
            _draw_effects(axes, rows)
            axes.set(xlabel=f"difference of {metric}")
        if by_name:
            axes.set_yticks(range(len(names)), short_labels(names))
            axes.set(ylim=(len(names) - 0.4, -0.6))
        for side in ("top", "right"):
            axes.spines[side].set_visible(False)
        out = io.BytesIO()
        stamp = {"Date": None} if form == "svg" else {"CreationDate": None}
        options: Any = {"dpi": 150} if form == "png" else {"metadata": stamp}
        fig.savefig(out, format=form, **options)
    return out.getvalue()


def _draw_curves(axes: Any, rows: Sequence[Any], names: Sequence[str]) -> None:
    for i, (name, label) in enumerate(zip(names, short_labels(names), strict=True)):
        arm_rows = [row for row in rows if row[0] == name]
        steps = [row[1] for row in arm_rows]
        low = [row[4] for row in arm_rows]
        high = [row[5] for row in arm_rows]
        axes.fill_between(steps, low, high, alpha=0.15, lw=0, color=_color(i))
        line = {"color": _color(i), "ls": DASHES[i % len(DASHES)], "label": label}
        marker = "o" if len(arm_rows) == 1 else None
        axes.plot(steps, [row[3] for row in arm_rows], marker=marker, **line)


def _draw_values(axes: Any, rows: Sequence[Any], names: Sequence[str]) -> None:
    for i, name in enumerate(names):
        values = [row[2] for row in rows if row[0] == name]
        axes.plot(values, [i] * len(values), "o", ms=5, alpha=0.5, color=_color(i))
        axes.plot([np.mean(values)], [i], "|", ms=18, mew=2, color=_color(i))


def _draw_references(axes: Any, rows: Sequence[Any]) -> None:
    """Draws the mean and range of each arm that lacks the swept setting."""
    names = list(dict.fromkeys(row[0] for row in rows))
    for i, (name, label) in enumerate(zip(names, short_labels(names), strict=True), 1):
        values = [row[2] for row in rows if row[0] == name]
        axes.axhspan(min(values), max(values), alpha=0.1, lw=0, color=_color(i))
        axes.axhline(np.mean(values), ls="--", lw=1, color=_color(i), label=label)
    axes.figure.legend(frameon=False, loc="outside right upper")


def _draw_means(axes: Any, rows: Sequence[Any], i: int, **style: object) -> None:
    """Draws a sweep's runs as dots, and their means as line number `i`."""
    xs, _, ys, *_ = zip(*rows, strict=True)
    values = list(dict.fromkeys(xs))
    means = [np.mean([row[2] for row in rows if row[0] == x]) for x in values]
    axes.plot(xs, ys, "o", ms=4, alpha=0.4, color=_color(i))
    axes.plot(values, means, color=_color(i), **style)


def _draw_sweep(axes: Any, rows: Sequence[Any]) -> None:
    if references := [row for row in rows if isinstance(row[0], str)]:
        _draw_references(axes, references)
    rows = [row for row in rows if row not in references]
    values = list(dict.fromkeys(row[0] for row in rows))
    if lines := sorted({line for row in rows for line in row[3:]}):
        for i, line in enumerate(lines):
            own = [row for row in rows if row[3] == line]
            _draw_means(axes, own, i, label=_drawable(line), ls=DASHES[i % len(DASHES)])
        axes.figure.legend(frameon=False, loc="outside right upper")
    else:
        _draw_means(axes, rows, 0)
    if values[0] > 0 and values[-1] >= 8 * values[0]:
        axes.set_xscale("log")
    elif values[0] == 0 < values[-1] and values[-1] >= SYMLOG_SPAN * values[1]:
        axes.set_xscale("symlog", linthresh=values[1], linscale=0.5)
        axes.autoscale(axis="x")
    axes.minorticks_off()
    if len(values) <= 12:
        axes.set_xticks(values, [f"{x:g}" for x in values])


class _Try(NamedTuple):
    """A row of the progress figure's table."""

    number: int
    score: float | None
    kept: bool
    confirmed: bool | None
    incumbent: int | None = None
    """The try that is the best so far."""
    setup_changed: bool = False
    """Whether it is the first try with other data, libraries or variables."""
    retracted: bool = False
    flagged: bool = False
    """Whether its gain is far outside the study's history."""


def _draw_progress(axes: Any, rows: Sequence[Any]) -> None:
    tries = [_Try(*row) for row in rows]
    results = [t for t in tries if not t.retracted]
    scores = {t.number: t.score for t in results if t.score is not None}
    # Number 0 is the baseline, which is the first incumbent.
    kept = [t.number for t in tries if t.number in scores and (t.kept or t.number == 0)]
    changes = [t.number for t in tries if t.setup_changed]
    gain = 0.0
    off_scale = []
    if kept and not changes:  # scores on other data show no gain
        first_score = scores[kept[0]]
        gain = scores[kept[-1]] - first_score
        # One bad attempt would flatten the plot.
        if gain:
            off_scale = [n for n in scores if (first_score - scores[n]) / gain > 3]

    line = {"where": "post", "color": _color(0), "label": "incumbent"}
    if changes:
        _draw_data_changes(axes, tries, changes, line)
    else:
        incumbents: list[Any] = [t.incumbent for t in tries]
        off_scale = [n for n in off_scale if n not in incumbents]
        best_scores = [scores.get(n, math.nan) for n in incumbents]
        axes.step(range(len(tries)), best_scores, **line)

    def mark(label: str, numbers: list[int], marker: str, **style: Any) -> None:
        xs = [n for n in scores if n in numbers and n not in off_scale]
        if xs:
            axes.plot(xs, [scores[n] for n in xs], marker, label=label, **style)

    discarded = [n for n in scores if n not in kept]
    confirmed = [t.number for t in tries if t.confirmed is True]
    not_confirmed = [t.number for t in tries if t.confirmed is False]
    gray = {"color": "0.55", "ms": 4}
    ring = {"mfc": "none", "ms": 11, "mew": 1.5}
    mark("kept", kept, "o", color=_color(0), ms=5)
    mark("discarded", discarded, "o", **gray)
    mark("confirmed", confirmed, "o", **ring, color=_color(2))
    mark("not confirmed", not_confirmed, "s", **ring, color=_color(1))
    flagged = [t.number for t in tries if t.flagged]
    mark("flagged jump", flagged, "D", **ring, color=_color(4))

    # Tries without a place on the scale go on the edge of the worse scores. With this
    # transform, y is 0 at the bottom of the axes and 1 at the top.
    edge = gray | {"transform": axes.get_xaxis_transform(), "clip_on": False}
    edge_y = 1 if gain <= 0 else 0
    arrow = "v" if gain > 0 else "^"
    failed = [t.number for t in results if t.score is None]
    if retracted := [t.number for t in tries if t.retracted]:
        style = edge | {"color": _color(1), "ms": 7, "label": "retracted"}
        axes.plot(retracted, [edge_y] * len(retracted), "X", **style)
    if off_scale:
        axes.plot(
            off_scale, [edge_y] * len(off_scale), arrow, label="off scale", **edge
        )
    if failed:
        axes.plot(failed, [edge_y] * len(failed), "x", label="failed", **edge)
    axes.set_xlim(-0.5, tries[-1].number + 0.5)
    axes.margins(y=0.1)
    axes.xaxis.get_major_locator().set_params(integer=True, min_n_ticks=1)


def _draw_data_changes(
    axes: Any,
    tries: Sequence[_Try],
    changes: Sequence[int],
    line: dict[str, Any],
) -> None:
    """Draws a separate line of the incumbent for each version of the data."""
    for start, stop in itertools.pairwise([0, *changes, len(tries)]):
        # An incumbent from before the change has no score on these data in the table.
        scores = {t.number: t.score for t in tries[start:stop] if t.score is not None}
        best_scores = [
            scores.get(t.incumbent or 0, math.nan) for t in tries[start:stop]
        ]
        axes.step(range(start, stop), best_scores, **line)
        line = line | {"label": None}
    for n in changes:
        label = "setup changed" if n == changes[0] else None
        axes.axvline(n - 0.5, color="0.3", ls="--", lw=1, label=label)


def _drawable(label: str) -> str:
    """Returns a label that matplotlib draws as text, with glyphs that its font has."""
    from matplotlib import font_manager

    font = font_manager.get_font(font_manager.findfont("DejaVu Sans"))
    chars = (
        c if font.get_char_index(ord(c)) else fonts.format_code_point(c) for c in label
    )
    return "".join(chars).replace("$", r"\$")


def _draw_effects(axes: Any, rows: Sequence[Any]) -> None:
    means = [row[2] for row in rows]
    spans = [[r[2] - r[3] for r in rows], [r[4] - r[2] for r in rows]]
    axes.errorbar(means, range(len(rows)), xerr=spans, fmt="o", capsize=3, color="0.2")
    axes.axvline(0, color="0.6", lw=0.8)


def _color(i: int) -> str:
    return COLORS[i % len(COLORS)]


def short_labels(names: Sequence[str], width: int = 26) -> list[str]:
    """Returns wrapped labels for arms or comparisons, without the parts that all share.

    gpt_tiny+lr=0.01,steps=9 and gpt_tiny+lr=0.02,steps=9 become lr=0.01 and lr=0.02.
    """
    parts = {arm: re.split("[+,]", arm) for name in names for arm in name.split("_vs_")}
    shared = set.intersection(*map(set, parts.values())) if len(parts) > 1 else set()
    labels = []
    for name in names:
        arms = [
            ", ".join(part for part in parts[arm] if part not in shared) or arm
            for arm in name.split("_vs_")
        ]
        text = " \N{MINUS SIGN} ".join(arms)
        if "“" in name:  # a try's description is prose
            text = _drawable(name.replace("_vs_", " \N{MINUS SIGN} "))
        labels.append("\n".join(textwrap.wrap(text, width, break_long_words=False)))
    return labels


def axis_label(plan: StoredPlan) -> str:
    """Returns a plan's metric name, with its unit if jaxlab's trainer logged it."""
    programs = any("program" in arm for arm in plan["resolved"].values())
    trainer = Path(plan.get("trainer", ""))  # jaxlab may have been elsewhere then
    builtin = trainer.parts[-2:] == TRAINER.parts[-2:] and not programs
    unit = UNITS.get(plan["metric"]) if builtin else None
    return f"{plan['metric']} ({unit})" if unit else plan["metric"]


def check_figure(workspace: Workspace, figure: str) -> list[str]:
    """Regenerates a figure and returns one line for each file that differs."""
    findings = []
    try:
        data = figure_data(workspace, figure)
        metadata = workspace.read_json(f"figures/{figure}.json")
        if to_csv(data) != workspace.read_bytes(f"figures/{figure}.csv").decode():
            findings.append(f"figure {figure}: its CSV is not what its runs give")
        current = _metadata(workspace, data, figure)
        renderer_keys = "matplotlib", "drawing"
        same_renderer = all(metadata.get(key) == current[key] for key in renderer_keys)
        checked = current if same_renderer else ("figure", "columns", "rows")
        changed = any(metadata.get(key) != current[key] for key in checked)
        if changed or not metadata.keys() <= current.keys():
            findings.append(f"figure {figure}: its description was changed")
        for form in ("svg", "pdf") if same_renderer else ():
            image = draw(figure, data, current["metric"], form)
            if workspace.read_bytes(f"figures/{figure}.{form}") != image:
                findings.append(
                    f"figure {figure}.{form}: drawn from its data it differs"
                )
    except (ToolError, KeyError, AttributeError, UnicodeDecodeError) as error:
        findings.append(f"figure {figure}: {error}")
    return findings


def _metadata(workspace: Workspace, data: Table, figure: str) -> dict[str, Any]:
    import matplotlib

    if figure == "progress":
        n = attempts.list_attempts(workspace)[0].plan
    else:
        n = int(figure.rpartition("-p")[2])
    label = axis_label(plan := preregistration.read_plan(workspace, n))
    if plan.get("holdout") and not figure.startswith("curves"):
        label += " on the holdout"
    label = _drawable(label)
    metadata = {"figure": figure, "columns": list(data[0]), "rows": len(data[1])}
    renderer = {"matplotlib": matplotlib.__version__, "drawing": DRAWING_VERSION}
    return metadata | {"metric": label} | renderer


def list_figures(workspace: Workspace) -> list[str]:
    """Returns the names of the figures for which a study has data."""
    kinds = "curves", "arms", "sweep", "effects"
    workspace = facts.CachedWorkspace(workspace)
    names = [f"{kind}-p{n}" for n in history.load_plans(workspace) for kind in kinds]
    available = []
    for name in ("progress", *names):
        with contextlib.suppress(ToolError):
            figure_data(workspace, name)
            available.append(name)
    return available


def write_figure(workspace: Workspace, name: str) -> list[Ref]:
    """Draws a figure into `figures/`, beside its data; "progress" also as a PNG."""
    data = figure_data(workspace, name)
    metadata = _metadata(workspace, data, name)
    refs = [workspace.write_text(f"figures/{name}.csv", to_csv(data))]
    for form in ("svg", "pdf", "png") if name == "progress" else ("svg", "pdf"):
        image = draw(name, data, metadata["metric"], form)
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
            by swept value). Default: all that apply.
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
    return Result({"figures": written}, rendered.withhold_hashes(context, refs))


TOOLS = (make_figures,)
