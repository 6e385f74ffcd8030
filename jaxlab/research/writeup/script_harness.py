"""Runs a recorded script inside the sandbox, and saves the figure that it leaves open.

`scripts` sends this file's source to the sandbox, so it cannot import jaxlab.
"""

import json
import os
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any


def run(name: str, code: str) -> None:
    """Executes a script; for a figure, writes .plot.svg, .plot.pdf and .plot.json."""
    # BLAS threads reserve address space, and their number changes a sum's last digits.
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    os.environ["MPLBACKEND"] = "agg"
    namespace = {"__name__": "__main__", "__file__": __file__, "os": os}
    try:
        exec(compile(code, f"{name}.py", "exec"), namespace)
    except SystemExit as stop:
        if stop.code:
            raise
    pyplot = sys.modules.get("matplotlib.pyplot")
    if pyplot is None or not pyplot.get_fignums():
        return
    if len(pyplot.get_fignums()) > 1:
        sys.exit("it leaves several figures open; use subplots, or a script for each")
    # Warnings while saving would follow the JSON object that the script has printed.
    warnings.simplefilter("ignore")
    figure = pyplot.gcf()
    pyplot.rcParams["svg.hashsalt"] = "jaxlab"  # a style sheet may have reset it
    figure.savefig(".plot.svg", metadata={"Date": None})
    figure.savefig(".plot.pdf", metadata={"CreationDate": None})
    points = [
        [panel, series, f"{float(x):.6g}", f"{float(y):.6g}"]
        for panel, axes in enumerate(figure.axes)
        for series, pairs in enumerate(_iter_series(axes))
        for x, y in pairs
    ]
    Path(".plot.json").write_text(json.dumps(points))


def _iter_series(axes: Any) -> Iterator[Any]:
    """Yields the (x, y) pairs of each line, scatter plot, set of bars and image."""
    from matplotlib.collections import PathCollection
    from matplotlib.container import BarContainer

    for line in axes.lines:
        yield line.get_xydata()
    for collection in axes.collections:
        if isinstance(collection, PathCollection):
            yield collection.get_offsets()
    for container in axes.containers:
        if isinstance(container, BarContainer):
            yield [bar.get_bbox().p1 for bar in container]
    for image in axes.images:
        yield enumerate(image.get_array().ravel())
