"""Draws a run's step times and findings, above its loss or its ranks' heat map.

Shape suffixes in names: t is the step, c the column, n the rank.
"""

import io
import itertools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from jaxlab import storage
from jaxlab.errors import ConfigError, UserError
from jaxlab.health.detectors.step_times import heat_map
from jaxlab.health.detectors.step_times.times import StepTimes, slice_times
from jaxlab.health.offline.records import Located, Trace
from jaxlab.system.durations import format_seconds

FORMATS = ("png", "svg", "pdf")
MAX_COLUMNS = 1200  # the figure's width in pixels
HEAT_COLUMNS = 600  # fewer than the panel's pixels, so that none is dropped
HEAT_ROWS = 256  # the same for its height
RANK_LABELS = 16
MAX_FINDINGS = 8  # matplotlib's colors repeat after ten
MAX_RESTARTS = 100  # more lines would hide the steps
LOG_RATIO = 10  # of the longest step to the median, which a linear axis would flatten

Axes = Any
"""A panel of a figure; matplotlib is imported only where it is used."""


def save_plot(trace: Trace, findings: Sequence[Located], file: str) -> None:
    """Writes the step times and the loss, in the format that the suffix names.

    Raises:
        UserError: the suffix is unknown, or the file cannot be written.
    """
    figure = make_figure("--plot", file)
    loss_t = trace.times.loss
    has_loss = loss_t is not None and not np.isnan(loss_t).all()
    panels = _draw_run(figure, trace, findings, [1.8] if has_loss else [])
    if has_loss:
        _draw_loss(panels[1], trace.times)
    _mark_onsets(findings, time_panel=panels[0], loss_panel=panels[-1])
    _label_steps(panels[-1], trace.times)
    _save_figure(figure, file)


def save_heat_map(trace: Trace, findings: Sequence[Located], file: str) -> None:
    """Writes the step times and the ranks' lags, in the format that the suffix names.

    Raises:
        UserError: the suffix is unknown, or the file cannot be written.
    """
    figure = make_figure("--heatmap", file)
    ranks = 0 if trace.times.own is None else len(trace.times.rank_ids)
    height = min(1.2 + 0.2 * ranks, 6.0)
    panels = _draw_run(figure, trace, findings, [height] if ranks > 1 else [])
    if ranks > 1:
        _draw_ranks(panels[1], trace.times)
    else:
        figure.suptitle("A heat map needs the times of several ranks")
    _mark_onsets(findings, time_panel=panels[0], loss_panel=panels[0])
    _label_steps(panels[-1], trace.times)
    _save_figure(figure, file)


def make_figure(flag: str, file: str) -> Any:
    """Returns an empty matplotlib figure for the file that `flag` names.

    Raises:
        UserError: the suffix is unknown, or matplotlib is missing.
    """
    if _find_format(file) not in FORMATS:
        raise ConfigError(f"{flag} {file} must end in .{', .'.join(FORMATS)}")
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise UserError(f"{flag} needs matplotlib: pip install matplotlib") from None
    return Figure(layout="constrained")


def _save_figure(figure: Any, file: str) -> None:
    """Writes a figure, in the format that the file's suffix names.

    Raises:
        UserError: the file cannot be written.
    """
    path = storage.as_path(file)
    buffer = io.BytesIO()
    figure.savefig(buffer, format=_find_format(file), dpi=120)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        storage.write_bytes(path, buffer.getvalue())
    except OSError as error:
        raise UserError(f"cannot write {file}: {error.strerror or error}") from None


def _find_format(file: str) -> str:
    return storage.as_path(file).suffix[1:].lower()


