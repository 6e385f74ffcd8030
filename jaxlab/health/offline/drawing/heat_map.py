"""Draws each rank's own time by step, under the job's step time."""

from collections.abc import Sequence

import numpy as np

from jaxlab.health.detectors.step_times.times import StepTimes
from jaxlab.health.offline.drawing.figures import make_figure, save_figure
from jaxlab.health.offline.records import Located

MAX_COLUMNS = 800


def save_heat_map(times: StepTimes, findings: Sequence[Located], file: str) -> None:
    """Writes the figure, in the format that the file's suffix names.

    Raises:
        UserError: the suffix is unknown, or the file cannot be written.
    """
    figure = make_figure("--heatmap", file)
    from matplotlib.ticker import FuncFormatter, MaxNLocator

    own_tn = times.seconds[:, None] if times.own is None else times.own
    ranks = ("all",) if times.own is None else times.rank_ids
    count, n = own_tn.shape
    height = min(0.8 + 0.2 * n, 6.0)
    figure.set_size_inches(10, 2.4 + height)
    top, bottom = figure.subplots(2, sharex=True, height_ratios=(1.5, height))

    seconds = _average_steps(times.seconds[:, None])[:, 0]
    edges = np.linspace(-0.5, count - 0.5, len(seconds) + 1)
    top.stairs(seconds, edges, baseline=None)
    # The first steps compile, and would flatten the rest.
    limit = np.nanmax(seconds[len(seconds) // 50 :], initial=1e-9)
    top.set(ylabel="step time (s)", ylim=(0, 1.3 * limit))
    for number, (finding, start, _) in enumerate(findings[:6], 1):
        top.axvline(start, color=f"C{number}", label=f"{number}. {finding.kind}")
    if top.get_legend_handles_labels()[0]:
        top.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=6, frameon=False)

    own_tn = _average_steps(own_tn)
    known = own_tn[np.isfinite(own_tn)]
    image = bottom.imshow(
        own_tn.T,
        aspect="auto",
        interpolation="nearest",
        extent=(-0.5, count - 0.5, n - 0.5, -0.5),
        cmap="YlOrRd",
        vmin=0,
        vmax=np.percentile(known, 99.5) if len(known) else 1,
    )
    figure.colorbar(image, ax=bottom, label="own work (s)")
    bottom.set(xlabel="step", ylabel="rank")
    for axis, labels in ((bottom.xaxis, times.steps), (bottom.yaxis, ranks)):
        axis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
        axis.set_major_formatter(
            FuncFormatter(
                lambda i, _, x=labels: str(x[int(i)]) if 0 <= i < len(x) else ""
            )
        )
    save_figure(figure, file)


def _average_steps(x_tn: np.ndarray) -> np.ndarray:
    """Averages neighboring steps down to `MAX_COLUMNS`, so that none is lost."""
    firsts = np.linspace(0, len(x_tn), min(len(x_tn), MAX_COLUMNS), False).astype(int)
    known = np.add.reduceat(np.isfinite(x_tn), firsts, dtype=float)
    total = np.add.reduceat(np.nan_to_num(x_tn), firsts)
    return np.divide(total, known, out=np.full_like(total, np.nan), where=known > 0)
