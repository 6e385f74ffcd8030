"""Draws the tables of `figures` with matplotlib."""

import functools
import io
import itertools
import math
import re
import textwrap
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxlab.errors import UserError, format_missing_extra
from jaxlab.research.writeup import fonts

Table = tuple[tuple[str, ...], tuple[tuple[Any, ...], ...]]
SYMLOG_SPAN = 16
"""Ratio of a sweep's positive values from which a linear axis crowds them near 0."""
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")
"""Okabe and Ito's colorblind-safe palette; `DASHES` helps in grayscale."""
DASHES = ("-", "--", "-.", ":", (0, (5, 1)), (0, (1, 1)), (0, (3, 1, 1, 1)))
STYLE: Any = {
    "svg.hashsalt": "jaxlab",
    "svg.fonttype": "path",
    "font.size": 9,
    "figure.figsize": (6.4, 2.5),
    "figure.constrained_layout.use": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.prop_cycle": f"cycler(color={list(COLORS)})",
    "legend.frameon": False,
}
"""The rcParams of all figures, including those of scripts."""
LOG_RATIO = "log ratio"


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
    kind = figure.partition("-")[0]
    header, rows = data
    with matplotlib.rc_context(STYLE):
        fig = Figure()
        if kind == "effects":
            _draw_effects(fig, rows, metric)
        elif kind == "arms":
            _draw_values(fig, rows, metric)
        else:
            axes = fig.subplots()
            _LINE_PLOTS[kind](axes, rows)
            xlabel = {"curves": header[1], "sweep": header[0], "progress": "try"}[kind]
            axes.set(xlabel=escape_label(xlabel), ylabel=metric)
            if axes.get_legend_handles_labels()[0]:
                fig.legend(loc="outside right upper")
        out = io.BytesIO()
        stamp = {"Date": None} if form == "svg" else {"CreationDate": None}
        options: Any = {"dpi": 150} if form == "png" else {"metadata": stamp}
        fig.savefig(out, format=form, **options)
    return out.getvalue()