def _draw_run(
    figure: Any, trace: Trace, findings: Sequence[Located], inches_below: list[float]
) -> list[Axes]:
    """Draws the findings and the step times; returns their panel and those below."""
    shown = findings[:MAX_FINDINGS]
    heights = [3.0, *inches_below]
    if shown:
        heights.insert(0, 0.2 + 0.25 * len(shown))
    figure.set_size_inches(10, sum(heights) + 0.6)
    grid = figure.subplots(len(heights), sharex=True, height_ratios=heights)
    panels = list(np.atleast_1d(grid))
    if shown:
        _draw_findings(panels.pop(0), shown, len(findings))
    _draw_times(panels[0], trace.times)
    panels[0].set_ylabel("median steps" if trace.is_relative else "seconds")
    return panels


def _mark_onsets(
    findings: Sequence[Located], time_panel: Axes, loss_panel: Axes
) -> None:
    for number, (finding, start, _) in enumerate(findings[:MAX_FINDINGS], 1):
        panel = loss_panel if finding.kind == "loss_spike" else time_panel
        panel.axvline(start, color=f"C{number}", linewidth=1, zorder=0)


def _label_steps(panel: Axes, times: StepTimes) -> None:
    """Labels the positions on the x axis with their steps, which may restart."""
    from matplotlib.ticker import FuncFormatter, MaxNLocator

    def format_step(position: float, _: object) -> str:
        is_inside = 0 <= position < len(times.steps)
        return f"{times.steps[int(position)]:,}" if is_inside else ""

    margin = 0.5 + len(times.steps) / 100
    panel.set(xlabel="step", xlim=(-margin, len(times.steps) - 1 + margin))
    locator = MaxNLocator(integer=True, min_n_ticks=1)
    panel.xaxis.set_major_locator(locator)
    if np.all(np.diff(times.steps) == 1):  # round step numbers, not positions
        ticks = np.array(locator.tick_values(times.steps[0], times.steps[-1]))
        ticks = ticks[(ticks >= times.steps[0]) & (ticks <= times.steps[-1])]
        panel.set_xticks(ticks - times.steps[0])
    panel.xaxis.set_major_formatter(FuncFormatter(format_step))


def _draw_findings(panel: Axes, shown: Sequence[Located], total: int) -> None:
    """Draws a bar over the steps of each finding, numbered as in the report."""
    labels = []
    for row, (finding, start, end) in enumerate(shown):
        style = {"color": f"C{row + 1}", "linewidth": 6, "solid_capstyle": "projecting"}
        panel.plot([start, end - 0.999], [row, row], marker="s", **style)
        cost = format_seconds(finding.seconds_lost)
        labels.append(f"{row + 1}. {finding.kind}, {cost}")
    panel.set_yticks(range(len(shown)), labels)
    panel.set_ylim(len(shown) - 0.4, -0.6)
    if total > len(shown):
        panel.set_title(f"the {len(shown)} costliest of {total} findings", loc="left")


def _draw_times(panel: Axes, times: StepTimes) -> None:
    seconds_t = np.where(times.seconds > 0, times.seconds, np.nan)
    is_reduced = len(seconds_t) > MAX_COLUMNS
    _draw_series(panel, seconds_t, "mean step time" if is_reduced else "step time")
    if times.causes and "input" in times.causes:
        positions, _, mean, _ = _reduce_steps(times.causes["input"].max(1))
        panel.plot(positions, mean, color="0.6", linewidth=1, label="wait for data")
    if np.isfinite(seconds_t).any():
        median = np.nanmedian(seconds_t)
        panel.axhline(median, color="black", ls="--", linewidth=0.8, label="median")
        if np.nanmax(seconds_t) > LOG_RATIO * median:
            panel.set_yscale("log")
            panel.set_ylim(bottom=max(np.nanmin(seconds_t) / 2, median / 100))
        else:
            panel.set_ylim(bottom=0)
    for i, at in enumerate(np.flatnonzero(np.diff(times.steps) <= 0)[:MAX_RESTARTS]):
        panel.axvline(at + 0.5, color="black", ls=":", label=None if i else "restart")
    panel.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=5, frameon=False)


