"""Plots held-out loss against the number of replicas, for gossip and its rivals.

    python -m benchmarks.noloco.gossip --parts replicas > gossip.json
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

CONTENDERS = {
    "gossip 0.1": ("Gossip, 0.1 bit", "#56B4E9", "s"),
    "MuLoCo 0.1": ("MuLoCo, 0.1 bit", "#E69F00", "^"),
    "DiLoCo 0.1": ("DiLoCo at one bit, 0.1 bit", "#009E73", "D"),
    "gossip 2": ("Gossip, 2 bits", "#0072B2", "o"),
    "data parallel": ("Data parallelism, 24 to 32 bits", "#777777", "*"),
}
OPTIMIZERS = {"muon": "Muon", "adamw": "AdamW"}


def plot_contender(axes: Any, rows: list[dict], name: str) -> None:
    """Draws the rows of one contender."""
    own = [row for row in rows if row["name"] == name]
    if not own:
        return
    mean = np.array([row["loss"] for row in own])
    low = np.array([min(row["losses"]) for row in own])
    high = np.array([max(row["losses"]) for row in own])
    label, color, marker = CONTENDERS[name]
    axes.errorbar(
        [row["replicas"] for row in own],
        mean,
        np.abs([mean - low, high - mean]),
        label=label,
        color=color,
        marker=marker,
    )


def main(path: str) -> None:
    """Plots the benchmark report at `path`."""
    rows = json.loads(Path(path).read_text())["replicas"]
    figure, panels = plt.subplots(
        1, 2, figsize=(9, 3.8), layout="constrained", sharey=True
    )
    for axes, (inner, title) in zip(panels, OPTIMIZERS.items(), strict=True):
        own = [row for row in rows if row["setting"]["inner"] == inner]
        for name in CONTENDERS:
            plot_contender(axes, own, name)
        axes.set(title=f"With {title}", xscale="log", xlabel="replicas")
        counts = sorted({row["replicas"] for row in own})
        axes.set_xticks(counts, list(map(str, counts)))
        axes.minorticks_off()
        axes.grid(alpha=0.3)
    panels[0].set(ylabel="held-out loss, nats per byte")
    panels[0].legend(fontsize="small")
    figure.savefig(Path(__file__).with_name("noloco.svg"), metadata={"Date": None})


if __name__ == "__main__":
    main(*sys.argv[1:])
