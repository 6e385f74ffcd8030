"""Plots held-out loss against time, for islands and their opponents.

    python -m benchmarks.islands.streaming > islands.json
    python docs/figures/islands.py islands.json

Writes islands.svg beside this file. Lines are means over the seeds, and bands or bars
their range.
"""

import json
import sys
from pathlib import Path
from typing import Any

import matplotlib
import numpy as np

matplotlib.use("svg")
matplotlib.rcParams["svg.hashsalt"] = "jaxlab"  # reproducible output
matplotlib.rcParams["svg.fonttype"] = "none"
from matplotlib import pyplot as plt  # noqa: E402

ARMS = {
    "alone, 1 x": ("One machine", "#777777"),
    "diloco": ("Streaming DiLoCo, simulated", "#E69F00"),
    "streaming": ("Islands", "#0072B2"),
}
CASES = {"equal": "equal\nlinks", "one slow link": "one link\n4 × slower"}
MULTIPLES = (2, 2.5)
"""One machine's longer runs, in multiples of the islands' time."""


def plot_curves(axes: Any, rows: dict[tuple[str, str], dict]) -> None:
    """Draws each arm's loss against time, on equal links."""
    for arm, (label, color) in ARMS.items():
        runs = rows[arm, "equal"]["runs"]
        length = min(len(run["curve"]) for run in runs)
        curves = [[*x["curve"][:length], [x["seconds"], x["loss"]]] for x in runs]
        seconds, loss = np.array(curves).transpose(2, 0, 1)
        axes.plot(seconds.mean(0), loss.mean(0), color=color, label=label)
        axes.fill_between(
            seconds.mean(0), loss.min(0), loss.max(0), fc=color, alpha=0.15
        )
    axes.set(xlabel="seconds", ylabel="held-out loss, nats per byte", xlim=(0, None))
    axes.set_title("Four machines on equally slow links", fontsize="medium")
    axes.legend(fontsize="small")


def plot_final(axes: Any, rows: dict[tuple[str, str], dict]) -> None:
    """Draws the final losses of each case, and those of one machine's longer runs."""

    def plot_row(x: float, row: dict, color: str) -> None:
        losses = [run["loss"] for run in row["runs"]]
        axes.plot([x, x], [min(losses), max(losses)], color=color)
        axes.plot(x, row["loss"], "o", color=color)

    for position, case in enumerate(CASES):
        for shift, arm in (-0.15, "diloco"), (0.15, "streaming"):
            plot_row(position + shift, rows[arm, case], ARMS[arm][1])
    for position, multiple in enumerate(MULTIPLES, len(CASES)):
        plot_row(position, rows[f"alone, {multiple:g} x", "equal"], "#777777")
    labels = [*CASES.values(), *(f"{x:g} × the\ntime" for x in MULTIPLES)]
    axes.set_xticks(range(len(labels)), labels, fontsize="small")
    axes.set_xlim(-0.5, len(labels) - 0.5)
    axes.set_title("Final loss, and one machine given longer", fontsize="medium")


def main(path: str) -> None:
    """Writes the figure."""
    report = json.loads(Path(path).read_text())
    rows = {(row["arm"], row["case"]): row for row in report["rows"]}
    figure, panels = plt.subplots(1, 2, figsize=(8.6, 3.8), layout="constrained")
    plot_curves(panels[0], rows)
    plot_final(panels[1], rows)
    panels[0].set_ylim(min(rows[arm, "equal"]["loss"] for arm in ARMS) - 0.05, 2.7)
    for axes in panels:
        axes.grid(alpha=0.3)
    figure.savefig(Path(__file__).with_suffix(".svg"), metadata={"Date": None})


if __name__ == "__main__":
    main(sys.argv[1])
