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
    "rounds": ("Islands, int8 in rounds", "#009E73"),
    "diloco": ("Streaming DiLoCo, simulated", "#E69F00"),
    "streaming": ("Islands, streaming gossip", "#0072B2"),
}
CASES = {"equal": "equal links", "one slow link": "one link\n4 × slower"}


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
    """Draws the final losses of each case."""
    for position, case in enumerate(CASES):
        for shift, (arm, (_, color)) in enumerate(ARMS.items()):
            row = rows.get((arm, "equal" if arm.startswith("alone") else case))
            if row is not None:
                x = position + 0.15 * (shift - 1.5)
                losses = [run["loss"] for run in row["runs"]]
                axes.plot([x, x], [min(losses), max(losses)], color=color)
                axes.plot(x, row["loss"], "o", color=color)
    axes.set_xticks(range(len(CASES)), CASES.values())
    axes.set_xlim(-0.5, len(CASES) - 0.5)
    axes.set_title("Final loss", fontsize="medium")


def main(path: str) -> None:
    """Writes the figure."""
    report = json.loads(Path(path).read_text())
    rows = {(row["arm"], row["case"]): row for row in report["rows"]}
    figure, panels = plt.subplots(
        1, 2, figsize=(8, 3.8), width_ratios=(5, 2), sharey=True, layout="constrained"
    )
    plot_curves(panels[0], rows)
    plot_final(panels[1], rows)
    panels[0].set_ylim(min(rows[arm, "equal"]["loss"] for arm in ARMS) - 0.05, 3.0)
    for axes in panels:
        axes.grid(alpha=0.3)
    figure.savefig(Path(__file__).with_suffix(".svg"), metadata={"Date": None})


if __name__ == "__main__":
    main(sys.argv[1])
