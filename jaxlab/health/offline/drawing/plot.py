"""Draws a run's step times and loss, with the findings marked."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from jaxlab.health.detectors.step_times.sentences import format_seconds
from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.drawing.figures import make_figure, save_figure
from jaxlab.health.offline.records import Located

MAX_COLUMNS = 1200
MAX_FINDINGS = 8


def save_plot(
    times: StepTimes, findings: Sequence[Located], file: str, is_relative: bool = False
) -> None:
    """Writes the figure, in the format that the file's suffix names.

    Raises:
        UserError: the suffix is unknown, or the file cannot be written.
    """
    figure = make_figure("--plot", file)
    from matplotlib.ticker import FuncFormatter, MaxNLocator

    shown = findings[:MAX_FINDINGS]
    has_loss = times.loss is not None and not np.isnan(times.loss).all()
    heights = [0.2 + 0.25 * len(shown)] * bool(shown) + [3.0] + [1.8] * has_loss
    figure.set_size_inches(10, sum(heights) + 0.6)
    grid = figure.subplots(len(heights), sharex=True, height_ratios=heights)
    panels = list(np.atleast_1d(grid))
    if shown:
        _draw_findings(panels.pop(0), shown, len(findings))
    _draw_times(panels[0], times)
    panels[0].set_ylabel("median steps" if is_relative else "seconds")
    if has_loss:
        _draw_loss(panels[1], times)
    for number, (finding, start, _) in enumerate(shown):
        panel = panels[-1 if finding.kind == "loss_spike" else 0]
        panel.axvline(start, color=f"C{number + 1}", linewidth=1, zorder=0)

    def format_step(position: float, _: object) -> str:
        is_inside = 0 <= position < len(times.steps)
        return f"{times.steps[int(position)]:,}" if is_inside else ""

    margin = 0.5 + len(times.steps) / 100
    panels[-1].set(xlabel="step", xlim=(-margin, len(times.steps) - 1 + margin))
    locator = MaxNLocator(integer=True, min_n_ticks=1)
    panels[-1].xaxis.set_major_locator(locator)
    if np.all(np.diff(times.steps) == 1):  # round step numbers, not positions
        ticks = np.array(locator.tick_values(times.steps[0], times.steps[-1]))
        ticks = ticks[(ticks >= times.steps[0]) & (ticks <= times.steps[-1])]
        panels[-1].set_xticks(ticks - times.steps[0])
    panels[-1].xaxis.set_major_formatter(FuncFormatter(format_step))
    save_figure(figure, file)


def _draw_findings(panel: Any, shown: Sequence[Located], total: int) -> None:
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


def _draw_times(panel: Any, times: StepTimes) -> None:
    seconds_t = np.where(times.seconds > 0, times.seconds, np.nan)
    is_reduced = len(seconds_t) > MAX_COLUMNS
    _draw_series(panel, seconds_t, "mean step time" if is_reduced else "step time")
    if times.causes and "input" in times.causes:
        positions, _, mean, _ = _reduce_steps(times.causes["input"].max(1))
        panel.plot(positions, mean, color="0.6", linewidth=1, label="wait for data")
    if np.isfinite(seconds_t).any():
        median = np.nanmedian(seconds_t)
        panel.axhline(median, color="black", ls="--", linewidth=0.8, label="median")
        if np.nanmax(seconds_t) > 10 * median:
            panel.set_yscale("log")
            panel.set_ylim(bottom=max(np.nanmin(seconds_t) / 2, median / 100))
        else:
            panel.set_ylim(bottom=0)
    for i, at in enumerate(np.flatnonzero(np.diff(times.steps) <= 0)[:100]):
        panel.axvline(at + 0.5, color="black", ls=":", label=None if i else "restart")
    panel.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=5, frameon=False)


def _draw_loss(panel: Any, times: StepTimes) -> None:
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


def _draw_series(panel: Any, x_t: np.ndarray, label: str | None) -> None:
    """Draws values; where a column holds several, their mean and their range."""
    positions, lowest, mean, highest = _reduce_steps(x_t)
    panel.plot(positions, mean, color="C0", linewidth=1, label=label)
    if len(x_t) > MAX_COLUMNS:
        style = {"color": "C0", "alpha": 0.35, "linewidth": 0.8}
        panel.vlines(positions, lowest, highest, label=label and "range", **style)


def _reduce_steps(x_t: np.ndarray) -> tuple[np.ndarray, ...]:
    """Returns the position, minimum, mean and maximum of each column with values."""
    columns = min(len(x_t), MAX_COLUMNS)
    firsts = np.linspace(0, len(x_t), columns, endpoint=False).astype(int)
    counts = np.add.reduceat(np.isfinite(x_t), firsts, dtype=float)
    is_known = counts > 0
    mean = np.add.reduceat(np.nan_to_num(x_t), firsts)[is_known] / counts[is_known]
    lowest = np.fmin.reduceat(x_t, firsts)[is_known]
    highest = np.fmax.reduceat(x_t, firsts)[is_known]
    return firsts[is_known], lowest, mean, highest