def _fit_scale(axes: Any, axis: str, values: Iterable[float]) -> None:
    """Makes the axis "x" or "y" logarithmic if a linear one would crowd the values.

    They are crowded if a third of them are below a tenth of the largest.
    """
    distinct = sorted(set(values))
    positive = [value for value in distinct if value > 0]
    if len(positive) < 3 or distinct[0] < 0:
        return
    if positive[len(positive) // 3] > positive[-1] / 10:
        return
    set_scale = axes.set_xscale if axis == "x" else axes.set_yscale
    if distinct[0] > 0:
        set_scale("log")
    else:  # linear up to a power of ten, so that 0 has a place
        set_scale("symlog", linthresh=10 ** math.floor(math.log10(positive[0])))
    axes.autoscale(axis=axis)


def _draw_curves(axes: Any, rows: Sequence[Any]) -> None:
    names = list(dict.fromkeys(row[0] for row in rows))
    for i, (name, label) in enumerate(zip(names, short_labels(names), strict=True)):
        arm_rows = [row for row in rows if row[0] == name]
        steps = [row[1] for row in arm_rows]
        low = [row[4] for row in arm_rows]
        high = [row[5] for row in arm_rows]
        axes.fill_between(steps, low, high, alpha=0.15, lw=0, color=_color(i))
        line = {"color": _color(i), "ls": DASHES[i % len(DASHES)], "label": label}
        marker = "o" if len(arm_rows) == 1 else None
        axes.plot(steps, [row[3] for row in arm_rows], marker=marker, **line)
    axes.xaxis.get_major_locator().set_params(integer=True)
    # Only the longest arm counts: short runs beside it are no reason for a log axis.
    longest = max(rows, key=lambda row: row[1])[0]
    _fit_scale(axes, "x", (row[1] for row in rows if row[0] == longest))
    _fit_scale(axes, "y", (value for row in rows for value in row[3:]))


def _add_panels(fig: Any, panels: Sequence[Sequence[str]]) -> list[Any]:
    """Returns stacked axes, each with a row for each of its labels."""
    heights = [sum(0.3 + 0.15 * x.count("\n") for x in labels) for labels in panels]
    fig.set_figheight(0.7 * len(panels) + sum(heights))
    column = fig.subplots(len(panels), squeeze=False, height_ratios=heights)[:, 0]
    for axes, labels in zip(column, panels, strict=True):
        axes.set_yticks(range(len(labels)), labels)
        axes.set(ylim=(len(labels) - 0.4, -0.6))
    return list(column)


def _draw_values(fig: Any, rows: Sequence[Any], metric: str) -> None:
    names = list(dict.fromkeys(row[0] for row in rows))
    (axes,) = _add_panels(fig, [short_labels(names)])
    for i, name in enumerate(names):
        values = [row[2] for row in rows if row[0] == name]
        axes.plot(values, [i] * len(values), "o", ms=5, alpha=0.5, color=_color(i))
        axes.plot([np.mean(values)], [i], "|", ms=18, mew=2, color=_color(i))
    axes.set(xlabel=metric)
    _fit_scale(axes, "x", (row[2] for row in rows))


def _draw_references(axes: Any, rows: Sequence[Any]) -> None:
    """Draws the mean and range of each arm that lacks the swept setting."""
    names = list(dict.fromkeys(row[0] for row in rows))
    for i, (name, label) in enumerate(zip(names, short_labels(names), strict=True), 1):
        values = [row[2] for row in rows if row[0] == name]
        axes.axhspan(min(values), max(values), alpha=0.1, lw=0, color=_color(i))
        axes.axhline(np.mean(values), ls="--", lw=1, color=_color(i), label=label)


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
            _draw_means(
                axes, own, i, label=escape_label(line), ls=DASHES[i % len(DASHES)]
            )
    else:
        _draw_means(axes, rows, 0)
    if values[0] > 0 and values[-1] >= 8 * values[0]:
        axes.set_xscale("log")
    elif values[0] == 0 < values[-1] and values[-1] >= SYMLOG_SPAN * values[1]:
        axes.set_xscale("symlog", linthresh=values[1], linscale=0.5)
        axes.autoscale(axis="x")
    axes.set_xticks([], minor=True)
    _fit_scale(axes, "y", (row[2] for row in (*rows, *references)))
    if len(values) <= 12:
        axes.set_xticks(values, [f"{x:g}" for x in values])


class TryRow(NamedTuple):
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
    """Draws each try's score, and the incumbent's score as a line."""
    tries = [TryRow(*row) for row in rows]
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

    _draw_incumbent(axes, tries, changes)
    incumbents = {t.incumbent for t in tries}
    off_scale = [n for n in off_scale if n not in incumbents]

    on_scale = {n: score for n, score in scores.items() if n not in off_scale}
    _mark_scores(axes, tries, on_scale, kept)
    _mark_on_edge(axes, tries, off_scale, at_top=gain <= 0)
    axes.set_xlim(-0.5, tries[-1].number + 0.5)
    axes.margins(y=0.1)
    _fit_scale(axes, "y", on_scale.values())
    axes.xaxis.get_major_locator().set_params(integer=True, min_n_ticks=1)


def _mark_scores(
    axes: Any, tries: Sequence[TryRow], scores: dict[int, float], kept: list[int]
) -> None:
    """Draws a dot for each score, and an outline if its try was tested or flagged."""

    def mark(label: str, numbers: list[int], marker: str, **style: Any) -> None:
        xs = [n for n in scores if n in numbers]
        if xs:
            axes.plot(xs, [scores[n] for n in xs], marker, label=label, **style)

    discarded = [n for n in scores if n not in kept]
    confirmed = [t.number for t in tries if t.confirmed is True]
    not_confirmed = [t.number for t in tries if t.confirmed is False]
    ring = {"mfc": "none", "ms": 11, "mew": 1.5}
    mark("kept", kept, "o", color=_color(0), ms=5)
    mark("discarded", discarded, "o", color="0.55", ms=4)
    mark("confirmed", confirmed, "o", **ring, color=_color(2))
    mark("not confirmed", not_confirmed, "s", **ring, color=_color(1))
    flagged = [t.number for t in tries if t.flagged]
    mark("flagged jump", flagged, "D", **ring, color=_color(4))


def _mark_on_edge(
    axes: Any, tries: Sequence[TryRow], off_scale: list[int], at_top: bool
) -> None:
    """Marks the tries without a plotted score on the top or bottom edge of the axes.

    These are the retracted tries, the failed ones, and those whose numbers are in
    `off_scale`. `at_top` is whether the top is the side of worse scores.
    """
    # With this transform, y is 0 at the bottom of the axes and 1 at the top.
    edge = {"transform": axes.get_xaxis_transform(), "clip_on": False}
    y = 1 if at_top else 0
    arrow = "^" if at_top else "v"

    def mark(label: str, numbers: list[int], marker: str, **style: Any) -> None:
        if numbers:
            axes.plot(numbers, [y] * len(numbers), marker, label=label, **edge, **style)

    retracted = [t.number for t in tries if t.retracted]
    failed = [t.number for t in tries if t.score is None and not t.retracted]
    mark("retracted", retracted, "X", color=_color(1), ms=7)
    mark("off scale", off_scale, arrow, color="0.55", ms=4)
    mark("failed", failed, "x", color="0.55", ms=4)


def _draw_incumbent(axes: Any, tries: Sequence[TryRow], changes: Sequence[int]) -> None:
    """Draws a separate line of the incumbent for each version of the data."""
    line = {"where": "post", "color": _color(0), "label": "incumbent"}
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


def escape_label(label: str) -> str:
    """Returns a label that matplotlib draws as text, with glyphs that its font has."""
    from matplotlib import font_manager

    font = font_manager.get_font(font_manager.findfont("DejaVu Sans"))
    chars = (
        c if font.get_char_index(ord(c)) else fonts.format_code_point(c) for c in label
    )
    return "".join(chars).replace("$", r"\$")


def _draw_effects(fig: Any, rows: Sequence[Any], metric: str) -> None:
    """Draws a panel for each quantity, since a ratio and a difference share no axis."""
    panels: dict[str, list[Any]] = {}
    for row, label in zip(rows, short_labels([row[0] for row in rows]), strict=True):
        quantity = row[6]
        if quantity == LOG_RATIO:
            label = label.replace("\N{MINUS SIGN}", "/")
        panels.setdefault(quantity, []).append((label, *row[2:5]))
    column = _add_panels(fig, [[row[0] for row in own] for own in panels.values()])
    for axes, (quantity, own) in zip(column, panels.items(), strict=True):
        for i, (_, mean, low, high) in enumerate(own):
            spans = [[mean - low], [high - mean]]
            axes.errorbar(mean, i, xerr=spans, fmt="o", capsize=3, color="0.2")
        axes.axvline(0, color="0.6", lw=0.8)
        is_pair = quantity in ("difference", LOG_RATIO)
        axes.set(
            xlabel=f"{quantity} of {metric}" if is_pair else escape_label(quantity)
        )


_LINE_PLOTS = {"curves": _draw_curves, "sweep": _draw_sweep, "progress": _draw_progress}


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
            text = escape_label(name.replace("_vs_", " \N{MINUS SIGN} "))
        labels.append("\n".join(textwrap.wrap(text, width, break_long_words=False)))
    return labels
