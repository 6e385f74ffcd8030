"""Plots held-out loss against bits sent, for gossip and its rivals.

    python -m benchmarks.noloco.gossip > gossip.json
    python docs/figures/noloco.py gossip.json

Writes noloco.svg beside this file. Points are means over the seeds, and bars their
range.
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

METHODS = {
    "gossip": ("Compressed gossip", "#0072B2", "o"),
    "sparseloco": ("SparseLoCo", "#D55E00", "s"),
    "muloco": ("MuLoCo", "#E69F00", "^"),
    "noloco": ("NoLoCo", "#009E73", "D"),
    "dp": ("Data parallelism", "#777777", "*"),
}
OPTIMIZERS = {"muon": "Muon", "adamw": "AdamW"}
TICKS = 0.03, 0.1, 0.3, 1, 3, 10, 30


def plot_method(axes: Any, rows: list[dict], method: str) -> None:
    """Draws the rows of one method."""
    own = [row for row in rows if row["setting"]["method"] == method]
    if not own:
        return
    own.sort(key=lambda row: row["bits"])
    losses = np.array([row["losses"] for row in own])
    mean = losses.mean(1)
    label, color, marker = METHODS[method]
    axes.errorbar(
        [row["bits"] for row in own],
        mean,
        [mean - losses.min(1), losses.max(1) - mean],
        label=label,
        color=color,
        marker=marker,
    )


def main(path: str) -> None:
    """Plots the benchmark report at `path`."""
    rows = json.loads(Path(path).read_text())["bits"]
    figure, panels = plt.subplots(1, 2, figsize=(9, 3.8), layout="constrained")
    for axes, (inner, name) in zip(panels, OPTIMIZERS.items(), strict=True):
        own = [row for row in rows if row["setting"]["inner"] == inner]
        for method in METHODS:
            plot_method(axes, own, method)
        axes.set(title=f"Four replicas with {name}", xscale="log")
        axes.set(xlabel="bits sent per parameter and step")
        axes.set_xticks(TICKS, list(map(str, TICKS)))
        axes.grid(alpha=0.3)
    panels[0].set(ylabel="held-out loss, nats per byte")
    panels[0].legend(fontsize="small")
    figure.savefig(Path(__file__).with_name("noloco.svg"), metadata={"Date": None})


if __name__ == "__main__":
    main(*sys.argv[1:])