def _draw_loss(panel: Axes, times: StepTimes) -> None:
    assert times.loss is not None
    is_infinite_t = np.isinf(times.loss)
    _draw_series(panel, np.where(is_infinite_t, np.nan, times.loss), None)
    if is_infinite_t.any():
        positions, _, _, highest = _reduce_steps(1.0 * is_infinite_t)
        at = positions[highest > 0]
        style = {"color": "red", "transform": panel.get_xaxis_transform()}
        panel.plot(at, np.full(len(at), 0.95), "x", label="NaN or infinite", **style)
        panel.legend(loc="center right", frameon=False)
    panel.set_ylabel("loss")


def _draw_ranks(panel: Axes, times: StepTimes) -> None:
    from matplotlib.cm import ScalarMappable
    from matplotlib.colors import ListedColormap, Normalize

    heat = compute_heat(times)
    rows = len(heat.fraction_rc)
    panel.imshow(
        heat_map.paint_cells(heat),
        aspect="auto",
        interpolation="nearest",
        extent=(-0.5, len(times.steps) - 0.5, rows - 0.5, -0.5),
    )
    labeled = range(0, rows, math.ceil(rows / RANK_LABELS))
    first_ranks = times.rank_ids[:: heat.ranks_per_row]
    panel.set_yticks(labeled, [str(first_ranks[row]) for row in labeled])
    panel.set_ylabel("rank")
    colors = ListedColormap(heat_map.make_palette() / 255)
    scale = ScalarMappable(Normalize(0, 100 * heat_map.FULL_COLOR), colors)
    panel.figure.colorbar(scale, ax=panel, label="% of a step\nbehind the median")


def compute_heat(times: StepTimes) -> heat_map.HeatMap:
    """Returns the heat map of a run with times by rank."""
    firsts = _split_steps(len(times.steps), HEAT_COLUMNS)
    lags = []
    # One column at a time, since comparing the ranks copies their times.
    for start, end in itertools.pairwise([*firsts, len(times.steps)]):
        lag_tn = heat_map.measure_lags(slice_times(times, slice(start, end)))
        lags.append(_average_steps(lag_tn, firsts=np.array([0])))
    step_c = _average_steps(times.seconds, firsts)
    return heat_map.make_heat_map(np.concatenate(lags), step_c, HEAT_ROWS)


def _draw_series(panel: Axes, x_t: np.ndarray, label: str | None) -> None:
    """Draws values; where a column holds several, their mean and their range."""
    positions, lowest, mean, highest = _reduce_steps(x_t)
    panel.plot(positions, mean, color="C0", linewidth=1, label=label)
    if len(x_t) > MAX_COLUMNS:
        style = {"color": "C0", "alpha": 0.35, "linewidth": 0.8}
        panel.vlines(positions, lowest, highest, label=label and "range", **style)


def _reduce_steps(x_t: np.ndarray) -> tuple[np.ndarray, ...]:
    """Returns the position, minimum, mean and maximum of each column with values."""
    firsts = _split_steps(len(x_t), MAX_COLUMNS)
    mean = _average_steps(x_t, firsts)
    is_known = ~np.isnan(mean)
    lowest = np.fmin.reduceat(x_t, firsts)[is_known]
    highest = np.fmax.reduceat(x_t, firsts)[is_known]
    return firsts[is_known], lowest, mean[is_known], highest


def _split_steps(count: int, max_columns: int) -> np.ndarray:
    """Returns the position of each column's first step."""
    return np.linspace(0, count, min(count, max_columns), endpoint=False).astype(int)


def _average_steps(x_t: np.ndarray, firsts: np.ndarray) -> np.ndarray:
    """Returns the mean of each column's known values; NaN if it has none."""
    known_c = np.add.reduceat(np.isfinite(x_t), firsts, dtype=float)
    total_c = np.add.reduceat(np.nan_to_num(x_t), firsts)
    return total_c / np.where(known_c > 0, known_c, np.nan)
